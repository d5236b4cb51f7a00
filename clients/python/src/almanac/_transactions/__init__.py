"""Transactions over keys and events."""

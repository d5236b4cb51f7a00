"""Carries calls to nodes, with retries, failover and batching."""

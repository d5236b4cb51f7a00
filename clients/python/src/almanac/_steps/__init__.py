"""Stores the steps, sleeps, waits and children of a running job."""

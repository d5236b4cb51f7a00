"""Queues, tasks and handles, which are built on events and workers."""

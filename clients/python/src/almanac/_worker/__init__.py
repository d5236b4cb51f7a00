"""Polls for jobs, runs their handlers, extends their deadlines and retries their acks."""

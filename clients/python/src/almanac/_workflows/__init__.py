"""Workflows, as clients/workflow-history.md specifies them.

A flow turns each call of the function into a `Call`. `Replay` gives those their stored outcomes,
without any I/O. When it has no more, `Attempt` stores the next entry, or ends the attempt.
"""

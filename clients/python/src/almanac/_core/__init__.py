"""Errors, values and warnings. Nothing here does I/O."""

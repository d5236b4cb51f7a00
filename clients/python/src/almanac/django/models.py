"""Django sends the signal `pre_migrate` only to applications that have this module."""

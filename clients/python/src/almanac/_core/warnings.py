"""Warns about mistakes that the client cannot refuse, because released programs make them."""

import logging
from collections.abc import Hashable

logger = logging.getLogger("almanac")

_MAX_WARNINGS = 1000
_warned: set[Hashable] = set()


def warn_once(message: str, cause: Hashable = None) -> None:
    """Log a message once for each cause, which by default is the message itself."""
    cause = cause or message
    # A filter can turn the module `warnings` into errors, which would break a working program.
    if cause not in _warned and len(_warned) < _MAX_WARNINGS:
        _warned.add(cause)
        logger.warning("%s", message)

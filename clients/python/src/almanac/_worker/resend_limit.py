"""Limits the values that a worker sends again at the same time.

On a slow link, concurrent uploads would otherwise make each other time out forever.
"""

from collections.abc import Iterator
from contextlib import contextmanager

from almanac._core.errors import AlmanacError

_MIN_BYTES = 1024  # Smaller values cost less than the requests around them.
_MAX_BYTES = 256 * 1024


class ResendLimit:
    def __init__(self) -> None:
        self._bytes = 0

    @contextmanager
    def admit(self, size: int) -> Iterator[None]:
        if size >= _MIN_BYTES and self._bytes and self._bytes + size > _MAX_BYTES:
            raise AlmanacError("busy", "the worker is sending other values again")
        self._bytes += size
        try:
            yield
        finally:
            self._bytes -= size

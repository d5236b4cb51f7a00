"""Makes sure that a worker command ends, whatever its handlers have left running."""

import os
import threading
from collections.abc import Iterator
from contextlib import contextmanager

_GRACE_SECONDS = 5


@contextmanager
def bounded_exit() -> Iterator[None]:
    """Give the process a few seconds to exit after the block, and then end it with status 1.

    Python waits for all thread pools when it exits. An abandoned handler may hang in one, and the
    supervisor would then never restart the worker.
    """
    try:
        yield
    finally:
        timer = threading.Timer(_GRACE_SECONDS, _force_exit)
        timer.daemon = True
        timer.start()


def _force_exit() -> None:
    try:
        os.write(2, b"almanac: the worker exits although threads or exit handlers are still running\n")
    finally:
        os._exit(1)

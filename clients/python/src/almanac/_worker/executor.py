"""Keeps the threads that outlive a time limit from filling the event loop's default executor.

Cancelling `asyncio.to_thread` does not stop its thread. On a small machine, six hung calls would
block all later ones, and so fail healthy jobs. A worker therefore replaces asyncio's executor with
a larger one when it starts. A later replacement would strand the calls in the old one's queue.

Any other executor stays, because the application may depend on its size or its initializer.
"""

import asyncio
import logging
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

logger = logging.getLogger("almanac")

_MAX_THREADS = 256  # The executor starts them only on demand.
_PROBE_TIMEOUT = 1
_STUCK_TIMEOUT = 60

# For each loop whose executor has not yet run its probe: when the probe was submitted.
_probed_at: dict[asyncio.AbstractEventLoop, float] = {}


def _is_implicit(loop: asyncio.AbstractEventLoop, thread: threading.Thread) -> bool:
    """Report whether a thread belongs to an executor that the loop has created by itself."""
    # A loop does not reveal its executor. asyncio names the threads of its own, but uvloop doesn't.
    prefix = "asyncio_" if isinstance(loop, asyncio.BaseEventLoop) else "ThreadPoolExecutor-"
    return thread.name.startswith(prefix)


def enlarge() -> None:
    """Replace the running loop's executor, if the loop has created it."""
    loop = asyncio.get_running_loop()

    def replace(thread: asyncio.Future[threading.Thread]) -> None:
        if not thread.cancelled() and not thread.exception() and _is_implicit(loop, thread.result()):
            loop.set_default_executor(ThreadPoolExecutor(_MAX_THREADS, "almanac-executor"))

    with suppress(RuntimeError):  # The executor was shut down.
        loop.run_in_executor(None, threading.current_thread).add_done_callback(replace)


def probe() -> None:
    """Find out whether the running loop's executor stays full after a time limit."""
    loop = asyncio.get_running_loop()
    if loop in _probed_at:
        return
    with suppress(RuntimeError):  # The executor was shut down.
        call = loop.run_in_executor(None, lambda: None)
        _probed_at[loop] = time.monotonic()
        report = loop.call_later(_PROBE_TIMEOUT, _report_full)
        call.add_done_callback(lambda _: report.cancel())
        call.add_done_callback(lambda _: _probed_at.pop(loop))


def is_stuck() -> bool:
    """Report whether so many threads hang that only a new process helps."""
    since = _probed_at.get(asyncio.get_running_loop())
    return since is not None and time.monotonic() - since >= _STUCK_TIMEOUT


def _report_full() -> None:
    logger.error(
        "All threads of the event loop's executor are busy after a job's time limit, which cannot stop a thread. "
        "The worker ends if that lasts for %g s; give each blocking call a timeout of its own",
        _STUCK_TIMEOUT,
    )

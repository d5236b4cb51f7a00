"""Keeps the threads that outlive a time limit from filling the event loop's default executor.

Cancelling `asyncio.to_thread` does not stop its thread. On a small machine, six hung calls would
block all later ones, and so fail healthy jobs. The executor is enlarged instead of replaced, which
keeps its queued calls and the application's settings. That needs private parts of
`ThreadPoolExecutor`, so test it with each new release of Python.
"""

import asyncio
import gc
import logging
import time
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from weakref import WeakKeyDictionary

logger = logging.getLogger("almanac")

_MAX_THREADS = 256
_PROBE_TIMEOUT = 1
_STUCK_TIMEOUT = 60

# For each loop whose executor cannot grow: the probe that waits in it, and since when.
_blocked: WeakKeyDictionary[asyncio.AbstractEventLoop, tuple[Future[None], float]] = WeakKeyDictionary()


def relieve() -> None:
    """Enlarge the running loop's executor if it stays full after a job's time limit."""
    loop = asyncio.get_running_loop()
    # uvloop keeps its executor in a field that Python code cannot name.
    fields = [getattr(loop, "_default_executor", None), *gc.get_referents(loop)]
    executor = next((field for field in fields if isinstance(field, ThreadPoolExecutor)), None)
    if executor is None or not hasattr(executor, "_max_workers"):
        return
    with suppress(RuntimeError):  # The executor was shut down.
        probe = executor.submit(lambda: None)
        loop.call_later(_PROBE_TIMEOUT, _check, executor, executor._max_workers, probe)


def is_stuck() -> bool:
    """Report whether so many threads hang that only a new process helps."""
    if not _blocked or not (blocked := _blocked.get(asyncio.get_running_loop())):
        return False
    probe, since = blocked
    return not probe.done() and time.monotonic() - since >= _STUCK_TIMEOUT


def _check(executor: ThreadPoolExecutor, size: int, probe: Future[None]) -> None:
    if probe.running() or probe.done() or executor._max_workers > size:
        return
    if size >= _MAX_THREADS:
        loop = asyncio.get_running_loop()
        if loop not in _blocked or _blocked[loop][0].done():
            _blocked[loop] = probe, time.monotonic()
        return
    executor._max_workers = min(2 * size, _MAX_THREADS)
    logger.error(
        "All threads of the event loop's executor are busy after a job's time limit, which cannot stop a thread, "
        "so it may now have %d; give each blocking call a timeout of its own",
        executor._max_workers,
    )
    # The executor starts a thread only in a submission, and only if it counts none as idle. That
    # count is too high after a backlog.
    with suppress(RuntimeError):
        for _ in range(executor._max_workers - size):
            while executor._idle_semaphore.acquire(blocking=False):
                pass
            executor.submit(lambda: None)

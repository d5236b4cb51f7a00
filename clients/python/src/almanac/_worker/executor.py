"""Keeps the threads that outlive a time limit from filling the event loop's default executor.

Cancelling `asyncio.to_thread` does not stop its thread. On a small machine, six hung calls would
block all later ones, and so fail healthy jobs.
"""

import asyncio
import inspect
import logging
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any

logger = logging.getLogger("almanac")

_POOL_SIZE = 32  # the largest that asyncio chooses
_THREAD_PREFIX = "almanac-executor"
MAX_THREADS = 256
_PROBE_TIMEOUT = 1


def relieve(work: asyncio.Future[Any]) -> None:
    """Replace the executor if work that has exceeded its time limit may keep one of its threads."""
    if _awaits_thread(work):
        _replace()
        return
    # Only their effect reveals `run_in_executor`, and the calls of the work's other tasks.
    loop = asyncio.get_running_loop()
    with suppress(RuntimeError):  # The executor was shut down.
        probe = loop.run_in_executor(None, lambda: None)
        timer = loop.call_later(_PROBE_TIMEOUT, _replace)
        probe.add_done_callback(lambda _: timer.cancel())


def is_exhausted() -> bool:
    """Report whether so many threads hang that only a new process helps."""
    if threading.active_count() < MAX_THREADS:
        return False
    return sum(thread.name.startswith(_THREAD_PREFIX) for thread in threading.enumerate()) >= MAX_THREADS


def _replace() -> None:
    """The earlier executor finishes its calls, and is then freed with its threads."""
    logger.error(
        "A job has exceeded its time limit, but its thread cannot be stopped, so the event loop gets a new "
        "default executor; give each blocking call a timeout of its own"
    )
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(_POOL_SIZE, _THREAD_PREFIX))


def _awaits_thread(work: asyncio.Future[Any]) -> bool:
    awaited: Any = work.get_coro() if isinstance(work, asyncio.Task) else None
    while inspect.iscoroutine(awaited):
        if awaited.cr_code is asyncio.to_thread.__code__:
            return True
        awaited = awaited.cr_await
    return False

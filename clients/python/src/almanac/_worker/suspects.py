"""Lets a process run one suspect at a time. A suspect is a job that may be crashing its workers.

The jobs of a crashed process return together. If they run one by one, the next crash counts against
only one of them.

A suspect may block the event loop before it crashes. The process then cannot snooze what an open
poll receives, so a suspect starts without open polls, and later polls are short.
"""

import asyncio
import math
import os
import random
import threading
import time
from concurrent.futures import Future

from almanac._core.verdicts import Snooze
from almanac._core.warnings import warn_once
from almanac._events.job import Job

_THRESHOLD = 2  # One ordinary crash must slow nothing down.
_CONFIRMATION_TIMEOUT = 5  # An unavailable range must not block the jobs of other ranges.
_DELAY_PER_ATTEMPT = 0.2
_MAX_DELAY = 20
_RETURN_TIME = 1.5 * _MAX_DELAY  # the longest snooze, with its jitter
_MAX_PAUSE = 1  # A healthy suspect must not stop the other jobs for longer.


class Suspects:
    """The state that all workers of a process share, whichever event loops they run on."""

    def __init__(self) -> None:
        self._slot = threading.Lock()
        self._polls: set[Future[None]] = set()
        self._paused_until = -math.inf
        self._last_seen = -math.inf

    @property
    def expected(self) -> bool:
        """Whether polls must be short, because a suspect is running or may soon return."""
        return self._slot.locked() or time.monotonic() - self._last_seen < _RETURN_TIME

    def open_poll(self) -> Future[None] | None:
        """Register a poll, unless polls are paused.

        The caller completes the future once the snoozes of the poll's suspects are confirmed.
        """
        poll: Future[None] = Future()
        poll.add_done_callback(self._polls.discard)
        self._polls.add(poll)  # It comes before the check, because another thread may be in `admit`.
        if time.monotonic() < self._paused_until:
            poll.set_result(None)
            return None
        return poll

    def admit(self) -> bool:
        """Report whether a suspect may run. If so, pause the polls."""
        self._last_seen = time.monotonic()
        if not self._slot.acquire(blocking=False):
            return False
        self._paused_until = time.monotonic() + _CONFIRMATION_TIMEOUT + _MAX_PAUSE
        return True

    async def wait_for_start(self) -> None:
        """Wait until no poll is open."""
        polls = [asyncio.wrap_future(poll) for poll in self._polls.copy()]
        if polls:
            await asyncio.wait(polls, timeout=_CONFIRMATION_TIMEOUT)
        self._paused_until = time.monotonic() + _MAX_PAUSE

    def release(self) -> None:
        """Record that the admitted suspect's result has been reported."""
        self._paused_until = -math.inf
        self._slot.release()


_by_process: dict[int, Suspects] = {}  # A forked child must not inherit a slot that is taken.


def of_process() -> Suspects:
    return _by_process.setdefault(os.getpid(), Suspects())


def is_suspect(job: Job) -> bool:
    return job.unanswered >= _THRESHOLD


async def snooze(job: Job) -> None:
    """Stand in for the handler of a suspect that must wait.

    The delay grows, so that a long wait costs few writes. Its jitter separates the jobs.
    """
    warn_once(
        "The worker postpones jobs that were running in two workers that died, and runs them one at a time; if "
        "deploys kill long jobs, set stop_timeout or --stop-timeout to less than the grace period, and let "
        "blocking handlers call job.raise_if_lost()"
    )
    mean = min(job.attempt * _DELAY_PER_ATTEMPT, _MAX_DELAY)
    raise Snooze(mean * random.uniform(0.5, 1.5))

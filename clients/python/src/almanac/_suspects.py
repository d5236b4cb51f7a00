"""Lets a process run one suspect at a time. A suspect is a job that may be crashing its workers.

The jobs of a crashed process return together. If they run one by one, the next crash counts against
only one of them.
"""

import asyncio
import os
import random
import threading
from concurrent.futures import Future

from almanac._job import Job, Snooze

_THRESHOLD = 2  # One ordinary crash must slow nothing down.
_CONFIRMATION_TIMEOUT = 5  # An unavailable range must not block the jobs of other ranges.
_DELAY_PER_ATTEMPT = 0.2
_MAX_DELAY = 20


class Suspects:
    """The state that all workers of a process share, whichever event loops they run on."""

    def __init__(self) -> None:
        self.slot = threading.Lock()
        """It is held until the result of the running suspect has been reported."""
        self._snoozes: set[Future[None]] = set()

    def track_snooze(self, report: asyncio.Task[None]) -> None:
        confirmed: Future[None] = Future()
        self._snoozes.add(confirmed)
        confirmed.add_done_callback(self._snoozes.discard)
        report.add_done_callback(lambda _: confirmed.set_result(None))

    async def wait_for_snoozes(self) -> None:
        """Wait for the snoozes that are in flight, which a crash would lose."""
        snoozes = [asyncio.wrap_future(snooze) for snooze in self._snoozes.copy()]
        if snoozes:
            await asyncio.wait(snoozes, timeout=_CONFIRMATION_TIMEOUT)


_by_process: dict[int, Suspects] = {}  # A forked child must not inherit a slot that is taken.


def of_process() -> Suspects:
    return _by_process.setdefault(os.getpid(), Suspects())


def is_suspect(job: Job) -> bool:
    return job.unanswered >= _THRESHOLD


async def snooze(job: Job) -> None:
    """Stand in for the handler of a suspect that must wait.

    The delay grows, so that a long wait costs few writes. Its jitter separates the jobs.
    """
    mean = min(job.attempt * _DELAY_PER_ATTEMPT, _MAX_DELAY)
    raise Snooze(mean * random.uniform(0.5, 1.5))

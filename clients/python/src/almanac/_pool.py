"""Shares a worker's slots between its groups. A free slot takes a job of the first that has one.

A group polls only for free slots, because a job that is returned has still used up its group's
rate. It is known to be empty only while its long poll is open. Otherwise it may have a backlog, for
which later groups leave the slots free. A poll cannot be aborted, so a job may find no slot left.
"""

import asyncio
from collections import deque
from dataclasses import dataclass, field

_MAX_JOB_WAIT = 1  # After that, the job returns to its group, because another worker may be idle.
_MAX_RESERVATION = 2  # An unavailable group must not block the later ones.

Slot = asyncio.Future[bool]
"""A job's claim. Its result says whether the job may start."""


@dataclass
class _Demand:
    waiting: deque[Slot] = field(default_factory=deque)
    backlog: bool = True
    reservation: asyncio.TimerHandle | None = None


class Pool:
    """A group is identified by its rank, where 0 has the highest priority."""

    def __init__(self, size: int, groups: int) -> None:
        self.size = size
        self.abandoned: set[asyncio.Task[object]] = set()
        """Handlers that have ignored their time limit. Each keeps its slot until it ends."""
        self.changed = asyncio.Event()
        self.stopping: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._free = size
        self._demands = [_Demand() for _ in range(groups)]
        self._last = groups - 1

    def end_setup(self) -> None:
        """Learn that a group can poll. It waits only briefly for the setup of the earlier ones."""
        self._assign()

    def stop(self) -> None:
        if not self.stopping.done():
            self.stopping.set_result(None)
        self.changed.set()

    def room(self, rank: int) -> int:
        """Return the number of jobs that a group may ask for now."""
        return 0 if any(self.has_backlog(earlier) for earlier in range(rank)) else self._free

    def has_backlog(self, rank: int) -> bool:
        return rank != self._last and self._demands[rank].backlog

    def end_poll(self, rank: int, *, full: bool) -> None:
        """Learn from a poll whose jobs have claimed their slots."""
        self._set_backlog(rank, full)
        if not self.room(rank):  # No poll follows, so a new job would go unnoticed.
            self._set_backlog(rank, True)

    def claim(self, rank: int) -> Slot:
        loop = asyncio.get_running_loop()
        slot: Slot = loop.create_future()
        self._demands[rank].waiting.append(slot)
        self._assign()
        if not slot.done():
            timer = loop.call_later(_MAX_JOB_WAIT, self._refuse, rank, slot)
            slot.add_done_callback(lambda _: timer.cancel())
        return slot

    def release(self, rank: int, slot: Slot) -> None:
        self._refuse(rank, slot)
        if slot.result():
            self._free += 1
            self._assign()

    def _refuse(self, rank: int, slot: Slot) -> None:
        if not slot.done():
            self._demands[rank].waiting.remove(slot)
            slot.set_result(False)
            self._set_backlog(rank, True)

    def _set_backlog(self, rank: int, backlog: bool) -> None:
        demand = self._demands[rank]
        demand.backlog = backlog
        if demand.reservation:
            demand.reservation.cancel()
            demand.reservation = None
        self._assign()

    def _assign(self) -> None:
        self.changed.set()
        for rank, demand in enumerate(self._demands):
            while self._free and demand.waiting:
                self._free -= 1
                demand.waiting.popleft().set_result(True)
            if self.has_backlog(rank):
                if self._free and not demand.reservation:
                    loop = asyncio.get_running_loop()
                    demand.reservation = loop.call_later(_MAX_RESERVATION, self._set_backlog, rank, False)
                return

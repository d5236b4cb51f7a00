"""Waits for the ends of many jobs with a few long polls."""

import asyncio
import copy
import time
from collections import deque
from collections.abc import Awaitable, Callable
from contextvars import Context
from dataclasses import dataclass
from typing import TypeVar

from almanac import api
from almanac._batch import MAX_BYTES, MAX_ITEMS
from almanac._encoding import Duration, time_limit
from almanac._errors import AlmanacError
from almanac._retry import is_outage
from almanac._session import Session

T = TypeVar("T")

_POLL_WAIT = 10
_POLL_TIMEOUT = 15  # in addition to the wait
_OUTAGE_PAUSE = 0.5
_MAX_SMALL_POLLS = 4
# A poll gets this long to answer before it is merged. A stream of new waiters would otherwise
# cancel every poll.
_MIN_POLL_AGE = 0.05


@dataclass(slots=True)
class _Waiter:
    event: api.EventRef
    record: asyncio.Future[api.JobRecord]

    @property
    def share(self) -> float:
        """The part of a request's capacity that the waiter needs."""
        return max(1 / MAX_ITEMS, self.event.ByteSize() / MAX_BYTES)


@dataclass(slots=True)
class _Poll:
    waiters: list[_Waiter]
    share: float
    started: float


class ResultPoller:
    """Serves all callers that wait for the jobs of one group.

    An open poll cannot take more jobs, so new waiters get a new one. If too many polls are less
    than half full, the new one replaces the smallest of them.
    """

    def __init__(self, session: Session, topic: str, group: str) -> None:
        self._session = session
        self._request = api.RecordsAwaitRequest(topic=topic, group=group)
        self._queue: deque[_Waiter] = deque()
        self._polls: dict[asyncio.Task[None], _Poll] = {}
        self._timer: asyncio.TimerHandle | None = None

    def wait(self, event: api.EventRef) -> asyncio.Future[api.JobRecord]:
        waiter = _Waiter(event, asyncio.get_running_loop().create_future())
        self._queue.append(waiter)
        self._schedule(0)
        return waiter.record

    def close(self) -> None:
        for task in list(self._polls):
            self._dissolve(task)
        _fail(list(self._queue), AlmanacError("closed", "the client is closed"))
        self._queue.clear()

    def _schedule(self, delay: float) -> None:
        if self._timer:
            self._timer.cancel()
        # A request for several callers belongs to the trace of none of them.
        self._timer = asyncio.get_running_loop().call_later(delay, self._start_polls, context=Context())

    def _start_polls(self) -> None:
        while self._queue:
            small = [task for task, poll in self._polls.items() if poll.share < 0.5]
            if len(small) >= _MAX_SMALL_POLLS:
                mature = [task for task in small if time.monotonic() - self._polls[task].started >= _MIN_POLL_AGE]
                if not mature:
                    self._schedule(_MIN_POLL_AGE)
                    return
                self._dissolve(min(mature, key=lambda task: self._polls[task].share))
            poll = self._take()
            if poll.waiters:
                self._polls[asyncio.create_task(self._run(poll))] = poll

    def _take(self) -> _Poll:
        poll = _Poll([], 0, time.monotonic())
        while self._queue and poll.share < 1 and len(poll.waiters) < MAX_ITEMS:
            waiter = self._queue.popleft()
            if not waiter.record.done():
                poll.waiters.append(waiter)
                poll.share += waiter.share
        return poll

    def _dissolve(self, task: asyncio.Task[None]) -> None:
        """End a poll, and queue its remaining waiters."""
        self._queue.extend(waiter for waiter in self._polls.pop(task).waiters if not waiter.record.done())
        task.cancel()

    async def _run(self, poll: _Poll) -> None:
        await self._ask(poll.waiters, _POLL_WAIT)
        task = asyncio.current_task()
        if task in self._polls:
            self._dissolve(task)
            self._schedule(0)

    async def _ask(self, waiters: list[_Waiter], wait: int) -> None:
        events = [waiter.event for waiter in waiters]
        request = api.RecordsAwaitRequest(events=events, wait_ms=wait * 1000)
        request.MergeFrom(self._request)
        try:
            response = await self._session.call(
                api.Records.Await, request, timeout=_POLL_TIMEOUT, wait=wait, patient=True
            )
        except AlmanacError as error:
            if is_outage(error) and self._session.reached:
                await asyncio.sleep(_OUTAGE_PAUSE)
            elif error.reason in ("invalid_argument", "too_large") and len(waiters) > 1:
                # One caller's invalid reference must not fail the others.
                await self._ask(waiters[: len(waiters) // 2], 0)
                await self._ask(waiters[len(waiters) // 2 :], 0)
            else:
                _fail(waiters, error)
            return
        for record in response.records:
            if not waiters[record.index].record.done():
                waiters[record.index].record.set_result(record)


async def within(timeout: Duration | None, wait: Callable[[], Awaitable[T]]) -> T:
    """Limit the wait for a job's end."""
    seconds = time_limit(timeout)
    try:
        return await asyncio.wait_for(wait(), seconds)
    except asyncio.TimeoutError:
        raise AlmanacError("deadline_exceeded", f"no result has arrived within {seconds:g} s") from None


def _fail(waiters: list[_Waiter], error: AlmanacError) -> None:
    for waiter in waiters:
        if not waiter.record.done():
            waiter.record.set_exception(copy.copy(error))

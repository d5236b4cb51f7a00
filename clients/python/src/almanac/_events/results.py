"""Waits for the ends of many jobs with a few long polls."""

import asyncio
import copy
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextvars import Context
from functools import partial
from typing import TypeVar

from almanac import api
from almanac._core.errors import AlmanacError
from almanac._core.values import Duration, time_limit
from almanac._transport.batch import MAX_BYTES, MAX_ITEMS
from almanac._transport.retry import is_outage
from almanac._transport.session import Session

T = TypeVar("T")

_POLL_WAIT = 10
_POLL_TIMEOUT = 15  # in addition to the wait
_OUTAGE_PAUSE = 0.5
_STREAM_WAIT = 20
_MAX_SILENCE = 8  # A node sends an empty message after two idle seconds.
_MAX_SMALL_POLLS = 8
_MERGE_DELAY = 0.02

_Waiter = asyncio.Future[api.JobRecord]
_Waiters = dict[_Waiter, api.EventRef]


class ResultPoller:
    """Serves all callers that wait for the jobs of one group.

    An open poll cannot take more jobs, so new waiters get a new one. Size-tiered merging bounds
    the number of polls that are less than half full, and sends each ID only O(log n) times.
    """

    def __init__(self, session: Session, topic: str, group: str) -> None:
        self._session = session
        self._topic = topic
        self._group = group
        self._queue: _Waiters = {}
        self._polls: dict[asyncio.Task[None], _Waiters] = {}  # with their unanswered waiters
        self._timer: asyncio.TimerHandle | None = None

    async def wait(self, event: api.EventRef) -> api.JobRecord:
        waiter: _Waiter = asyncio.get_running_loop().create_future()
        self._queue[waiter] = event
        self._schedule()
        try:
            return await waiter
        except asyncio.CancelledError:
            self._forget(waiter)
            raise

    def close(self) -> None:
        for poll in list(self._polls):
            self._dissolve(poll)
        _fail(self._queue, list(self._queue), AlmanacError("closed", "the client is closed"))

    def _forget(self, waiter: _Waiter) -> None:
        self._queue.pop(waiter, None)
        for poll, waiters in self._polls.items():
            if waiter in waiters:
                del waiters[waiter]
                if not waiters:
                    self._dissolve(poll)
                return

    def _schedule(self) -> None:
        if self._queue and not self._timer:
            delay = _MERGE_DELAY if len(self._small_polls()) >= _MAX_SMALL_POLLS else 0
            # A request for several callers belongs to the trace of none of them.
            self._timer = asyncio.get_running_loop().call_later(delay, self._flush, context=Context())

    def _small_polls(self) -> list[asyncio.Task[None]]:
        return [poll for poll, waiters in self._polls.items() if 0 < len(waiters) < MAX_ITEMS / 2]

    def _merge_into_queue(self) -> None:
        for poll in sorted(self._small_polls(), key=lambda poll: len(self._polls[poll])):
            if len(self._polls[poll]) > 2 * len(self._queue):
                break
            self._dissolve(poll)

    def _flush(self) -> None:
        self._timer = None
        if len(self._small_polls()) >= _MAX_SMALL_POLLS:
            self._merge_into_queue()
        for waiters in _batches(self._queue):
            self._polls[asyncio.create_task(self._run(waiters))] = waiters
        self._queue = {}

    def _dissolve(self, poll: asyncio.Task[None]) -> None:
        """End a poll, and queue its remaining waiters."""
        self._queue |= self._polls.pop(poll)
        poll.cancel()

    async def _run(self, waiters: _Waiters) -> None:
        # A plain request is cheaper for one job. It also works with proxies that buffer streams,
        # and it has the rules for all other errors.
        streamed = len(waiters) > 1 and await self._stream(waiters)
        if not streamed:
            await self._ask(waiters, list(waiters), _POLL_WAIT)
        poll = asyncio.current_task()
        if poll in self._polls:
            self._dissolve(poll)
            if waiters:  # Slow jobs must not occupy one of the node's polls each.
                self._merge_into_queue()
            self._schedule()

    async def _stream(self, waiters: _Waiters) -> bool:
        """Answer the waiters as their jobs end, and report whether the stream has succeeded."""
        request = self._request(waiters.values(), _STREAM_WAIT)
        answer = partial(_answer, waiters, list(waiters))
        try:
            await self._session.stream_once(api.Records.AwaitAll, request, _MAX_SILENCE, answer)
        except AlmanacError:
            return False
        return True

    async def _ask(self, waiters: _Waiters, part: list[_Waiter], wait: int) -> None:
        """Answer those of `part` whose jobs end first."""
        asked = [waiter for waiter in part if waiter in waiters]
        if not asked:
            return
        request = self._request([waiters[waiter] for waiter in asked], wait)
        try:
            response = await self._session.call(
                api.Records.Await, request, timeout=_POLL_TIMEOUT, wait=wait, patient=True
            )
        except AlmanacError as error:
            if is_outage(error) and self._session.reached:
                await asyncio.sleep(_OUTAGE_PAUSE)
            elif error.reason in ("invalid_argument", "too_large") and len(asked) > 1:
                # One caller's invalid reference must not fail the others.
                await self._ask(waiters, asked[: len(asked) // 2], 0)
                await self._ask(waiters, asked[len(asked) // 2 :], 0)
            else:
                _fail(waiters, asked, error)
            return
        _answer(waiters, asked, response)

    def _request(self, events: Iterable[api.EventRef], wait: int) -> api.RecordsAwaitRequest:
        return api.RecordsAwaitRequest(topic=self._topic, group=self._group, events=events, wait_ms=wait * 1000)


async def within(timeout: Duration | None, wait: Callable[[], Awaitable[T]]) -> T:
    """Limit the wait for a job's end."""
    seconds = time_limit(timeout)
    try:
        return await asyncio.wait_for(wait(), seconds)
    except asyncio.TimeoutError:
        raise AlmanacError("deadline_exceeded", f"no result has arrived within {seconds:g} s") from None


def _batches(waiters: _Waiters) -> Iterator[_Waiters]:
    batch: _Waiters = {}
    size = 0
    for waiter, event in waiters.items():
        batch[waiter] = event
        size += event.ByteSize()
        if len(batch) == MAX_ITEMS or size >= MAX_BYTES:
            yield batch
            batch = {}
            size = 0
    if batch:
        yield batch


def _answer(waiters: _Waiters, asked: list[_Waiter], response: api.RecordsAwaitResponse) -> None:
    for record in response.records:
        waiter = asked[record.index]
        waiters.pop(waiter, None)
        if not waiter.done():
            waiter.set_result(record)


def _fail(waiters: _Waiters, asked: list[_Waiter], error: AlmanacError) -> None:
    for waiter in asked:
        waiters.pop(waiter, None)
        if not waiter.done():
            waiter.set_exception(copy.copy(error))

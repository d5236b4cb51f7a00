"""Combines concurrent calls into one request."""

import asyncio
import copy
import time
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from contextvars import Context, copy_context
from dataclasses import dataclass
from typing import Any, Generic, TypeVar

from google.protobuf.message import Message

from almanac._core.errors import AlmanacError

Item = TypeVar("Item", bound=Message)
Result = TypeVar("Result")

MAX_ITEMS = 1000
MAX_BYTES = 512 * 1024  # By default, nginx rejects a request of more than 1 MiB.
# A batch waits this long for the previous one, so that a stalled request does not stall the next.
_MAX_DELAY = 0.05
# One item, or the size of the batch, can cause the rejection of a whole request with these reasons.
_SPLIT = {"invalid_argument", "too_large", "permission_denied", "not_found"}


@dataclass(slots=True)
class _Call(Generic[Item, Result]):
    item: Item
    future: asyncio.Future[Result]
    context: Context
    deadline: float
    size: int


class Batcher(Generic[Item, Result]):
    """Sends an item at once if no request is in flight, and otherwise with the next batch.

    No caller fails because of another: a rejected batch is sent again in halves. The timeout
    includes the time in the queue, so `send` receives the time that is left.
    """

    def __init__(
        self,
        send: Callable[[Sequence[Item], float], Awaitable[Sequence[Result | AlmanacError]]],
        timeout: float,
        max_bytes: Callable[[], float] = lambda: MAX_BYTES,
    ) -> None:
        self._send = send
        self._timeout = timeout
        self._max_bytes = max_bytes
        self._queue: deque[_Call[Item, Result]] = deque()
        self._draining = False
        self._tasks: set[asyncio.Task[None]] = set()

    def submit(self, item: Item, deadline: float | None = None, size: int | None = None) -> asyncio.Future[Result]:
        future: asyncio.Future[Result] = asyncio.get_running_loop().create_future()
        deadline = deadline or time.monotonic() + self._timeout
        self._queue.append(_Call(item, future, copy_context(), deadline, size or item.ByteSize()))
        if not self._draining:
            self._draining = True
            self._spawn(self._drain())
        return future

    def _spawn(self, coroutine: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = asyncio.create_task(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def _drain(self) -> None:
        try:
            while batch := self._take():
                # A request for several callers belongs to the trace of none of them.
                context = batch[0].context if len(batch) == 1 else Context()
                await asyncio.wait([context.run(self._spawn, self._complete(batch))], timeout=_MAX_DELAY)
        finally:
            self._draining = False

    def _take(self) -> list[_Call[Item, Result]]:
        batch: list[_Call[Item, Result]] = []
        size, max_bytes = 0, min(self._max_bytes(), MAX_BYTES)
        while self._queue and len(batch) < MAX_ITEMS:
            size += self._queue[0].size
            # A request ends at its first deadline, which must not cost a later caller much time.
            if batch and (size > max_bytes or self._queue[0].deadline - batch[0].deadline > self._timeout / 10):
                break
            if not (call := self._queue.popleft()).future.cancelled():
                batch.append(call)
        return batch

    async def _complete(self, batch: list[_Call[Item, Result]]) -> None:
        """Send a batch. It cancels its own task once all callers have given up."""
        request = asyncio.current_task()
        assert request is not None
        pending = (call.future for call in batch if not call.future.done())

        def abort_if_abandoned(_: object = None) -> None:
            if future := next(pending, None):
                future.add_done_callback(abort_if_abandoned)
            else:
                request.cancel()

        abort_if_abandoned()
        results: Sequence[Result | Exception]
        try:
            results = await self._send([call.item for call in batch], batch[0].deadline - time.monotonic())
        except AlmanacError as error:
            if len(batch) > 1 and error.reason in _SPLIT:
                for half in batch[: len(batch) // 2], batch[len(batch) // 2 :]:
                    if waiting := [call for call in half if not call.future.cancelled()]:
                        await asyncio.wait([self._spawn(self._complete(waiting))])
                return
            results = [error, *(copy.copy(error) for _ in batch[1:])]
        except Exception as error:
            results = [error] * len(batch)
        for call, result in zip(batch, results, strict=True):
            if call.future.cancelled():
                continue
            if isinstance(result, Exception):
                call.future.set_exception(result)
            else:
                call.future.set_result(result)

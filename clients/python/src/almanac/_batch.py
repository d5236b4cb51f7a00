"""Combines concurrent calls into one request."""

import asyncio
import contextvars
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from typing import Any, Generic, TypeVar

from google.protobuf.message import Message

from almanac._errors import AlmanacError

Item = TypeVar("Item", bound=Message)
Result = TypeVar("Result")

_MAX_ITEMS = 1000
_MAX_BYTES = 512 * 1024
# A batch waits this long for the previous one, so that a stalled request does not stall the next.
_MAX_DELAY = 0.05


class Batcher(Generic[Item, Result]):
    """Sends an item at once if no request is in flight, and otherwise with the next batch."""

    def __init__(self, send: Callable[[Sequence[Item]], Awaitable[Sequence[Result | AlmanacError]]]) -> None:
        self._send = send
        self._queue: deque[tuple[Item, asyncio.Future[Result]]] = deque()
        self._draining = False
        self._tasks: set[asyncio.Task[None]] = set()

    def submit(self, item: Item) -> asyncio.Future[Result]:
        future: asyncio.Future[Result] = asyncio.get_running_loop().create_future()
        self._queue.append((item, future))
        if not self._draining:
            self._draining = True
            # A batch belongs to none of its callers, and must not join the trace of the first.
            contextvars.Context().run(self._spawn, self._drain())
        return future

    def _spawn(self, coroutine: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = asyncio.create_task(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def _drain(self) -> None:
        try:
            while batch := self._take():
                await asyncio.wait([self._spawn(self._complete(batch))], timeout=_MAX_DELAY)
        finally:
            self._draining = False

    def _take(self) -> list[tuple[Item, asyncio.Future[Result]]]:
        batch: list[tuple[Item, asyncio.Future[Result]]] = []
        size = 0
        while self._queue and len(batch) < _MAX_ITEMS:
            item, future = self._queue[0]
            size += item.ByteSize()
            if batch and size > _MAX_BYTES:
                break
            self._queue.popleft()
            if not future.cancelled():
                batch.append((item, future))
        return batch

    async def _complete(self, batch: list[tuple[Item, asyncio.Future[Result]]]) -> None:
        results: Sequence[Result | Exception]
        try:
            results = await self._send([item for item, _ in batch])
        except Exception as error:
            results = [error] * len(batch)
        for (_, future), result in zip(batch, results, strict=True):
            if future.cancelled():
                continue
            if isinstance(result, Exception):
                future.set_exception(result)
            else:
                future.set_result(result)

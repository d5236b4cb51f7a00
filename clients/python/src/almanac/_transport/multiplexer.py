"""Sends the attempts of one turn of the event loop in one request."""

import asyncio
import copy
import math
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from contextvars import Context
from typing import Any

from google.protobuf.message import Message

from almanac import api
from almanac._core import errors, tracing
from almanac._core.errors import AlmanacError
from almanac._transport.batch import MAX_BYTES, MAX_ITEMS

# The methods that can share a request, with their fields in a StreamCall.
_FIELDS = {
    api.KV.Get.path: "get",
    api.KV.Put.path: "put",
    api.KV.Delete.path: "delete",
    api.KV.Txn.path: "txn",
    api.Transactions.Begin.path: "begin",
    api.Transactions.Commit.path: "commit",
}
_MAX_CALL_BYTES = 64 * 1024  # A larger call would delay the others.
_CALL_OVERHEAD = 104  # It covers the tags, the numbers, the request ID and the trace context.
# A request has one limit for its node's silence, so its calls' timeouts differ by less than this.
_TIMEOUT_STEP = 0.25
# A proxy may reject a batch's size or path, and yet accept each call.
_SEND_ALONE = {"too_large", "unimplemented", "permission_denied"}

Exchange = Callable[[api.StreamRequest, float], AsyncGenerator[api.StreamResponse, None]]


class _Batch:
    def __init__(self) -> None:
        self.request = api.StreamRequest()
        self.results: list[asyncio.Future[Any]] = []  # by the ID of the call
        self.bytes = 0
        self.timeout = 0.0
        self.sent = False

    def accepts(self, size: int, timeout: float) -> bool:
        fits = len(self.results) < MAX_ITEMS and self.bytes + size <= MAX_BYTES
        return fits and not self.sent and self.timeout - _TIMEOUT_STEP < timeout <= self.timeout

    def receive(self, reply: api.StreamReply) -> None:
        result, field = self.results[reply.id], reply.WhichOneof("response")
        if result.done() or not field:
            return
        if field == "error" and reply.error.detail.reason == "too_large" and self._is_get(reply.id):
            result.set_result(None)  # A node leaves out a value that would delay the other replies.
        elif field == "error":
            result.set_exception(errors.from_item(reply.error))
        else:
            result.set_result(getattr(reply, field))

    def _is_get(self, id: int) -> bool:
        return self.request.calls[id].HasField("get")

    def finish(self, error: Exception | None) -> None:
        for result in self.results:
            if result.done():
                continue
            if error:
                result.set_exception(copy.copy(error))
            else:
                result.set_result(None)


class Multiplexer:
    """Replies arrive as they become ready, and each call keeps its own time limit and retries."""

    def __init__(self, exchange: Exchange) -> None:
        self._exchange = exchange
        self._next = _Batch()
        self._tasks: set[asyncio.Task[None]] = set()

    async def send(self, path: str, request: Message, size: int, timeout: float) -> Any:
        """Return the response, or None if the caller must send the attempt in its own request."""
        if path not in _FIELDS or size > _MAX_CALL_BYTES:
            return None
        loop = asyncio.get_running_loop()
        if not self._next.accepts(size, timeout):
            self._next = _Batch()
            self._next.timeout = timeout
            # A request for several callers belongs to the trace of none of them.
            loop.call_soon(self._start, self._next, context=Context())
        batch, result = self._next, loop.create_future()
        fields: dict[str, Any] = {_FIELDS[path]: request, "traceparent": tracing.traceparent()}
        batch.request.calls.append(
            api.StreamCall(id=len(batch.results), timeout_ms=math.ceil(timeout * 1000), **fields)
        )
        batch.results.append(result)
        batch.bytes += size + _CALL_OVERHEAD
        return await result

    def _start(self, batch: _Batch) -> None:
        batch.sent = True
        if len(batch.results) == 1:
            batch.finish(None)
            return
        task = asyncio.create_task(self._complete(batch))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _complete(self, batch: _Batch) -> None:
        try:
            async with aclosing(self._exchange(batch.request, batch.timeout)) as responses:
                async for response in responses:
                    for reply in response.replies:
                        batch.receive(reply)
        except AlmanacError as error:
            batch.finish(None if error.reason in _SEND_ALONE else error)
        except Exception as error:
            batch.finish(errors.unknown_outcome(f"the response is not from a node: {error}"))
        finally:
            batch.finish(errors.unknown_outcome("the response ended before this call's reply"))

"""Starts and stops the consumers that share one pool of slots."""

import asyncio
import os
import socket
from collections.abc import Sequence
from functools import partial

from almanac import _signals, _tracing
from almanac._consumer import Consumer, current_handler
from almanac._encoding import Duration, optional_ms
from almanac._pool import Pool
from almanac._session import Session
from almanac._source import Source


def in_handler() -> bool:
    """Report whether a running handler, of any worker, has made the current call."""
    handler = current_handler.get()
    return handler is not None and not handler.done()


def default_name() -> str:
    return f"{socket.gethostname()[:100]}:{os.getpid()}"


class AsyncWorker:
    """A running worker. Leaving its `async with` block stops it."""

    def __init__(
        self, session: Session, keyspace: str, sources: Sequence[Source], concurrency: int, name: str | None
    ) -> None:
        if not isinstance(concurrency, int) or concurrency < 1:
            raise ValueError(f"the concurrency must be an integer of at least 1, but is {concurrency!r}")
        self._pid = os.getpid()
        self._observers = 0  # the calls of `wait` that report the worker's error, now or later
        self._pool = Pool(concurrency, len(sources))
        self._consumers = [
            Consumer(session, keyspace, source, self._pool, rank, name or default_name())
            for rank, source in enumerate(sources)
        ]
        self._task = asyncio.create_task(self._run())
        on_signal = partial(asyncio.get_running_loop().call_soon_threadsafe, self._request_stop)
        _signals.listeners[on_signal] = self._pid
        self._task.add_done_callback(lambda _: _signals.listeners.pop(on_signal))

    async def stop(self, timeout: Duration | None = None) -> None:
        """Take no more jobs, and wait until the running ones have finished and are reported.

        Jobs that are still running after `timeout` become lost. The call still waits until their
        handlers have ended, and the jobs then return to the group. It does not wait for handlers
        that were abandoned after the worker's time limit. In a handler, it does not wait at all.
        """
        if os.getpid() != self._pid:  # The worker runs only in the parent of this process.
            return
        timeout_ms = optional_ms(timeout)
        self._request_stop()
        if timeout_ms is not None:
            timer = asyncio.get_running_loop().call_later(timeout_ms / 1000, self._lose_all)
            self._task.add_done_callback(lambda _: timer.cancel())
        if not in_handler():
            await self.wait()

    async def wait(self) -> None:
        """Wait until the worker has stopped. If an error has stopped it, raise that error."""
        if any(current_handler.get() in consumer.running.values() for consumer in self._consumers):
            raise RuntimeError("a handler must not wait for its own worker, which waits for the handler")
        self._observers += 1
        try:
            await asyncio.shield(self._task)
        except asyncio.CancelledError:
            self._observers -= 1
            raise

    async def __aenter__(self) -> "AsyncWorker":
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.stop()

    @property
    def _failed_unnoticed(self) -> bool:
        return self._task.done() and not (self._task.cancelled() or self._task.exception() is None or self._observers)

    def _request_stop(self) -> None:
        self._pool.stop()

    def _lose_all(self) -> None:
        for consumer in self._consumers:
            consumer.lose_all()

    async def _run(self) -> None:
        _tracing.leave_span()  # The worker outlives the span that starts it.
        for error in await asyncio.gather(*(consumer.run() for consumer in self._consumers), return_exceptions=True):
            if error:
                raise error

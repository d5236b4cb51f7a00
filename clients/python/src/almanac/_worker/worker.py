"""A worker, which keeps one poll open for its free slots, and passes the jobs to its consumers."""

import asyncio
import copy
import logging
import os
import socket
import time
from collections.abc import Callable, Iterable, Sequence, Sized
from functools import partial
from typing import Any

from almanac._core import tracing
from almanac._core.errors import AlmanacError
from almanac._core.semaphores import briefly
from almanac._core.values import Duration, optional_ms
from almanac._transport.retry import RANGE_PATIENCE
from almanac._transport.session import Session
from almanac._worker import executor, signals, suspects
from almanac._worker.consumer import Consumer, current_handler
from almanac._worker.feed import Feed
from almanac._worker.poller import MAX_EVENTS, MAX_SOURCES, POLL_WAIT, Poller
from almanac._worker.shares import Shares
from almanac._worker.slots import Slots
from almanac._worker.source import Source

logger = logging.getLogger("almanac")

# A handler's slot is free while its ack is in flight, but the number of such acks is bounded. Late
# ones have a bound for each source, so that they neither pile up nor stop the other sources.
_MAX_HELD_PER_SLOT = 4
_MAX_LATE_PER_SLOT = 8
# Results in flight occupy the node's memory, so a source that has this much of them gets no polls.
_MAX_UNSTORED_BYTES = 4 * 1024 * 1024
# Setups start in order, and only a few at a time. One that waits for an unavailable range holds up
# a later one for _SETUP_PATIENCE seconds.
_MAX_CONCURRENT_SETUPS, _SETUP_PATIENCE = 16, 2
_MAX_LOGGED_NAMES = 10
_PAUSE_CHECK_INTERVAL = 0.01  # The suspect that pauses the polls may run on another event loop.


def in_handler() -> bool:
    """Report whether a running handler, of any worker, has made the current call."""
    handler = current_handler.get()
    return handler is not None and not handler.done()


def default_name() -> str:
    return f"{socket.gethostname()[:100]}:{os.getpid()}"


class AsyncWorker:
    """A running worker. Leaving its `async with` block stops it.

    It cancels the handler of a lost job. If the handlers block the event loop for more than half of
    the ack deadline at a time, their jobs can count as failed.
    """

    def __init__(
        self,
        session: Session,
        keyspace: str,
        sources: Sequence[Source],
        concurrency: int,
        name: str | None,
        stop_timeout: Duration | None,
        weights: Sequence[float] = (),
    ) -> None:
        if not isinstance(concurrency, int) or concurrency < 1:
            raise ValueError(f"the concurrency must be an integer of at least 1, but is {concurrency!r}")
        if len(sources) > MAX_SOURCES:
            raise ValueError(f"a worker can serve {MAX_SOURCES} queues, but has {len(sources)}; start several workers")
        stop_timeout_ms = optional_ms(stop_timeout)
        self._pid = os.getpid()
        self._observers = 0  # the calls of `wait` that report the worker's error, now or later
        self._session = session
        self._slots = Slots(concurrency)
        # A worker fails over on its own, because a node may have lost only its topics' leaders.
        self._nodes = copy.copy(session.nodes)
        self._poller = Poller(session, self._nodes, name or default_name(), self._slots.stopping)
        self._consumers = {
            Feed(source): Consumer(session, keyspace, source, self._slots, self._nodes) for source in sources
        }
        self._shares = Shares(dict(zip(self._consumers, weights, strict=True))) if weights else None
        self._suspects = suspects.of_process()
        self._task = asyncio.create_task(self._run())
        self._slots.stopping.add_done_callback(lambda _: self._lose_all_after(stop_timeout_ms))
        on_signal = partial(asyncio.get_running_loop().call_soon_threadsafe, self._request_stop)
        signals.listeners[on_signal] = self._pid
        self._task.add_done_callback(lambda _: signals.listeners.pop(on_signal))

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
        self._lose_all_after(timeout_ms)
        if not in_handler():
            await self.wait()

    async def wait(self) -> None:
        """Wait until the worker has stopped. If an error has stopped it, raise that error."""
        if any(current_handler.get() in consumer.running.values() for consumer in self._consumers.values()):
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
        self._slots.stop()

    def _lose_all_after(self, timeout_ms: int | None) -> None:
        if timeout_ms is not None:
            timer = asyncio.get_running_loop().call_later(timeout_ms / 1000, self._lose_all)
            self._task.add_done_callback(lambda _: timer.cancel())

    def _lose_all(self) -> None:
        for consumer in self._consumers.values():
            consumer.lose_all()

    async def _run(self) -> None:
        tracing.leave_span()  # The worker outlives the span that starts it.
        executor.enlarge()
        turns = asyncio.Semaphore(_MAX_CONCURRENT_SETUPS)
        setups = [asyncio.create_task(self._set_up(feed, turns)) for feed in self._consumers]
        try:
            await self._wait_for_setups(setups)
            while not self._slots.stopping.done():
                await self._poll_or_wait()
            for error in [setup.exception() for setup in setups if setup.done()]:
                if error:
                    raise error
        except AlmanacError as error:
            logger.error("The worker of %s stops: %s", _names(self._consumers), error)
            raise
        finally:
            self._slots.stop()
            for setup, feed in zip(setups, self._consumers, strict=True):
                setup.cancel()
                feed.close()
            for consumer in self._consumers.values():
                await consumer.finish()

    async def _set_up(self, feed: Feed, turns: asyncio.Semaphore) -> None:
        try:
            async with briefly(turns, _SETUP_PATIENCE) as make_way:
                await feed.set_up(partial(self._note_refusal, feed, make_way))
        except Exception:
            self._slots.stop()
            raise
        self._slots.changed.set()

    def _note_refusal(self, feed: Feed, make_way: Callable[[], None], error: AlmanacError) -> None:
        make_way()
        feed.refused = True
        if all(each.refused for each in self._consumers):
            raise error

    async def _wait_for_setups(self, setups: Sequence[asyncio.Task[None]]) -> None:
        """Keep the fastest source from overtaking the earlier ones, unless they are unavailable."""
        stopping = self._slots.stopping
        await asyncio.wait([*setups, stopping], return_when=asyncio.FIRST_COMPLETED)
        ends: list[asyncio.Future[Any]] = [asyncio.gather(*setups, return_exceptions=True), stopping]
        await asyncio.wait(ends, timeout=RANGE_PATIENCE, return_when=asyncio.FIRST_COMPLETED)
        self._nodes.current = self._session.nodes.current  # The setup has found a node that works.

    async def _poll_or_wait(self) -> None:
        slots = self._slots
        self._check_not_stuck()
        now = time.monotonic()
        late = {feed: consumer.late_reports for feed, consumer in self._consumers.items()}
        held = sum(len(consumer.held) - late[feed] for feed, consumer in self._consumers.items())
        room = min(slots.free, _MAX_HELD_PER_SLOT * slots.size - held, MAX_EVENTS)
        feeds = [feed for feed in late if feed.paused_until <= now and not self._is_backlogged(feed)]
        if room > 0 and feeds:
            await self._poll(self._shares.order(feeds) if self._shares else feeds, room)
        else:
            pauses = [feed.paused_until - now for feed in self._consumers if feed.paused_until > now]
            await slots.wait_for_change(min([POLL_WAIT, *pauses]))  # A report may also become late.

    def _check_not_stuck(self) -> None:
        remedy = "restart the process, and give the handler's own calls timeouts"
        if len(self._slots.abandoned) >= self._slots.size:
            raise AlmanacError("worker_stuck", "all handlers of the worker have ignored their time limit", remedy)
        if executor.is_stuck():
            raise AlmanacError("worker_stuck", "all threads of the event loop's executor hang", remedy)

    def _is_backlogged(self, feed: Feed) -> bool:
        consumer = self._consumers[feed]
        max_late = _MAX_LATE_PER_SLOT * self._slots.size
        return consumer.late_reports >= max_late or consumer.unstored_bytes >= _MAX_UNSTORED_BYTES

    async def _poll(self, feeds: Sequence[Feed], count: int) -> None:
        registration = self._suspects.open_poll()
        if not registration:
            await asyncio.sleep(_PAUSE_CHECK_INTERVAL)
            return
        snoozes = []
        # The sources of a failed request share one error, and an outage can give each its own.
        failures: dict[object, tuple[AlmanacError, list[Feed]]] = {}
        try:
            # The deadlines may begin at once, and run while a slow link delays the response.
            since = time.monotonic()
            polled = await self._poller.poll(feeds, count, 0 if self._suspects.expected else POLL_WAIT)
            if self._shares:
                self._shares.charge({feed: _count(result) for feed, result in polled.items()})
            for feed, result in polled.items():
                if isinstance(result, AlmanacError):
                    feed.note_failure(result)
                    cause = result.reason if result.reason == "unavailable" else result
                    failures.setdefault(cause, (result, []))[1].append(feed)
                else:
                    feed.note_success()
                    snoozes += self._consumers[feed].start(result, since)
        finally:
            asyncio.gather(*snoozes, return_exceptions=True).add_done_callback(lambda _: registration.set_result(None))
        for error, failed in failures.values():
            if all(feed.broken for feed in self._consumers):
                raise error
            if not self._slots.stopping.done():
                logger.warning("The worker of %s retries a failed poll: %s", _names(failed), error)


def _count(result: Sized | AlmanacError) -> int:
    return 0 if isinstance(result, AlmanacError) else len(result)


def _names(feeds: Iterable[Feed]) -> str:
    names = list(map(str, feeds))
    more = len(names) - _MAX_LOGGED_NAMES
    return ", ".join(names[:_MAX_LOGGED_NAMES]) + (f" and {more} more" if more > 0 else "")

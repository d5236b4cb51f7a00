"""Receives jobs, runs their handlers, and reports the results."""

import asyncio
import logging
import os
import socket
import time
from collections.abc import Awaitable, Callable, Sequence
from contextvars import ContextVar
from functools import partial

from almanac import _records, _signals, _suspects, _tracing, api
from almanac._answer import HandlerFailure, answer, answer_error
from almanac._callbacks import call_async
from almanac._encoding import Duration, optional_ms, time_limit
from almanac._errors import AlmanacError, EndpointError, ProxyError
from almanac._job import JobLost
from almanac._lease import Lease, Updater
from almanac._retry import backoff, is_outage
from almanac._session import Session
from almanac._steps import AsyncJob

logger = logging.getLogger("almanac")

_MAX_RECEIVE = 1000
# Abandoning a poll would strand the events of a response that is in transit, until their deadline.
# Polls are therefore short enough for a stop to wait for them.
_POLL_WAIT = 1
_POLL_TIMEOUT = 15  # in addition to the wait; each attempt gets a third
# A worker pauses while this many times its concurrency in jobs are running or await their ack.
_MAX_HELD_FACTOR = 4
_ABANDON_DELAY = 5  # how long a handler may take to end after its time limit
# Polling again cannot succeed until the application or an operator has changed something.
_FATAL = {"invalid_argument", "not_found", "unauthenticated", "permission_denied", "misconfigured", "closed"}

_Handler = Callable[[AsyncJob], Awaitable[object]]

_current_handler: ContextVar[asyncio.Task[bytes | None] | None] = ContextVar("almanac_handler", default=None)


def in_handler() -> bool:
    """Report whether a running handler, of any worker, has made the current call."""
    handler = _current_handler.get()
    return handler is not None and not handler.done()


class AsyncWorker:
    """A running worker. Leaving its `async with` block stops it."""

    def __init__(
        self,
        session: Session,
        topic: str,
        group: str,
        handler: Callable[[AsyncJob], Awaitable[object]],
        concurrency: int,
        name: str | None,
        timeout: Duration | None = None,
        *,
        results: bool = False,
        keyspace: str = "default",
    ) -> None:
        if not isinstance(concurrency, int) or concurrency < 1:
            raise ValueError(f"the concurrency must be an integer of at least 1, but is {concurrency!r}")
        self._timeout = time_limit(timeout)
        self._results = results
        self._keyspace = keyspace
        self._session = session
        self._topic = topic
        self._group = group
        self._handler = handler
        self._concurrency = concurrency
        self._pid = os.getpid()
        self._name = name or f"{socket.gethostname()[:100]}:{self._pid}"
        self._running: dict[AsyncJob, asyncio.Task[bytes | None]] = {}
        self._held: dict[AsyncJob, asyncio.Task[None]] = {}
        self._abandoned: set[asyncio.Task[bytes | None]] = set()
        self._suspects = _suspects.of_process()
        self._polled = False
        self._observers = 0  # the calls of `wait` that report the worker's error, now or later
        self._has_room = asyncio.Event()
        self._stopping = asyncio.get_running_loop().create_future()
        self._updater = Updater(session, topic, group)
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
        if _current_handler.get() in self._running.values():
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
        if not self._stopping.done():
            self._stopping.set_result(None)
        self._has_room.set()

    async def _run(self) -> None:
        _tracing.leave_span()  # The worker outlives the span that starts it.
        max_held = _MAX_HELD_FACTOR * self._concurrency
        try:
            while not self._stopping.done():
                slots = self._concurrency - len(self._abandoned)
                if not slots:
                    raise AlmanacError(
                        "worker_stuck",
                        "all handlers of the worker have ignored their time limit",
                        "restart the process, and give the handler's own calls timeouts",
                    )
                if room := min(slots - len(self._running), max_held - len(self._held), _MAX_RECEIVE):
                    await self._receive(room)
                else:
                    self._has_room.clear()
                    await self._has_room.wait()
        except AlmanacError as error:
            logger.error("The worker of %s/%s stops: %s", self._topic, self._group, error)
            raise
        finally:
            self._request_stop()
            if self._held:
                await asyncio.wait(self._held.values())

    async def _poll(self, count: int) -> Sequence[api.Delivery]:
        def end_if_stopping(error: AlmanacError) -> None:
            if self._stopping.done():
                raise error

        request = api.ReceiveRequest(
            topic=self._topic,
            group=self._group,
            max=count,
            wait_ms=_POLL_WAIT * 1000,
            member=self._name,
            must_exist=self._polled,
        )
        try:
            response = await self._session.call(
                api.Events.Receive,
                request,
                timeout=_POLL_TIMEOUT,
                wait=_POLL_WAIT,
                patient=True,
                nodes=self._updater.nodes,
                on_failure=end_if_stopping,
            )
        except AlmanacError as error:
            if self._is_fatal(error):
                raise
            if not self._stopping.done():
                logger.warning("The worker of %s/%s retries a failed poll: %s", self._topic, self._group, error)
                await asyncio.wait([self._stopping], timeout=1)
            return ()
        self._polled = True
        return response.events

    def _is_fatal(self, error: AlmanacError) -> bool:
        if self._polled:
            return error.reason in _FATAL and not isinstance(error, ProxyError)
        # Until a poll has succeeded, an error of TLS, of a proxy or of an earlier release suggests
        # a wrong configuration.
        return error.reason in _FATAL or error.reason == "unimplemented" or isinstance(error, EndpointError)

    async def _receive(self, count: int) -> None:
        """Poll once, and start the jobs."""
        wait_ends = time.monotonic() + _POLL_WAIT
        deliveries = await self._poll(count)
        # The deadlines also run while a slow link or a busy event loop delays the response.
        since = min(time.monotonic(), wait_ends)
        chosen: AsyncJob | None = None
        for delivery in deliveries:
            self._updater.ack_deadline = delivery.deadline_ms / 1000
            job = AsyncJob(self._session, self._keyspace, Lease(self._updater, delivery, since), self._lose)
            if not _suspects.is_suspect(job):
                self._start(job, self._handler)
            elif chosen is None and self._suspects.slot.acquire(blocking=False):
                chosen = job
            else:
                self._start(job, _suspects.snooze)
                self._suspects.track_snooze(self._held[job])
        if chosen:
            may_start = asyncio.create_task(self._suspects.wait_for_snoozes())
            self._start(chosen, self._handler, may_start)
            self._held[chosen].add_done_callback(lambda _: self._suspects.slot.release())
            # Another poll could fetch further suspects just as this one starts and crashes.
            await asyncio.wait([may_start])

    def _start(self, job: AsyncJob, handler: _Handler, may_start: asyncio.Task[None] | None = None) -> None:
        lease = job._lease
        confirmation = asyncio.create_task(lease.confirm()) if lease.stale else None
        self._running[job] = asyncio.create_task(self._handle(job, handler, confirmation, may_start))
        self._held[job] = asyncio.create_task(self._supervise(job, lease, confirmation, may_start))

    async def _handle(
        self,
        job: AsyncJob,
        handler: _Handler,
        confirmation: asyncio.Task[bool] | None,
        may_start: asyncio.Task[None] | None,
    ) -> bytes | None:
        if confirmation and not await confirmation:
            logger.warning("%r was lost before it could start; the group's ack deadline may be too short", job)
            raise JobLost
        if may_start:
            await asyncio.wait([may_start])
        if self._stopping.done():
            raise JobLost
        _current_handler.set(asyncio.current_task())
        if self._results:
            job._choose_ack("record")
        try:
            value = await call_async(handler, job)
            return _records.encode("the job's result", value) if self._results else None
        except SystemExit as error:  # It would otherwise end the application's event loop.
            raise HandlerFailure(job, error) from None
        finally:
            await job._close()

    def _lose_all(self) -> None:
        for job in self._running:
            self._lose(job)

    def _lose(self, job: AsyncJob) -> None:
        if not job.lost and not job._acked:
            job.lost = True
            if handler := self._running.get(job):
                handler.cancel()

    async def _supervise(
        self, job: AsyncJob, lease: Lease, confirmation: asyncio.Task[bool] | None, may_start: asyncio.Task[None] | None
    ) -> None:
        """Hold the job while its handler runs, and until the cluster has recorded the result."""
        keeper = None  # It starts only when it is needed, because it costs more than a short job.
        handler, lose = self._running[job], partial(self._lose, job)
        try:
            if confirmation:
                await asyncio.wait([confirmation])
            if not handler.done():
                keeper = asyncio.create_task(lease.keep(lose))
                if may_start:
                    await asyncio.wait([may_start])
                await self._wait_for_handler(job, handler)
            del self._running[job]
            self._has_room.set()
            update = answer(job, handler)
            deadline, failures = time.monotonic() + self._session.timeout, 0
            while not job._acked:
                try:
                    await lease.send(update)
                    break
                except AlmanacError as error:
                    out_of_time = time.monotonic() > deadline and (job.lost or self._stopping.done())
                    if isinstance(update, api.RecordWrite) and not is_outage(error):
                        update = answer_error(job, error)
                    elif self._is_fatal(error) or out_of_time:
                        logger.warning("The result of %r was not recorded, so it may run again: %s", job, error)
                        break
                keeper = keeper or asyncio.create_task(lease.keep(lose))
                await asyncio.sleep(backoff(failures))
                failures += 1
        except asyncio.CancelledError:  # `asyncio.run` is ending, and has also cancelled the handler.
            job.lost |= not handler.done() or handler.cancelled()
            if handler not in self._abandoned:
                await self._wait_for_handler(job, handler)
            if not job._acked:
                await self._updater.send_last(answer(job, handler))
            raise
        finally:
            del self._held[job]
            self._has_room.set()
            if keeper:
                keeper.cancel()

    async def _wait_for_handler(self, job: AsyncJob, handler: asyncio.Task[bytes | None]) -> None:
        """Wait until the handler has ended, or has been abandoned after its time limit."""
        if not job._timeout_error:  # The end of `asyncio.run` can repeat this call after the limit.
            await asyncio.wait([handler], timeout=self._timeout)
        if handler.done():
            return
        job._timeout_error = f"the job exceeded its time limit of {self._timeout:g} s"
        job.lost = True
        logger.error("%r failed: %s", job, job._timeout_error)
        handler.cancel()
        handler.add_done_callback(self._on_late_end)
        # The job's retry should not overlap with the handler's cleanup.
        await asyncio.wait([handler], timeout=_ABANDON_DELAY)
        if not handler.done():
            logger.error("The handler of %r has ignored its time limit, and is abandoned", job)
            self._abandoned.add(handler)
            asyncio._unregister_task(handler)  # `asyncio.run` would wait for it forever.

    def _on_late_end(self, handler: asyncio.Task[bytes | None]) -> None:
        if not handler.cancelled():
            handler.exception()  # Otherwise asyncio logs that it was never retrieved.
        self._abandoned.discard(handler)
        self._has_room.set()

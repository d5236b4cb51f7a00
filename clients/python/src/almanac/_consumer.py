"""Receives one group's jobs, runs their handlers, and reports the results."""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from contextvars import ContextVar
from functools import cached_property, partial
from itertools import takewhile
from typing import Any

from almanac import _suspects, api
from almanac._answer import HandlerFailure, answer, answer_error, encode_result
from almanac._errors import AlmanacError
from almanac._failure import in_step
from almanac._job import JobLost
from almanac._lease import Lease
from almanac._pool import Pool, Slot
from almanac._retry import RANGE_PATIENCE, is_outage, stops_worker
from almanac._session import Session
from almanac._source import Handler, Source
from almanac._steps import AsyncJob
from almanac._updater import Update, Updater

logger = logging.getLogger("almanac")

_MAX_RECEIVE = 1000
# Abandoning a poll would strand the events of a response that is in transit, until their deadline.
# Polls are therefore short enough for a stop to wait for them.
_POLL_WAIT = 1
_LARGE_RESPONSE = 64 * 1024  # A node may have cut such a response short, although more jobs were ready.
_POLL_TIMEOUT = 15  # in addition to the wait; each attempt gets a third
# A worker pauses while this many times its concurrency in jobs are running or await their ack.
_MAX_HELD_FACTOR = 4
# Later acks have a limit of their own, because they would pile up on a slow link.
_MAX_LATE_FACTOR = 8
_PAUSE_CHECK_INTERVAL = 0.01  # The suspect that pauses the polls may run on another event loop.
_ABANDON_DELAY = 5  # how long a handler may take to end after its time limit

_Gate = asyncio.Future[Any] | None

current_handler: ContextVar[asyncio.Task[bytes | None] | None] = ContextVar("almanac_handler", default=None)


class Consumer:
    """The part of a worker that serves one group."""

    def __init__(self, session: Session, keyspace: str, source: Source, pool: Pool, rank: int, name: str) -> None:
        self.running: dict[AsyncJob, asyncio.Task[bytes | None]] = {}
        self._session = session
        self._keyspace = keyspace
        self._source = source
        self._pool = pool
        self._rank = rank
        self._name = name
        self._stopping = pool.stopping
        self._held: dict[AsyncJob, asyncio.Task[None]] = {}
        self._reporting: dict[AsyncJob, float] = {}  # when each report began, oldest first
        self._background: set[asyncio.Task[None]] = set()
        self._suspects = _suspects.of_process()
        self._polled = False

    @cached_property
    def _updater(self) -> Updater:
        """The first poll creates this, so it starts at the node that the setup has reached."""
        return Updater(self._session, self._source.topic, self._source.group)

    async def run(self) -> None:
        """Run jobs until the pool stops. An error stops the pool."""
        pool = self._pool
        try:
            if self._source.results:
                await self._prepare(self._session.require_records)
            if self._source.prepare:
                await self._prepare(self._source.prepare)
            if self._source.apply_rules:
                await self._apply_rules(self._source.apply_rules)
            pool.end_setup()
            while not self._stopping.done():
                if len(pool.abandoned) == pool.size:
                    raise AlmanacError(
                        "worker_stuck",
                        "all handlers of the worker have ignored their time limit",
                        "restart the process, and give the handler's own calls timeouts",
                    )
                if room := min(pool.room(self._rank), self._room(), _MAX_RECEIVE):
                    await self._receive(room)
                else:
                    pool.changed.clear()
                    await self._wait_for_room()
        except AlmanacError as error:
            logger.error("The worker of %s/%s stops: %s", self._source.topic, self._source.group, error)
            raise
        finally:
            pool.stop()
            if self._held:
                await asyncio.wait(self._held.values())
            for task in self._background:
                task.cancel()

    def _room(self) -> int:
        """Return how many more jobs the worker may hold."""
        cutoff = time.monotonic() - RANGE_PATIENCE
        late = sum(1 for _ in takewhile(lambda since: since <= cutoff, self._reporting.values()))
        limit = _MAX_HELD_FACTOR * self._pool.size + min(late, _MAX_LATE_FACTOR * self._pool.size)
        return max(limit - len(self._held), 0)

    async def _wait_for_room(self) -> None:
        changed = self._pool.changed
        timer = asyncio.get_running_loop().call_later(_POLL_WAIT, changed.set)  # A report may have become late.
        try:
            await changed.wait()
        finally:
            timer.cancel()

    async def _apply_rules(self, action: Callable[[], Awaitable[None]]) -> None:
        applied = self._spawn(self._prepare(action))
        await asyncio.wait([applied], timeout=RANGE_PATIENCE)
        if applied.done():
            applied.result()
        else:
            applied.add_done_callback(self._log_rules_failure)

    def _log_rules_failure(self, applied: asyncio.Task[None]) -> None:
        if not applied.cancelled() and (error := applied.exception()):
            logger.error("The cron rules of the queue %r were not applied: %s", self._source.topic, error)

    def _spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Run work that ends with the worker, and for which a stop does not wait."""
        task = asyncio.create_task(work)
        self._background.add(task)
        task.add_done_callback(self._background.discard)
        return task

    async def _prepare(self, action: Callable[[], Awaitable[None]]) -> None:
        while not self._stopping.done():
            prepared = asyncio.ensure_future(action())
            try:
                await asyncio.wait([prepared, self._stopping], return_when=asyncio.FIRST_COMPLETED)
            finally:
                interrupted = prepared.cancel()
            if interrupted:
                return
            try:
                prepared.result()
                return
            except AlmanacError as error:
                await self._recover("setup", error)

    async def _recover(self, action: str, error: AlmanacError) -> None:
        if stops_worker(error, polled=self._polled):
            raise error
        if not self._stopping.done():
            logger.warning(
                "The worker of %s/%s retries a failed %s: %s", self._source.topic, self._source.group, action, error
            )
            await asyncio.wait([self._stopping], timeout=1)

    async def _poll(self, count: int, wait: int) -> Sequence[api.Delivery]:
        def end_if_stopping(error: AlmanacError) -> None:
            if self._stopping.done():
                raise error

        request = api.ReceiveRequest(
            topic=self._source.topic,
            group=self._source.group,
            max=count,
            wait_ms=wait * 1000,
            member=self._name,
            must_exist=self._polled,
        )
        try:
            response = await self._session.call(
                api.Events.Receive,
                request,
                timeout=_POLL_TIMEOUT,
                wait=wait,
                patient=True,
                nodes=self._updater.nodes,
                on_failure=end_if_stopping,
            )
        except AlmanacError as error:
            await self._recover("poll", error)
            return ()
        self._polled = True
        return response.events

    async def _receive(self, count: int) -> None:
        """Poll once, and start the jobs."""
        poll = self._suspects.open_poll()
        if not poll:
            await asyncio.sleep(_PAUSE_CHECK_INTERVAL)
            return
        snoozes = []
        try:
            wait = 0 if self._suspects.expected or self._pool.has_backlog(self._rank) else _POLL_WAIT
            # The deadlines may begin at once, and run while a slow link delays the response.
            since = time.monotonic()
            deliveries = await self._poll(count, wait)
            for delivery in deliveries:
                job = AsyncJob(self._session, self._keyspace, Lease(self._updater, delivery, since), self._lose)
                if not _suspects.is_suspect(job):
                    slot = self._pool.claim(self._rank)
                    self._start(job, self._source.handler, slot, may_start=None if slot.done() else slot)
                elif self._suspects.admit():
                    self._start_suspect(job)
                else:
                    self._start(job, _suspects.snooze, slot=None, may_start=None)
                    snoozes.append(self._held[job])
            size = sum(delivery.ByteSize() for delivery in deliveries)
            self._pool.end_poll(self._rank, full=len(deliveries) == count or size >= _LARGE_RESPONSE)
        finally:
            asyncio.gather(*snoozes, return_exceptions=True).add_done_callback(lambda _: poll.set_result(None))

    def _start_suspect(self, job: AsyncJob) -> None:
        slot = self._pool.claim(self._rank)
        may_start = asyncio.create_task(self._suspects.wait_for_start(slot))
        self._start(job, self._source.handler, slot, may_start)
        self._held[job].add_done_callback(lambda _: self._suspects.release())

    def _start(self, job: AsyncJob, handler: Handler, slot: Slot | None, may_start: _Gate) -> None:
        job._limits = self._source.limits(job)
        confirmation = asyncio.create_task(job._lease.confirm()) if job._lease.stale else None
        started = asyncio.get_running_loop().create_future()
        self.running[job] = asyncio.create_task(self._handle(job, handler, slot, confirmation, may_start, started))
        self._held[job] = asyncio.create_task(self._supervise(job, slot, confirmation, started))

    async def _handle(
        self,
        job: AsyncJob,
        handler: Handler,
        slot: Slot | None,
        confirmation: asyncio.Task[bool] | None,
        may_start: _Gate,
        started: asyncio.Future[None],
    ) -> bytes | None:
        held = not confirmation or await confirmation
        if held and may_start:
            await asyncio.wait([may_start])
        if not held or not await job._lease.await_turn():
            logger.warning("%r was lost before it could start; the group's ack deadline may be too short", job)
            raise JobLost
        if self._stopping.done() or (slot and not slot.result()):
            raise JobLost
        started.set_result(None)
        current_handler.set(asyncio.current_task())
        if self._source.results:
            job._choose_ack("record")
        job._lost_by_blocking = job._lease.lost_by_blocking
        try:
            value = await handler(job)
            return encode_result(job, value) if self._source.results else None
        except SystemExit as error:  # It would otherwise end the application's event loop.
            raise HandlerFailure(job, error) from None
        finally:
            job._check_blocked()
            job._lost_by_blocking = None
            await job._close()

    def lose_all(self) -> None:
        for job in self.running:
            self._lose(job)

    def _lose(self, job: AsyncJob) -> None:
        if not job._lost and not job._acked:
            job._check_blocked()
            job.lost = True
            if handler := self.running.get(job):
                handler.cancel()

    async def _supervise(
        self, job: AsyncJob, slot: Slot | None, confirmation: asyncio.Task[bool] | None, started: asyncio.Future[None]
    ) -> None:
        """Hold the job while its handler runs, and until the cluster has recorded the result."""
        lease = job._lease
        handler, lose = self.running[job], partial(self._lose, job)
        try:
            if confirmation:
                await asyncio.wait([confirmation])
            if not handler.done():
                lease.keep(lose)
                if not started.done():  # The time limit begins with the handler.
                    either: list[asyncio.Future[Any]] = [started, handler]
                    await asyncio.wait(either, return_when=asyncio.FIRST_COMPLETED)
                await self._wait_for_handler(job, handler)
            del self.running[job]
            if slot:
                self._release(slot, handler)
            update = answer(job, handler)
            self._reporting[job] = time.monotonic()
            if not job._acked:
                await self._report(job, update)
        except asyncio.CancelledError:  # `asyncio.run` is ending, and has also cancelled the handler.
            job.lost |= not handler.done() or handler.cancelled()
            if handler not in self._pool.abandoned:
                await self._wait_for_handler(job, handler)
            if not job._acked:
                await self._updater.send_last(answer(job, handler))
            raise
        finally:
            del self._held[job]
            self._reporting.pop(job, None)
            self._pool.changed.set()
            lease.end()

    async def _report(self, job: AsyncJob, update: Update) -> None:
        try:
            await job._lease.report(update, partial(self._lose, job), lambda: job.lost or self._stopping.done())
        except AlmanacError as error:
            if isinstance(update, api.RecordWrite) and not is_outage(error):
                await self._report(job, answer_error(job, error))
                return
            logger.warning("The result of %r was not recorded, so it may run again: %s", job, error)
            if is_outage(error):
                self._spawn(job._lease.report_overdue(update))

    def _release(self, slot: Slot, handler: asyncio.Task[object]) -> None:
        if handler.done():
            self._pool.release(self._rank, slot)
        else:
            handler.add_done_callback(lambda _: self._pool.release(self._rank, slot))

    async def _wait_for_handler(self, job: AsyncJob, handler: asyncio.Task[bytes | None]) -> None:
        """Wait until the handler has ended, or has been abandoned after its time limit."""
        if not job._timeout_error:  # The end of `asyncio.run` can repeat this call after the limit.
            await asyncio.wait([handler], timeout=job._limits.timeout)
        if handler.done():
            return
        place = in_step(job._attempt.in_flight[0]) if job._attempt and job._attempt.in_flight else ""
        job._timeout_error = f"the job exceeded its time limit of {job._limits.timeout:g} s{place}"
        job.lost = True
        logger.error("%r failed: %s", job, job._timeout_error)
        handler.cancel()
        handler.add_done_callback(self._on_late_end)
        # The job's retry should not overlap with the handler's cleanup.
        await asyncio.wait([handler], timeout=_ABANDON_DELAY)
        if not handler.done():
            logger.error("The handler of %r has ignored its time limit, and is abandoned", job)
            self._pool.abandoned.add(handler)
            self._pool.changed.set()
            asyncio._unregister_task(handler)  # `asyncio.run` would wait for it forever.

    def _on_late_end(self, handler: asyncio.Task[bytes | None]) -> None:
        if not handler.cancelled():
            handler.exception()  # Otherwise asyncio logs that it was never retrieved.
        self._pool.abandoned.discard(handler)
        self._pool.changed.set()

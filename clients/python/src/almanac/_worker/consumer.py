"""Runs the handlers of one group's jobs, and reports the results."""

import asyncio
import logging
import time
from collections.abc import Coroutine, Sequence
from contextvars import ContextVar
from functools import cached_property, partial
from itertools import takewhile
from typing import Any

from almanac import api
from almanac._core.errors import AlmanacError
from almanac._core.verdicts import JobLost, Snooze
from almanac._steps.async_job import AsyncJob, discard_error
from almanac._transport.retry import RANGE_PATIENCE, is_outage
from almanac._transport.rotation import Rotation
from almanac._transport.session import Session
from almanac._worker import executor, suspects
from almanac._worker.answer import HandlerFailure, answer, answer_error, encode_result, warn_of_unread_signals
from almanac._worker.failures import in_step
from almanac._worker.lease import Lease
from almanac._worker.slots import Slots
from almanac._worker.source import Handler, Source
from almanac._worker.updater import Update, Updater

logger = logging.getLogger("almanac")

ABANDON_DELAY = 5  # how long a handler or a step may take to end after its time limit

_Gate = asyncio.Future[Any] | None

current_handler: ContextVar[asyncio.Task[bytes | None] | None] = ContextVar("almanac_handler", default=None)


class Consumer:
    """The part of a worker that serves one group."""

    def __init__(self, session: Session, keyspace: str, source: Source, slots: Slots, nodes: Rotation) -> None:
        self.running: dict[AsyncJob, asyncio.Task[bytes | None]] = {}
        self.held: dict[AsyncJob, asyncio.Task[None]] = {}
        """The jobs that are running, or whose results are being reported."""
        self.unstored_bytes = 0
        """The total size of those results."""
        self._session = session
        self._keyspace = keyspace
        self._source = source
        self._slots = slots
        self._nodes = nodes
        self._stopping = slots.stopping
        self._reporting: dict[AsyncJob, float] = {}  # when each report began, oldest first
        self._background: set[asyncio.Task[None]] = set()
        self._suspects = suspects.of_process()

    @cached_property
    def _updater(self) -> Updater:
        """The first job creates this, so it starts at a node that a poll has reached."""
        return Updater(self._session, self._source.topic, self._source.group, self._nodes)

    @property
    def late_reports(self) -> int:
        """The number of reports that have taken so long that their range may be unavailable."""
        cutoff = time.monotonic() - RANGE_PATIENCE
        return sum(1 for _ in takewhile(lambda since: since <= cutoff, self._reporting.values()))

    def start(self, deliveries: Sequence[api.Delivery], since: float) -> list[asyncio.Task[None]]:
        """Start the jobs of a poll. Return the tasks that snooze the suspects that must wait."""
        snoozes = []
        for delivery in deliveries:
            lease = Lease(self._updater, delivery, since)
            job = AsyncJob(self._session, self._keyspace, lease, self._lose, self._stopping.done)
            if not suspects.is_suspect(job):
                self._start(job, lease, self._source.handler)
            elif self._suspects.admit():
                self._start(job, lease, self._source.handler, asyncio.create_task(self._suspects.wait_for_start()))
                self.held[job].add_done_callback(lambda _: self._suspects.release())
            else:
                self._start(job, lease, suspects.snooze)
                snoozes.append(self.held[job])
        return snoozes

    async def finish(self) -> None:
        """Wait until all jobs have been reported."""
        if self.held:
            await asyncio.wait(self.held.values())
        for task in self._background:
            task.cancel()

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        """Run work that ends with the worker, and for which a stop does not wait."""
        task = asyncio.create_task(work)
        self._background.add(task)
        task.add_done_callback(self._background.discard)

    def _start(self, job: AsyncJob, lease: Lease, handler: Handler, may_start: _Gate = None) -> None:
        job._limits = self._source.limits(job)
        confirmation = asyncio.create_task(lease.confirm()) if lease.stale else None
        started = asyncio.get_running_loop().create_future()
        self.running[job] = asyncio.create_task(self._handle(job, lease, handler, confirmation, may_start, started))
        self.held[job] = asyncio.create_task(self._supervise(job, lease, confirmation, started))
        self._slots.occupy(self.running[job])

    async def _handle(
        self,
        job: AsyncJob,
        lease: Lease,
        handler: Handler,
        confirmation: asyncio.Task[bool] | None,
        may_start: _Gate,
        started: asyncio.Future[None],
    ) -> bytes | None:
        held = not confirmation or await confirmation
        if held and handler is not suspects.snooze:
            await job._check_for_waits()
        if held and may_start:
            await asyncio.wait([may_start])
        if not held or not await lease.await_turn():
            logger.warning("%r was lost before it could start; the group's ack deadline may be too short", job)
            raise JobLost
        if self._stopping.done():
            raise JobLost
        if lease.too_late_to_start:
            raise Snooze(0)  # The node decides whether the job has expired.
        started.set_result(None)
        current_handler.set(asyncio.current_task())
        if self._source.results:
            job._choose_ack("record")
        job._lost_by_blocking = lease.lost_by_blocking
        try:
            value = await handler(job)
            return encode_result(value) if self._source.results else None
        except SystemExit as error:  # It would otherwise end the application's event loop.
            raise HandlerFailure(job, error) from None
        finally:
            job._check_blocked()
            job._lost_by_blocking = None
            try:
                await job._close()
            finally:
                self._slots.keep_for(job._abandoned)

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
        self, job: AsyncJob, lease: Lease, confirmation: asyncio.Task[bool] | None, started: asyncio.Future[None]
    ) -> None:
        """Hold the job while its handler runs, and until the cluster has recorded the result."""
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
            update = answer(job, handler)
            self._reporting[job] = time.monotonic()
            if not job._acked:
                await self._report(job, lease, update)
        except asyncio.CancelledError:  # `asyncio.run` is ending, and has also cancelled the handler.
            job.lost |= not handler.done() or handler.cancelled()
            if handler not in self._slots.abandoned:
                await self._wait_for_handler(job, handler)
            if not job._acked:
                await self._updater.send_last(answer(job, handler))
            raise
        finally:
            del self.held[job]
            self._reporting.pop(job, None)
            self._slots.changed.set()
            lease.end()

    async def _report(self, job: AsyncJob, lease: Lease, update: Update) -> None:
        result_bytes = len(update.value) if isinstance(update, api.RecordWrite) else 0
        self.unstored_bytes += result_bytes
        try:
            outcome = await lease.report(update, partial(self._lose, job), lambda: job.lost or self._stopping.done())
            if isinstance(update, api.RecordWrite) and outcome == api.RECORD_OUTCOME_DONE:
                warn_of_unread_signals(job)
            if _is_restart(update) and outcome == api.RECORD_OUTCOME_DUPLICATE:
                logger.warning("%r is replayed, because another worker has continued its history", job)
                await self._report(job, lease, answer_error(job, Snooze(0)))
        except AlmanacError as error:
            if isinstance(update, api.RecordWrite) and not is_outage(error):
                await self._report(job, lease, answer_error(job, error))
                return
            logger.warning("The result of %r was not recorded, so it may run again: %s", job, error)
            if is_outage(error):
                self._spawn(lease.report_overdue(update))
        finally:
            self.unstored_bytes -= result_bytes

    async def _wait_for_handler(self, job: AsyncJob, handler: asyncio.Task[bytes | None]) -> None:
        """Wait until the handler has ended, or has been abandoned after its time limit."""
        if not job._timeout_error:  # The end of `asyncio.run` can repeat this call after the limit.
            await _wait_for_limit(job, handler)
        if handler.done():
            return
        place = in_step(job._attempt.in_flight[0]) if job._attempt and job._attempt.in_flight else ""
        job._timeout_error = f"the job exceeded its time limit of {job._limits.timeout:g} s{place}"
        job.lost = True
        logger.error("%r failed: %s", job, job._timeout_error)
        job._on_timeout()
        executor.probe()
        handler.cancel()
        handler.add_done_callback(discard_error)
        # The job's retry should not overlap with the handler's cleanup.
        # A workflow first gives that time to a hung step, and must then store its failure.
        await asyncio.wait([handler], timeout=2 * ABANDON_DELAY if job.is_workflow else ABANDON_DELAY)
        if not handler.done():
            logger.error("The handler of %r has ignored its time limit, and is abandoned", job)
            self._slots.abandoned.add(handler)
            self._slots.changed.set()
            asyncio._unregister_task(handler)  # `asyncio.run` would wait for it forever.


def _is_restart(update: Update) -> bool:
    return isinstance(update, api.RecordWrite) and update.action == api.RECORD_ACTION_RESTART


async def _wait_for_limit(job: AsyncJob, handler: asyncio.Task[bytes | None]) -> None:
    """Wait until the handler has ended, or has reached the job's time limit."""
    limit = job._limits.timeout
    await asyncio.wait([handler], timeout=limit)
    while limit is not None and not handler.done():
        remaining = job._limit_start() + limit - time.monotonic()
        if remaining <= 0:
            return
        await asyncio.wait([handler], timeout=remaining)

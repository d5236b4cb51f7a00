"""One attempt's use of its job's record: what it has loaded, and has in flight."""

import asyncio
import hashlib
import logging
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any, NoReturn, TypeVar

from almanac import api
from almanac._core.errors import AlmanacError
from almanac._core.misuse import marking_misuse
from almanac._core.verdicts import JobLost, Snooze, Suspended
from almanac._events import records
from almanac._events.job import Job
from almanac._steps import removed_waits
from almanac._steps.held_job import HeldJob
from almanac._transport.retry import backoff, is_outage

T = TypeVar("T")

logger = logging.getLogger("almanac")

_PROGRESS_INTERVAL = 0.25
_POSTPONEMENT_MS = 60_000
_UNREAD_DELAY = 1


def _is_outage(error: Exception) -> bool:
    return isinstance(error, AlmanacError) and is_outage(error)


class Attempt:
    """It exists only for jobs that read their record, and only the worker's event loop uses it."""

    def __init__(self, job: Job, lease: HeldJob, lose: Callable[[], object]) -> None:
        self.steps: dict[str, api.JobStep] = {}
        self.run = 0
        """The number of a workflow's restarts."""
        self.suspension: api.RecordWrite | api.DeliveryUpdate | None = None
        """Once it is set, it is the worker's answer."""
        self.finish: api.WorkflowFinish | None = None
        """What a workflow's function has read, once it has succeeded."""
        self.unread_signals = 0
        self.refusal: Exception | None = None
        """Why the job must not succeed: a failure has refused a call, or one was not awaited."""
        self.failure: Exception | None = None
        self.in_flight: list[str] = []
        self._job = job
        self._lease = lease
        self._lose = lose
        self._key = ""
        self._loading = asyncio.Lock()
        self._names: set[str] = set()
        self._idle = asyncio.Event()
        self._idle.set()
        self._progress: bytes | None = None  # not yet written
        self._progress_writer: asyncio.Task[None] | None = None
        self._closed = asyncio.get_running_loop().create_future()

    @asynccontextmanager
    async def call(self, name: str) -> AsyncIterator[api.JobStep | None]:
        """Claim a name, and yield what is stored under it. The block counts as in flight."""
        if self._is_halted:
            self._refuse(name)
        self._job.raise_if_lost()
        self.in_flight.append(name)
        self._idle.clear()
        try:
            with marking_misuse():
                self._claim(name)
            async with self._loading:
                if self.suspension:  # A concurrent call has found a wait.
                    raise Suspended
                if not self._key:
                    self._reject_waits(await self.load())
            stored = self.steps.get(name)
            yield stored
            if not stored:
                self._job.failures = 0
        except Exception as error:
            self._fail(name, error)
            raise
        except asyncio.CancelledError as cancellation:
            self._job._failed_steps.append((name, cancellation))  # It may cause a TimeoutError.
            # Like an error, a timeout around a step is not stored.
            self._fail(name, RuntimeError(f"the step {name!r} was cancelled"))
            raise
        finally:
            self.in_flight.remove(name)
            if not self.in_flight:
                self._idle.set()

    def idempotency_key(self, name: str) -> str:
        key = f"{self._key}-{self.run}" if self.run else self._key
        return f"{key}-{hashlib.sha256(name.encode()).hexdigest()[:16]}"

    async def load(self) -> api.JobRecord:
        record = await self.persist(self._lease.load)
        if record.status >= api.JOB_STATUS_SUCCEEDED:
            self.lose()
        self._remember(record)
        return record

    async def preload(self, is_stopping: Callable[[], bool]) -> None:
        """Load the record before the handler starts, which may not use steps at all."""
        try:
            record = await self.persist(self._lease.load, lambda error: _is_outage(error) and not is_stopping())
        except AlmanacError as error:  # The handler has not run, so the job has not failed.
            logger.warning("%r is snoozed, because its record could not be read: %s", self._job, error)
            raise Snooze(_UNREAD_DELAY) from None
        if record.status < api.JOB_STATUS_SUCCEEDED:  # Otherwise the first step loses the job.
            self._reject_waits(record)
            self._remember(record)

    async def write(self, action: int, **fields: Any) -> int:
        write = api.RecordWrite(delivery_id=self._job._delivery.id, action=action, **fields)
        outcome = await self.persist(lambda: self._lease.send(write))
        if outcome == api.RECORD_OUTCOME_LATE:
            self.lose()
        return outcome

    async def store(self, name: str, value: bytes) -> bytes:
        """Write a step, and return the value that has won."""
        if await self.write(api.RECORD_ACTION_STEP, name=name, value=value) == api.RECORD_OUTCOME_DONE:
            return value
        return await self.load_step(name)

    async def load_step(self, name: str) -> bytes:
        """Return the value of a step whose name a write has found taken."""
        await self.load()
        step = self.steps.get(name)
        if not step:  # A reset of the group has cleared the record.
            self.lose()
        return step.value

    async def persist(self, call: Callable[[], Awaitable[T]], retries: Callable[[Exception], bool] = _is_outage) -> T:
        """Repeat an idempotent call through outages, for as long as the worker holds the job."""
        failures = 0
        while True:
            self._job.raise_if_lost()
            try:
                return await call()
            except Exception as error:
                if not retries(error):
                    raise
            await asyncio.sleep(backoff(failures))
            failures += 1

    def lose(self) -> NoReturn:
        self._lose()
        raise JobLost(f"{self._job!r} is lost")

    def set_progress(self, value: bytes) -> None:
        self._progress = value
        if self._progress_writer and self._progress_writer.done():
            self._progress_writer.result()
            self._progress_writer = None
        if not self._progress_writer:
            self._progress_writer = asyncio.create_task(self._write_progress())

    async def close(self) -> None:
        """Wait until the steps in flight and the last progress are stored."""
        self._closed.set_result(None)
        if self.refusal is None and self.in_flight:
            self.refusal = RuntimeError("the handler has returned while a step was in flight; await every step")
        if self._job.lost:
            return
        await self._idle.wait()
        if self._progress_writer:
            await self._progress_writer

    @property
    def _is_halted(self) -> bool:
        return self.failure is not None or self.suspension is not None or self._closed.done()

    def _remember(self, record: api.JobRecord) -> None:
        self._key = record.key
        self.steps.update((step.name, step) for step in record.steps)

    def _reject_waits(self, record: api.JobRecord) -> None:
        """Postpone a task that would skip its stored wait, whatever its handler then does."""
        if not any(map(removed_waits.is_wait, record.steps)):
            return
        logger.error(
            "%r is snoozed for a minute, because it uses a wait of tasks (sleep, wait_for or run_all), "
            "which a worker of 0.5.0 must finish",
            self._job,
        )
        self.suspension = api.DeliveryUpdate(
            id=self._job._delivery.id, action=api.DELIVERY_ACTION_SNOOZE, duration_ms=_POSTPONEMENT_MS
        )
        raise Suspended

    def _claim(self, name: str) -> None:
        records.check_name(name)
        if self._job._current_step_key():
            raise RuntimeError("a step's function must not use steps, because later attempts skip it")
        if name in self._names:
            raise ValueError(f"the name {name!r} is used twice in one attempt; in a loop, add the index to it")
        self._names.add(name)

    def _fail(self, name: str, error: Exception) -> None:
        self._job._failed_steps.append((name, error))
        if not self._is_halted:
            self.failure = error

    def _refuse(self, name: str) -> NoReturn:
        if self.suspension:
            raise Suspended
        self._job.raise_if_lost()
        report_skip(self._job, name, self)
        if self.failure is None:
            raise asyncio.CancelledError  # The handler has ended without waiting for this call.
        self.refusal = self.failure
        raise self.failure

    async def _write_progress(self) -> None:
        while self._progress is not None:
            value = self._progress
            self._progress = None
            try:
                await self.write(api.RECORD_ACTION_PROGRESS, value=value)
            except JobLost:
                return
            await asyncio.wait([self._closed], timeout=_PROGRESS_INTERVAL)


def report_skip(job: Job, name: str, attempt: Attempt | None) -> None:
    """Log a refused call, because nothing may await the branch that receives its error."""
    if attempt and attempt.failure is not None:
        cause = "had a failed step"
        remedy = "to continue after an error, catch it inside the step's function, and return it as a value"
    else:
        cause = "had left its handler"
        remedy = "await every step"
    logger.warning("%r has not run, because %r %s; %s", name, job, cause, remedy)

"""One attempt's use of its job's record: what it has loaded, has in flight, and waits for."""

import asyncio
import hashlib
import logging
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any, NoReturn, TypeVar

from almanac import api
from almanac._core.errors import AlmanacError
from almanac._core.misuse import marking_misuse
from almanac._core.verdicts import JobLost, Suspended
from almanac._events import records
from almanac._events.job import Job
from almanac._steps.held_job import HeldJob
from almanac._transport.retry import backoff, is_outage
from almanac._transport.session import Session

T = TypeVar("T")

logger = logging.getLogger("almanac")

_KINDS = {
    api.STEP_STATE_DONE: "step",
    api.STEP_STATE_SLEEPING: "sleep",
    api.STEP_STATE_SLEPT: "sleep",
    api.STEP_STATE_WAITING: "wait",
    api.STEP_STATE_SIGNALLED: "wait",
    api.STEP_STATE_TIMED_OUT: "wait",
}
_PROGRESS_INTERVAL = 0.25
_CHECK_INTERVAL = 1
_SKIP_RETRY_MS = 60_000
# A step's value needs two turns of the event loop for each `gather` or task on its way to the code
# that makes the next call.
_IDLE_TURNS = 16

WAITING = object()
"""What the check of a wait returns until the wait is over."""


def _is_outage(error: Exception) -> bool:
    return isinstance(error, AlmanacError) and is_outage(error)


class Attempt:
    """It exists only for jobs that use their record, and only the worker's event loop uses it."""

    def __init__(
        self, session: Session, job: Job, lease: HeldJob, lose: Callable[[], object], suspend_delay: float
    ) -> None:
        self.steps: dict[str, api.JobStep] = {}
        self.signals: dict[str, bytes] = {}
        self.loaded_ms = 0
        self.run = 0
        """The number of a workflow's restarts."""
        self.suspension: api.RecordWrite | None = None
        """Once it is set, it is the worker's answer."""
        self.refusal: Exception | None = None
        """Why the job must not succeed: a failure has refused a call, or one was not awaited."""
        self.failure: Exception | None = None
        self.in_flight: list[str] = []
        self._halted = asyncio.get_running_loop().create_future()
        self._session = session
        self._job = job
        self._lease = lease
        self._lose = lose
        self._suspend_delay = suspend_delay
        self._key = ""
        self._loading = asyncio.Lock()
        self._names: set[str] = set()
        self._idle = asyncio.Event()
        self._idle.set()
        self._waiting: dict[str, int | None] = {}  # with the duration, unless the server knows it
        self._progress: bytes | None = None  # not yet written
        self._progress_writer: asyncio.Task[None] | None = None
        self._closed = asyncio.get_running_loop().create_future()

    @asynccontextmanager
    async def call(self, name: str, kind: str) -> AsyncIterator[api.JobStep | None]:
        """Claim a name, and yield what is stored under it. The block counts as in flight."""
        if self._halted.done():
            self._note_skip(name)
            self._refuse()
        self._job.raise_if_lost()
        self.in_flight.append(name)
        self._idle.clear()
        try:
            with marking_misuse():
                self._claim(name)
            async with self._loading:
                if not self._key:
                    await self.load()
            stored = self.stored(name, kind)
            yield stored
            if not stored:
                self._job.failures = 0
        except Exception as error:
            self._fail(name, error)
            raise
        except asyncio.CancelledError as cancellation:
            self._job._failed_steps.append((name, cancellation))  # It may cause a TimeoutError.
            if kind == "step":  # Like an error, a timeout around a step is not stored.
                self._fail(name, RuntimeError(f"the step {name!r} was cancelled"))
            raise
        finally:
            self.in_flight.remove(name)
            if not self.in_flight:
                self._idle.set()

    def stored(self, name: str, kind: str) -> api.JobStep | None:
        step = self.steps.get(name)
        if step and _KINDS[step.state] != kind:
            raise ValueError(f"the job has stored {name!r} as a {_KINDS[step.state]}; give this {kind} another name")
        return step

    def idempotency_key(self, name: str) -> str:
        key = f"{self._key}-{self.run}" if self.run else self._key
        return f"{key}-{hashlib.sha256(name.encode()).hexdigest()[:16]}"

    async def load(self) -> api.JobRecord:
        record = await self.persist(self._lease.load)
        if record.status >= api.JOB_STATUS_SUCCEEDED:
            self.lose()
        self._key = record.key
        self.loaded_ms = record.now_ms
        self.steps.update((step.name, step) for step in record.steps)
        self.signals.update((signal.name, signal.value) for signal in record.signals)
        return record

    async def write(self, action: int, **fields: Any) -> int:
        write = api.RecordWrite(delivery_id=self._job._delivery.id, action=action, **fields)
        outcome = await self.persist(lambda: self._lease.send(write))
        if outcome == api.RECORD_OUTCOME_LATE:
            self.lose()
        return outcome

    async def store(self, name: str, value: bytes) -> bytes:
        """Write a step, and return the value that has won."""
        if await self.write(api.RECORD_ACTION_STEP, name=name, value=value) == api.RECORD_OUTCOME_DONE:
            self._job.failures = 0  # The outcomes of children are new steps within a stored call.
            return value
        await self.load()
        step = self.stored(name, "step")
        if not step:  # A reset of the group has cleared the record.
            self.lose()
        return step.value

    async def persist(self, call: Callable[[], Awaitable[T]], retries: Callable[[Exception], bool] = _is_outage) -> T:
        """Repeat an idempotent call through outages, for as long as the worker holds the job."""
        failures = 0
        while True:
            self._job.raise_if_lost()
            try:
                await self._session.require_records()
                return await call()
            except Exception as error:
                if not retries(error):
                    raise
            await asyncio.sleep(backoff(failures))
            failures += 1

    def lose(self) -> NoReturn:
        self._lose()
        raise JobLost(f"{self._job!r} is lost")

    async def block(self, name: str, check: Callable[[], Awaitable[object]], duration_ms: int | None = None) -> Any:
        """Return the value of a wait that ends while calls are in flight, or suspend the job."""
        if self._halted.done():
            self._refuse()
        self._waiting[name] = duration_ms
        suspending = asyncio.create_task(self._suspend_when_idle())
        # A check does not count as in flight, or several waits could keep each other awake.
        checking = asyncio.create_task(self._check_until_over(name, check))
        try:
            await asyncio.wait([checking, self._halted], return_when=asyncio.FIRST_COMPLETED)
        finally:
            del self._waiting[name]
            suspending.cancel()
            checking.cancel()
        if self._halted.done():
            self._refuse()
        return checking.result()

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
        self._halt()
        if self.refusal is None and (self.in_flight or self._waiting):
            self.refusal = RuntimeError(
                "the handler has returned while a step, sleep or wait was in flight; await every step"
            )
        if self._job.lost:
            return
        await self._idle.wait()
        if self._progress_writer:
            await self._progress_writer

    def _claim(self, name: str) -> None:
        records.check_name(name)
        if self._job._current_step_key():
            raise RuntimeError("a step's function must not use steps, sleeps or waits, because later attempts skip it")
        if name in self._names:
            raise ValueError(f"the name {name!r} is used twice in one attempt; in a loop, add the index to it")
        self._names.add(name)

    def _fail(self, name: str, error: Exception) -> None:
        self._job._failed_steps.append((name, error))
        self._halt(error)

    def _halt(self, failure: Exception | None = None) -> None:
        """Refuse further calls, after a failure, a suspension or the handler's end."""
        if self._halted.done():
            return
        self._halted.set_result(None)
        self.failure = failure
        if self._waiting:
            self.refusal = failure

    def _refuse(self) -> NoReturn:
        if self.suspension:
            raise Suspended
        self._job.raise_if_lost()
        if self.failure is None:
            raise asyncio.CancelledError  # The handler has ended without waiting for this call.
        self.refusal = self.failure
        raise self.failure

    def _note_skip(self, name: str) -> None:
        if self._job.lost or (self.suspension and name in self.steps):
            return
        if self.suspension:
            # The job may be waiting for the call's effect, so it must run again by itself.
            self.suspension.duration_ms = min(self.suspension.duration_ms or _SKIP_RETRY_MS, _SKIP_RETRY_MS)
        report_skip(self._job, name, self)

    async def _check_until_over(self, name: str, check: Callable[[], Awaitable[object]]) -> object:
        value = WAITING
        try:
            while value is WAITING:
                await asyncio.sleep(_CHECK_INTERVAL)
                value = await check()
        except Exception as error:
            self._fail(name, error)
        return value

    async def _suspend_when_idle(self) -> None:
        await self._wait_until_idle()
        if self._halted.done():
            return
        logging.getLogger("asyncio").addFilter(_omit_suspensions)
        self.suspension = api.RecordWrite(
            delivery_id=self._job._delivery.id,
            action=api.RECORD_ACTION_SUSPEND,
            awaited=[name for name, duration in self._waiting.items() if duration is None],
            duration_ms=min(filter(None, self._waiting.values()), default=None),
        )
        self._halt()

    async def _wait_until_idle(self) -> None:
        before = None
        while self.in_flight or before != (len(self._names), len(self._waiting)):
            await self._idle.wait()
            before = len(self._names), len(self._waiting)
            await asyncio.sleep(self._suspend_delay)
            for _ in range(_IDLE_TURNS):
                await asyncio.sleep(0)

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
    elif attempt and attempt.suspension:
        cause = "was already suspended"
        remedy = (
            "in an `except` or `finally` block around a sleep or wait, skip the step if the error is Suspended; "
            "in a concurrent branch, move the slow work that precedes it into a step"
        )
    else:
        cause = "had left its handler"
        remedy = "await every step"
    logger.warning("%r has not run, because %r %s; %s", name, job, cause, remedy)


def _omit_suspensions(record: logging.LogRecord) -> bool:
    """Drop asyncio's report of a task that a suspension has ended before the handler awaited it."""
    return not (record.exc_info and isinstance(record.exc_info[1], Suspended))

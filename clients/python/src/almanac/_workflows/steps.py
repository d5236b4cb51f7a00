"""Runs a workflow's steps, and decides whether a failure is an outcome or is retried."""

import asyncio
import logging
from collections.abc import Iterable, Iterator
from contextlib import contextmanager

from almanac._core.errors import AlmanacError
from almanac._core.verdicts import (
    JobLost,
    Snooze,
    is_give_up,
    is_interruption,
    is_retry,
    is_snooze,
    without_retry,
)
from almanac._events import records
from almanac._transactions.transaction import AsyncTransaction
from almanac._worker.answer import unwrap
from almanac._worker.failures import cut, in_step, place_of
from almanac._workflows.calls import Runner, StepCall
from almanac._workflows.history import MAX_MESSAGE_BYTES, Entry, Error, Outcome
from almanac._workflows.record import Record
from almanac._workflows.replay import Replay
from almanac._workflows.time_limits import TimeLimits

logger = logging.getLogger("almanac")


class StepFailure(Exception):
    """Carries and describes a step's error. That runs application code on the calling thread."""

    def __init__(self, error: BaseException) -> None:
        error = unwrap(error)
        cause = without_retry(error)
        self.description = Error(type=type(cause).__name__, message=cut(str(cause), MAX_MESSAGE_BYTES))
        self.error = error if is_snooze(error) else as_failure(error)


def as_failure(error: BaseException) -> Exception:
    """Wrap an exception that the worker or the event loop would not take for a failure."""
    if isinstance(error, Exception) and not is_interruption(error):
        return error
    failure = RuntimeError(f"the function has raised {type(error).__name__}")
    failure.__cause__ = error
    return failure


class Steps:
    """The steps of one attempt, each of which starts at most once."""

    def __init__(self, record: Record, replay: Replay, limits: TimeLimits) -> None:
        self.running: set[asyncio.Task[None]] = set()
        self.finished: list[Outcome] = []
        """The outcomes that are not stored yet."""
        self._record = record
        self._replay = replay
        self._limits = limits
        self._job = record.job
        self._started: set[str] = set()
        self._errors: dict[str, Exception] = {}  # of the steps that a later attempt runs again

    @property
    def have_run(self) -> bool:
        return bool(self._started)

    def unstarted(self) -> Iterable[StepCall]:
        """Return the open steps that may still start, apart from the snoozed ones."""
        calls = [call for call in self._replay.open.values() if isinstance(call, StepCall)]
        return [call for call in calls if call.id not in self._started and not self._pause_ms(call.id)]

    def start(self, call: StepCall, run: Runner) -> None:
        self._record.check_room()
        self._started.add(call.id)
        task = asyncio.create_task(self._run(call, run))
        self.running.add(task)
        task.add_done_callback(self._on_end)

    async def commit(self, call: StepCall, run: Runner) -> None:
        """Run a transaction, which stores its own success."""
        self._started.add(call.id)

        async def body(tx: AsyncTransaction) -> Entry:
            value = await self._invoke(call, run, tx)
            return Entry(outcomes=[self._outcome(call, start) | value])

        with self._in_flight(call) as start:
            try:
                await self._record.commit(body)
            except AlmanacError as error:  # For example, the cluster has refused one of its items.
                raise StepFailure(error) from None
            except JobLost as error:  # After the job's time limit, this hides the function's failure.
                if not self._limits.exceeded(call):
                    raise
                raise StepFailure(error) from None

    async def store_finished(self) -> None:
        count = await self._record.store_outcomes(self.finished)
        del self.finished[:count]

    def interrupt(self) -> None:
        for task in self.running:
            task.cancel()

    async def wait_for_all(self) -> None:
        if self.running:
            await asyncio.wait(self.running)

    def reason_to_retry(self) -> Exception | None:
        """Return the failure of an open step with the longest delay, or else the longest snooze."""
        errors = [error for call, error in self._errors.items() if call in self._replay.open]
        errors += [Snooze(pause_ms / 1000) for pause_ms in map(self._pause_ms, self._replay.open) if pause_ms]
        backoff_ms = self._job._limits.delay_ms(self._job.failures + 1)

        def rank(error: Exception) -> tuple[bool, int]:
            if is_snooze(error):
                return False, error.delay_ms
            return True, error.delay_ms if is_retry(error) else backoff_ms

        return max(errors, key=rank, default=None)

    async def store_snoozes(self) -> None:
        """Keep a timer, or the retry of another step, from ending the snoozes of this attempt."""
        ends = {
            call: self._record.now_ms + error.delay_ms
            for call, error in self._errors.items()
            if call in self._replay.open and is_snooze(error) and error.delay_ms
        }
        if ends:
            await self._record.append(self._record.new_entry() | Entry(notBefore=ends))

    def log_failures(self) -> None:
        """Log the failures that are neither outcomes nor the verdict, which the worker logs."""
        for error in self._errors.values():
            if error is not self._replay.verdict and not is_snooze(error):
                logger.error("%r failed%s", self._job, place_of(self._job, error), exc_info=error)
        self._errors.clear()

    def _pause_ms(self, call: str) -> int:
        """Return what remains of a step's stored snooze."""
        return max(self._record.not_before.get(call, 0) - self._record.read_ms, 0)

    async def _run(self, call: StepCall, run: Runner) -> None:
        with self._in_flight(call) as start:
            value = await self._invoke(call, run, None)
            self.finished.append(self._outcome(call, start) | value)

    async def _invoke(self, call: StepCall, run: Runner, argument: object) -> Outcome:
        if exceeded := self._limits.exceeded(call):  # A transaction must not repeat such a function.
            raise StepFailure(TimeoutError(exceeded))
        try:
            value: Outcome = await self._limits.apply(call, run(call, argument))
        except TimeoutError as error:  # The function's own errors are already wrapped.
            raise StepFailure(error) from None
        return value

    def _on_end(self, task: asyncio.Task[None]) -> None:
        self.running.remove(task)
        if not task.cancelled() and (error := task.exception()):  # For example, no thread could start.
            self._replay.decide(error)

    @contextmanager
    def _in_flight(self, call: StepCall) -> Iterator[int]:
        """Yield the time of the step's start, and handle its failure."""
        start = self._record.now_ms
        self._record.io.in_flight.append(call.name)
        try:
            yield start
        except StepFailure as failure:
            self._fail(call, start, failure)
        finally:
            self._record.io.in_flight.remove(call.name)

    def _fail(self, call: StepCall, start: int, failure: StepFailure) -> None:
        if self._job._timeout_error:  # It counts, or a step that hangs could never be compensated.
            failure = StepFailure(TimeoutError(self._job._timeout_error))
        elif self._job.lost or self._replay.verdict is not None:
            return
        elif exceeded := self._limits.exceeded(call):
            failure = StepFailure(TimeoutError(exceeded))
        error = failure.error
        self._job._failed_steps.append((call.name, error))
        if records.is_over_limit(error):
            self._replay.decide(error)
        elif is_snooze(error):
            self._errors[call.id] = error
        elif is_give_up(error) or self._attempt_number(call) >= call.attempts:
            logger.error("%r failed%s, which is not retried", self._job, in_step(call.name), exc_info=error)
            self.finished.append(self._outcome(call, start) | Outcome(error=failure.description))
        else:
            self._record.failures.setdefault(call.id, 0)
            self._errors[call.id] = error

    def _attempt_number(self, call: StepCall) -> int:
        return self._record.failures.get(call.id, 0) + 1

    def _outcome(self, call: StepCall, start: int) -> Outcome:
        outcome = Outcome(call=call.id, start=start, end=max(start, self._record.now_ms))
        if self._attempt_number(call) > 1:
            outcome["attempts"] = self._attempt_number(call)
        return outcome

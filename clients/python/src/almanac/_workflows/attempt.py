"""Advances a workflow whose replay has no more outcomes, and ends its attempt."""

import asyncio
import dataclasses
import logging
import math
from collections.abc import Iterator
from contextlib import contextmanager
from typing import NoReturn

from almanac import api
from almanac._core.verdicts import GiveUp, JobLost, Snooze, Suspended, is_snooze
from almanac._steps.async_job import AsyncJob
from almanac._worker.answer import leaves, unwrap
from almanac._workflows import remedies, waits
from almanac._workflows.calls import Call, Cancelled, ChildrenCall, Runner, StepCall, StepError, WorkflowCodec
from almanac._workflows.children import Children
from almanac._workflows.history import Outcome
from almanac._workflows.record import Record
from almanac._workflows.replay import Replay
from almanac._workflows.steps import Steps, as_failure
from almanac._workflows.time_limits import TimeLimits
from almanac._workflows.waits import Finished

logger = logging.getLogger("almanac")

_READ_INTERVAL_MS = 1000
_MIN_READ_INTERVAL_MS = 10
_MAX_CANCEL_CHECK_MS = 5000
_STUCK = "the workflow awaits something that is not a call of its flow; move that into a step"
_STUCK_AFTER_CANCEL = (
    "the workflow was cancelled, but still awaits something that is not a call of its flow; "
    "only the tasks that wait for a call get Cancelled, so await those tasks or run them in a TaskGroup"
)


class Attempt:
    """Its coroutines run on the worker's event loop, and only while the function waits.

    They do not raise what ends the attempt, but make it the replay's verdict.
    """

    def __init__(self, job: AsyncJob, codec: WorkflowCodec, on_threads: bool) -> None:
        self.job = job
        self.codec = codec
        self.loop = asyncio.get_running_loop()
        self.replay = Replay()
        self.record = Record(job, self.replay)
        self.limits = TimeLimits(self.record, self.replay, on_threads=on_threads)
        self.steps = Steps(self.record, self.replay, self.limits)
        self._children = Children(self.record, self.replay)
        self._open_after_replay: set[str] | None = None
        self._waits_go_first = False

    @classmethod
    async def load(cls, job: AsyncJob, codec: WorkflowCodec, *, on_threads: bool) -> "Attempt":
        attempt = cls(job, codec, on_threads)
        with attempt._deciding():
            await attempt.record.load()
        attempt._waits_go_first = attempt.record.length > 0
        return attempt

    async def advance(self, run: Runner, concurrency: float = math.inf) -> None:
        """Take one action, which may give the replay new outcomes."""
        if self._open_after_replay is None:
            self._open_after_replay = set(self.replay.open)
        with self._deciding():
            if self.record.now_ms >= self._next_read_ms():
                await self.record.refresh()
            await self._act(run, concurrency)

    async def finish(self, error: BaseException | None) -> None:
        """Store the function's end. Without a verdict, the job then succeeds."""
        with self._deciding():
            await self.steps.wait_for_all()
            self.limits.close()
            self.steps.log_failures()
            if self.job._timeout_error and self.steps.have_run:
                await self._store_interrupted_steps()
            if self.replay.verdict is not None:
                return
            self.job.raise_if_lost()
            open_calls = list(self.replay.open.values())
            if self.replay.cancelled and open_calls:
                self.replay.abandon_branch(open_calls[0])
            forget = self.replay.end(error)
            self.steps.finished = [outcome for outcome in self.steps.finished if "error" not in outcome]
            while self.steps.finished:
                await self.steps.store_finished()
            if error is None:
                error = self._find_forgotten(open_calls)
            if error is not None:
                await self._fail(error, forget)
            await self._check_skipped_cleanup(forget)
            if self.replay.next_run:
                self.record.start_next_run(self.replay.next_run)
            self.record.note_success()

    async def finish_without_function(self, call: StepCall) -> None:
        """End the attempt, because a step holds the function's thread. Another thread replays."""
        self.replay.decide(Snooze(0))
        await self.finish(None)
        if self.limits.is_stuck(call):
            assert self.replay.verdict is not None
            self.job._on_stuck(self.replay.verdict)
            # If the step ever returns, its thread must not report the failure again.
            self.replay.verdict = JobLost(self.limits.exceeded(call))

    def raise_verdict(self) -> None:
        verdict = self.replay.verdict
        # A middleware that catches the verdict must not finish the job.
        self.record.io.refusal = verdict if isinstance(verdict, Exception) else None
        if verdict is not None:
            self.job._error_note = remedies.full_history() if self.record.has_filled(verdict) else self.replay.remedy
            raise verdict

    @contextmanager
    def _deciding(self) -> Iterator[None]:
        try:
            yield
        except (Exception, Suspended) as error:
            self.replay.decide(error)

    async def _act(self, run: Runner, concurrency: float) -> None:
        self.job.raise_if_lost()
        if not self.replay.open:
            raise GiveUp(_STUCK_AFTER_CANCEL if self.replay.cancelled else _STUCK)
        # From the first entry on, a cancel lets the workflow clean up. Generated arguments must be
        # stored before a step can use them.
        if not self.record.length or self.record.new_arguments:
            await self.record.store_calls()
            return
        # A retried step must not overtake a deadline or a signal that came during its backoff.
        if self._waits_go_first and not self._cancel_is_pending() and await self._store_first_wait():
            return
        self._waits_go_first = False
        next_commit = self._next_commit()
        if next_commit or self._startable_steps(concurrency):
            await self.record.check_cancel()
            self.job.raise_if_lost()
        if self._may_start():
            for call in self._startable_steps(concurrency):
                self.steps.start(call, run)
        if self.steps.finished:
            await self.steps.store_finished()
            await self.record.check_cancel()  # A cancel that came during these steps prevents the next call.
            return
        if next_commit and self._may_start():
            await self._commit(next_commit, run)
            return
        if self._must_cancel():
            await self._cancel()
        elif self._cancel_is_pending() or not await self._store_first_wait():
            await self._wait_or_leave()

    def _may_start(self) -> bool:
        return not self._must_cancel() and not self.job._is_stopping()

    def _must_cancel(self) -> bool:
        return self._cancel_is_pending() and not self._must_repeat_steps()

    def _must_repeat_steps(self) -> bool:
        """A worker may have died in a step, whose effect the function must see in order to undo it.

        A transaction without an outcome has had no effect.
        """
        if not self.job.unanswered or not self._open_after_replay:
            return False
        return any(call.id in self._open_after_replay and not call.is_transaction for call in self.steps.unstarted())

    def _cancel_is_pending(self) -> bool:
        if not self.record.cancelling or self.replay.cancelled:
            return False
        return all(call.cancellable for call in self.replay.open.values())

    def _startable_steps(self, concurrency: float) -> list[StepCall]:
        # A finished step keeps its place until it is stored, which checks for a cancel.
        free = concurrency - len(self.steps.running) - len(self.steps.finished)
        steps = (call for call in self.steps.unstarted() if not call.is_transaction)
        return [call for i, call in enumerate(steps) if i < free]

    def _next_commit(self) -> StepCall | ChildrenCall | None:
        """Return the first unstarted call that commits its own entry."""
        unstarted = {*self.steps.unstarted(), *self._children.open_calls(published=False)}
        for call in self.replay.open.values():
            if call not in unstarted:
                continue
            if isinstance(call, ChildrenCall) or (isinstance(call, StepCall) and call.is_transaction):
                return call
        return None

    async def _commit(self, call: StepCall | ChildrenCall, run: Runner) -> None:
        if isinstance(call, ChildrenCall):
            await self._children.publish(call)
        # Finished waits go first, or a loop of transactions would starve them.
        elif self._cancel_is_pending() or not await self._store_first_wait():
            await self.steps.commit(call, run)
            await self.record.check_cancel()

    async def _cancel(self) -> None:
        if self.steps.running:
            await asyncio.wait(self.steps.running, return_when=asyncio.FIRST_COMPLETED)
            return
        calls = self._children.open_calls(published=True)
        for call in calls:
            await self._children.cancel(call)
        if checks := [call.next_check for call in calls if not self._children.finished(call)]:
            await self.record.suspend(min(*checks, self.record.now_ms + _MAX_CANCEL_CHECK_MS), self._children.awaited())
        await self.record.store_outcomes([Outcome(cancel=True, end=self.record.now_ms)])

    async def _store_first_wait(self) -> bool:
        await self._check_children()
        first = self._first_wait()
        if not first:
            return False
        if first.outcome["call"] in self.replay.published:
            await self._children.collect(first.outcome)
        else:
            await self.record.store_outcomes([first.outcome])
        return True

    async def _check_children(self) -> None:
        calls = self._children.open_calls(published=True)
        for call in calls:
            if call.next_check <= self.record.now_ms:
                await self._children.check(call)
                await self._children.copy_old_results(call)
        first = self._first_wait() if calls else None
        for call in calls:
            if first and call.last_check < first.time:  # Its children may have ended before that wait.
                await self._children.check(call)

    def _first_wait(self) -> Finished | None:
        finished = []
        for call in self.replay.open.values():
            if not isinstance(call, ChildrenCall):
                finished.append(waits.check(call, self.record, self.replay.taken_signals))
            elif call.id in self.replay.published:
                finished.append(self._children.finished(call))
        return min(filter(None, finished), default=None)

    async def _wait_or_leave(self) -> None:
        if self.steps.finished or self.replay.verdict is not None:  # A step has ended meanwhile.
            return
        if not self.steps.running:
            await self._leave()
            return
        timeout_ms = min([self._next_read_ms(), *self._wake_times()]) - self.record.now_ms
        timeout = max(timeout_ms, _MIN_READ_INTERVAL_MS) / 1000
        await asyncio.wait(self.steps.running, timeout=timeout, return_when=asyncio.FIRST_COMPLETED)

    async def _leave(self) -> None:
        """End the attempt, unless a new cancel would then have to wait for a backoff."""
        reason = self.steps.reason_to_retry()
        if reason is not None:
            await self.record.store_calls()
            await self.record.refresh()
            if self._must_cancel():
                return
            await self._postpone(reason)
        if self.job._is_stopping():
            await self.record.store_calls()
            self.replay.halt(Snooze(0))
        await self.record.suspend(min(self._wake_times(), default=0), self._children.awaited())

    async def _postpone(self, reason: Exception) -> NoReturn:
        """A snooze ends at the first timer. A backoff does not, or timers would use up attempts."""
        first_timer = min((call.until for call in self.replay.open.values() if call.until), default=math.inf)
        until_timer_ms = max(first_timer - self.record.now_ms, 0)
        if is_snooze(reason) and reason.delay_ms <= until_timer_ms:
            self.replay.halt(reason)  # Nothing wakes the job early, and an entry per poll would fill the history.
        await self.steps.store_snoozes()
        self.replay.halt(Snooze(until_timer_ms / 1000) if is_snooze(reason) else reason)

    def _wake_times(self) -> list[int]:
        timers = [call.until for call in self.replay.open.values() if call.until]
        return timers + [call.next_check for call in self._children.open_calls(published=True)]

    def _next_read_ms(self) -> int:
        """Only a read can end a timer, so one is also due at the end of each."""
        last = self.record.read_end_ms
        timers = [call.until for call in self.replay.open.values() if call.until > self.record.read_ms]
        return max(min([last + _READ_INTERVAL_MS, *timers]), last + _MIN_READ_INTERVAL_MS)

    async def _store_interrupted_steps(self) -> None:
        while self.steps.finished:
            await self.steps.store_finished()
            # The function must see these outcomes, even if the workflow has only one attempt.
            self.job._continues_after_timeout = True
        await self.record.store_calls()

    def _find_forgotten(self, open_calls: list[Call]) -> GiveUp | None:
        """Return an error if the function has returned without work that it has asked for."""
        for call in open_calls:
            if not (call.interest and call.interest.forgotten):
                continue
            lacks_value = isinstance(call, StepCall) and not self.replay.has_succeeded(call)
            lacks_children = isinstance(call, ChildrenCall) and call.id not in self.replay.published
            if lacks_value or lacks_children:
                return GiveUp(f'the workflow has returned without waiting for "{call.id}"; await or cancel its task')
        return None

    async def _fail(self, error: BaseException, forget: list[str]) -> NoReturn:
        if self.replay.cancelled and self._passes_on_cancel(error):
            cancels = [isinstance(leaf, Cancelled) for leaf in leaves(error)]
            if any(cancels) and not all(cancels):
                logger.error("%r is cancelled, but its cleanup has failed", self.job, exc_info=error)
            failed_cleanups = [failure for failure in _step_errors(error) if failure._is_cleanup]
            if not failed_cleanups:
                await self._end_after_cancel(forget)
            error = failed_cleanups[0]
        await self._die(as_failure(unwrap(error)), self._remedy_for(error), forget)

    async def _end_after_cancel(self, forget: list[str]) -> NoReturn:
        """The job ends as cancelled only if the cancel cannot have skipped a cleanup."""
        await self._check_skipped_cleanup(forget)
        if branch := self.replay.abandoned_branch:
            problem = f'the cancel has skipped the rest of the branch at "{branch}"'
            await self._die(RuntimeError(problem), remedies.abandoned_branch(), forget)
        self.record.answer(api.RecordWrite(action=api.RECORD_ACTION_CANCEL))

    async def _check_skipped_cleanup(self, forget: list[str]) -> None:
        if call := self.replay.skipped_cleanup:
            problem = f'the cancel has skipped "{call}", which may be the cleanup after a failed step'
            await self._die(RuntimeError(problem), remedies.skipped_step(), forget)

    async def _die(self, error: Exception, remedy: str, forget: list[str]) -> NoReturn:
        await self.record.forget(forget)
        # A replay would only fail again. Unlike GiveUp, this keeps the error intact for middleware.
        self.job._limits = dataclasses.replace(self.job._limits, attempts=1)
        self.replay.halt(error, remedy)

    def _passes_on_cancel(self, error: BaseException) -> bool:
        """Another error that is raised from the cancel may report a failed cleanup."""
        held = leaves(error) if self.replay.cleanup_failed else _held_errors(error)
        return any(isinstance(each, Cancelled) for each in held)

    def _remedy_for(self, error: BaseException) -> str:
        """Name the stored failure, if any, that a retry would show to the function again."""
        permanent = self.replay.permanent_failures
        raised = {failure.step for failure in _step_errors(error)}
        if isinstance(error.__context__, StepError) and error.__context__._is_cleanup:
            raised.add(error.__context__.step)
        for call in permanent:
            if call.partition(" ")[2] in raised:
                return remedies.permanent_failure(call)
        for call, results in reversed(self.replay.collected.items()):
            if not raised and any(result["status"] == "dead" for result in results.values()):
                return remedies.dead_child(call)
        return ""  # The function has handled the other failures, so a rewind could repeat work.


def _step_errors(error: BaseException) -> list[StepError]:
    return [held for held in _held_errors(error) if isinstance(held, StepError)]


def _held_errors(error: BaseException) -> list[BaseException]:
    """Search groups and `raise ... from`, but not contexts, which the function has handled."""
    held = leaves(error)
    for each in held:
        held += [cause for cause in leaves(each.__cause__) if cause not in held]
    return held

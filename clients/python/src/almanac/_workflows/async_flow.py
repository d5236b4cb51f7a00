"""The flow of the asyncio client. The function runs on a private loop, but its steps do not."""

import asyncio
import contextvars
import inspect
import logging
from collections.abc import Awaitable, Callable, Iterable
from datetime import datetime
from functools import partial
from typing import TYPE_CHECKING, Any, ParamSpec, TypeVar, overload

from almanac._core.callbacks import call_async, check_handler
from almanac._core.coroutines import Coroutines, find_unawaited, tracked
from almanac._core.effects import guarding_effects
from almanac._core.values import Duration
from almanac._core.verdicts import GiveUp, Suspended
from almanac._events.records import JobError
from almanac._steps.async_job import AsyncJob
from almanac._transactions.transaction import AsyncTransaction
from almanac._worker.answer import leaves
from almanac._workflows.attempt import Attempt
from almanac._workflows.calls import Call, Cancelled, Child, Signal, StepCall, StepError, WorkflowCodec
from almanac._workflows.flow import BaseFlow
from almanac._workflows.history import Outcome
from almanac._workflows.loop import PrivateLoop, current_task, note_task

if TYPE_CHECKING:
    from typing_extensions import TypeVarTuple, Unpack

    Ts = TypeVarTuple("Ts")

C = TypeVar("C", bound=Call)
P = ParamSpec("P")
T = TypeVar("T")

logger = logging.getLogger("almanac")


class AsyncFlow(BaseFlow):
    """The first argument of a workflow. Each step, sleep and `run_all` needs a name of its own.

    Combine calls with `gather`, `wait`, `TaskGroup` and `Semaphore`. Awaiting anything else outside
    a step makes the job dead. A cancelled task withdraws its call, but a running step finishes.
    """

    def __init__(self, attempt: Attempt) -> None:
        super().__init__(attempt)
        self._loop = PrivateLoop(self._note_misuse)  # type: ignore[abstract]
        self._contexts: dict[Call, contextvars.Context] = {}
        self._coroutines: Coroutines = []
        self._end: tuple[object, BaseException | None] | None = None  # the function's value and error
        self._closed = False  # The function has ended, and so has the cleanup of its branches.
        self._cleanup_failure: StepError | None = None

    @overload
    async def step(self, name: str, function: Callable[P, Awaitable[T]], /, *args: P.args, **kwargs: P.kwargs) -> T: ...
    @overload
    async def step(self, name: str, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T: ...
    @overload
    async def step(
        self,
        name: str,
        function: "Callable[[Unpack[Ts]], Awaitable[T]]",
        /,
        *args: "Unpack[Ts]",
        attempts: int | None = None,
        cancellable: bool = True,
    ) -> T: ...
    @overload
    async def step(
        self,
        name: str,
        function: "Callable[[Unpack[Ts]], T]",
        /,
        *args: "Unpack[Ts]",
        attempts: int | None = None,
        cancellable: bool = True,
    ) -> T: ...
    @tracked  # type: ignore[misc]
    async def step(
        self,
        name: str,
        function: Callable[..., Any],
        /,
        *args: Any,
        attempts: Any = None,
        cancellable: Any = True,
        **kwargs: Any,
    ) -> Any:
        """Call `function(*args, **kwargs)` at least once, and return its value, stored as JSON.

        After `attempts` failures, by default the workflow's, it raises `StepError`. With
        `cancellable=False`, a cancel of the workflow or of the calling task waits for the step.
        """

        def new_call() -> Call:
            check_handler(function, blocking=False, what=f"the step {name!r}")
            invoke = partial(self._invoke, name, function, *args, **kwargs)
            return self._new_step("step", name, function, lambda _: invoke(), attempts, cancellable)

        return self._result_of(await self._wait(new_call))

    @tracked
    async def transaction(
        self,
        name: str,
        function: Callable[[AsyncTransaction], Awaitable[T]],
        *,
        attempts: int | None = None,
        cancellable: bool = True,
    ) -> T:
        """Run a transaction as a step. Its writes and its value commit together, exactly once."""
        invoke = partial(self._invoke, name, function)
        call = await self._wait(partial(self._new_step, "transaction", name, function, invoke, attempts, cancellable))
        value: T = self._result_of(call)
        return value

    @tracked
    async def sleep(self, name: str, duration: Duration) -> None:
        """Wait for a duration, without occupying a worker."""
        call = await self._wait(partial(self._new_sleep, name, duration))
        call.check_cancel()

    @tracked
    async def sleep_until(self, name: str, time: datetime) -> None:
        """Wait until a time, which must have a time zone."""
        call = await self._wait(partial(self._new_sleep_until, name, time))
        call.check_cancel()

    @tracked
    async def receive(self, names: str | Iterable[str], *, timeout: Duration | None = None) -> Signal | None:
        """Return the oldest unread signal with one of the names, or None after `timeout`."""
        return self._signal_of(await self._wait(partial(self._new_receive, names, timeout)))

    @tracked
    async def run_all(self, name: str, calls: Iterable[Child[T]]) -> list[T | JobError]:
        """Run up to 1,000 prepared calls of one queue, and return each result or `JobError`."""
        calls = list(calls)
        return self._results_of(await self._wait(partial(self._new_children, name, calls)), calls)

    async def progress(self, value: object) -> None:
        """Report progress of up to 4 KiB. A step's function may call this too."""
        self._set_progress(value)
        if not self._loop.is_running():
            await asyncio.sleep(0)  # A step that awaits nothing else would keep it from being written.

    @property
    def _ended(self) -> bool:
        return super()._ended or self._closed

    def _check_caller(self) -> None:
        super()._check_caller()
        if not self._loop.is_running():
            raise RuntimeError("only the workflow's function and its own tasks may make calls of the flow")

    async def _wait(self, new_call: Callable[[], C]) -> C:
        if self._ended:  # If this raised at once, a loop with a bare `except` would block the worker.
            await self._loop.create_future()
        with self._calling():
            call = new_call()
            if self._delivers_missed_cancel(call):
                return call
            note_task(call, _RECEIVE)
            self._replay.begin(call)
        self._contexts[call] = contextvars.copy_context()
        waiter = _Waiter(partial(self._withdraw, call), self._loop)
        call.on_outcome = partial(waiter.set_result, None)
        try:
            await waiter
        except asyncio.CancelledError:
            self._note_unseen_outcome(call)
            self._coroutines.clear()
            raise
        assert call.outcome
        if "error" in call.outcome or "cancel" in call.outcome:
            self._coroutines.clear()  # The exception can keep the function from the calls that it has prepared.
            self._loop.note_exception()
        if self._end is not None:
            self._note_unseen_outcome(call)
        return call

    def _delivers_missed_cancel(self, call: Call) -> bool:
        """A branch that was queued at the cancel has not ignored it, and sees it now."""
        task = current_task()
        if not (task and task.has_missed_cancel and self._replay.ignores_cancel(call)):
            return False
        task.has_missed_cancel = False
        self._replay.cancel_at_once(call)
        return True

    def _note_unseen_outcome(self, call: Call) -> None:
        """Keep the first failure of a cleanup step that can no longer reach the function."""
        if self._replay.cancelled and not call.cancellable and self._cleanup_failure is None:
            self._cleanup_failure = call.failure()

    def _withdraw(self, call: Call) -> bool:
        if not call.cancellable and not self._ended:
            if self._replay.cancelled:
                self._replay.abandon_branch(call)
            elif self._replay.caught_up:
                logger.warning(
                    '%r cancels an asyncio task during "%s", which skips any cleanup after that step; '
                    "clean up outside the TaskGroup, or use gather",
                    self._job,
                    call.id,
                )
            return False
        self._replay.withdraw(call)
        return True

    def _run_step(self, call: StepCall, argument: object) -> Awaitable[Outcome]:
        async def run() -> Outcome:
            with self._inside(call):
                return self._codec.dump_step(call, await call_async(call.function, argument))

        return self._contexts[call].run(asyncio.create_task, run())

    async def _run_function(self, function: Callable[["AsyncFlow"], Awaitable[object]]) -> None:
        try:
            with guarding_effects(self._check_effect):
                self._end = await call_async(function, self), None
        except BaseException as error:
            self._end = None, error

    async def _drive(self, function: Callable[["AsyncFlow"], Awaitable[object]]) -> object:
        await self._loop.settle(lambda: self._loop.create_task(self._run_function(function)))
        while not self._ended and self._end is None:
            await self._advance()
        # Later calls put this entry into the past, where a retry could not take another path.
        if self._is_cleaning_up() and self._replay.has_later_calls:
            self._replay.keep_failures()
        while not self._ended and self._is_cleaning_up():
            await self._advance()
        self._closed = True
        if self._job.lost:  # A transaction's function may have absorbed the handler's cancellation.
            self._attempt.steps.interrupt()
        value, error = self._end or (None, None)
        if error is None:
            error = self._check_return(value) or self._find_forgotten_failure()
        if self._cleanup_failure and any(isinstance(leaf, Cancelled) for leaf in leaves(error)):
            error = self._cleanup_failure
        if error is None or self._replay.cancelled:
            self._check_awaited()
        self._log_background_errors()
        await self._attempt.finish(error)
        return value

    async def _advance(self) -> None:
        if self._replay.has_more:
            await self._loop.settle(self._deliver_next)
        else:
            await self._attempt.advance(self._run_step)

    def _deliver_next(self) -> None:
        was_cancelled = self._replay.cancelled
        self._replay.deliver_next()
        if self._replay.cancelled and not was_cancelled:
            self._loop.mark_queued_tasks()

    def _check_awaited(self) -> None:
        # An unfinished task, such as the loser of a race, may hold calls that it has not reached.
        if not self._loop.has_unfinished_tasks and (problem := find_unawaited("flow", self._coroutines)):
            self._replay.decide(GiveUp(problem))

    def _find_forgotten_failure(self) -> GiveUp | None:
        for error in self._loop.forgotten_errors():
            for failure in leaves(error):
                if isinstance(failure, StepError):
                    verdict = GiveUp(
                        f"the workflow has returned without handling the failure of the step {failure.step!r}; "
                        f"await or cancel its task: {failure}"
                    )
                    verdict.__cause__ = failure
                    return verdict
        return None

    def _is_cleaning_up(self) -> bool:
        return any(not call.cancellable for call in self._replay.open.values())

    def _log_background_errors(self) -> None:
        for error in self._loop.unretrieved_errors():
            # The worker has already logged the failure of a step, and the others are not failures.
            if not all(isinstance(leaf, StepError | Cancelled | Suspended) for leaf in leaves(error)):
                logger.error("%r has not awaited an asyncio task that has failed", self._job, exc_info=error)


_RECEIVE = inspect.unwrap(AsyncFlow.receive).__code__


class _Waiter(asyncio.Future[None]):
    """Withdraws its call during `Task.cancel`, so that the next line can wait for the same signal.

    If it refuses the cancel, asyncio raises that in the task once the call has its outcome.
    """

    def __init__(self, withdraw: Callable[[], bool], loop: PrivateLoop) -> None:
        super().__init__(loop=loop)
        self._withdraw = withdraw

    def cancel(self, msg: object = None) -> bool:
        return self._withdraw() and super().cancel(msg)


async def run_workflow(job: AsyncJob, function: Callable[..., Awaitable[object]], codec: WorkflowCodec) -> object:
    """Run one attempt, and return the workflow's result, or raise what ends the attempt."""
    attempt = await Attempt.load(job, codec, on_threads=False)
    attempt.raise_verdict()
    flow = AsyncFlow(attempt)
    bound = flow._bind(function)
    try:
        value = await flow._drive(bound)
    except asyncio.CancelledError as cancellation:
        attempt.replay.decide(cancellation)
        attempt.steps.interrupt()
        await attempt.finish(None)
        raise
    finally:
        await flow._loop.shut_down()
    attempt.raise_verdict()
    return value

"""The flow of the blocking client. A replay stays on the function's thread."""

import asyncio
import contextvars
import threading
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from datetime import datetime
from functools import partial
from typing import TYPE_CHECKING, Any, ParamSpec, TypeVar, overload

from almanac._blocking.bridge import run, run_with_callback
from almanac._blocking.job import BlockingJob, Transaction
from almanac._blocking.threads import ThreadPool
from almanac._core.callbacks import call_blocking, check_handler
from almanac._core.effects import guarding_effects
from almanac._core.values import Duration
from almanac._core.verdicts import Suspended
from almanac._events.records import JobError
from almanac._tasks.serve import current_job
from almanac._worker.frameworks import Frameworks
from almanac._workflows.attempt import Attempt
from almanac._workflows.calls import Call, Child, Runner, Signal, StepCall, WorkflowCodec
from almanac._workflows.flow import BaseFlow
from almanac._workflows.history import Outcome

if TYPE_CHECKING:
    from typing_extensions import TypeVarTuple, Unpack

    Ts = TypeVarTuple("Ts")

P = ParamSpec("P")
T = TypeVar("T")


class Flow(BaseFlow):
    """The first argument of a workflow. Each step, sleep and `run_all` needs a name of its own.

    Only the function's own thread may make calls. Use `all` or `run_all` for parallel work.
    """

    def __init__(self, attempt: Attempt, job: BlockingJob) -> None:
        super().__init__(attempt)
        self._before_call = job._before_step

    @overload
    def step(self, name: str, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T: ...
    @overload
    def step(
        self,
        name: str,
        function: "Callable[[Unpack[Ts]], T]",
        /,
        *args: "Unpack[Ts]",
        attempts: int | None = None,
        cancellable: bool = True,
    ) -> T: ...
    def step(  # type: ignore[misc]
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
        `cancellable=False`, a cancel of the workflow waits for the step.
        """
        with self._calling():
            check_handler(function, blocking=True, what=f"the step {name!r}")
            invoke = partial(self._invoke, name, function, *args, **kwargs)
            call = self._new_step("step", name, function, lambda _: invoke(), attempts, cancellable)
        return self._wait(call)

    def all(
        self,
        steps: Mapping[str, Callable[[], T]],
        *,
        attempts: int | None = None,
        cancellable: bool = True,
        concurrency: int = 32,
    ) -> list[T]:
        """Run steps on up to `concurrency` threads, and return their values in the listed order.

        Once all have ended, it raises `Cancelled`, or else the first listed step's `StepError`.
        """

        def new_call(name: str, function: Callable[[], T]) -> Call:
            check_handler(function, blocking=True, what=f"the step {name!r}")
            return self._new_step("step", name, function, lambda _: self._invoke(name, function), attempts, cancellable)

        with self._calling():
            if not isinstance(steps, Mapping) or concurrency < 1:
                raise ValueError("`all` needs a dict of names and functions, and a concurrency of at least 1")
            calls = [new_call(name, function) for name, function in steps.items()]
        self._begin(calls)
        if self._must_advance():
            run(self._advance_on_threads(concurrency))
        if self._ended:
            raise Suspended
        for call in calls:  # A failure must not hide the cancel, which is raised only once.
            call.check_cancel()
        return [self._result_of(call) for call in calls]

    def transaction(
        self, name: str, function: Callable[[Transaction], T], *, attempts: int | None = None, cancellable: bool = True
    ) -> T:
        """Run a transaction as a step. Its writes and its value commit together, exactly once."""
        with self._calling():
            invoke = partial(self._invoke, name, function)
            call = self._new_step(
                "transaction", name, function, lambda tx: invoke(Transaction(tx)), attempts, cancellable
            )
        value: T = self._wait(call)
        return value

    def sleep(self, name: str, duration: Duration) -> None:
        """Wait for a duration, without occupying a worker."""
        with self._calling():
            call = self._new_sleep(name, duration)
        self._wait(call)

    def sleep_until(self, name: str, time: datetime) -> None:
        """Wait until a time, which must have a time zone."""
        with self._calling():
            call = self._new_sleep_until(name, time)
        self._wait(call)

    def receive(self, names: str | Iterable[str], *, timeout: Duration | None = None) -> Signal | None:
        """Return the oldest unread signal with one of the names, or None after `timeout`."""
        with self._calling():
            call = self._new_receive(names, timeout)
        self._wait(call)
        return self._signal_of(call)

    def run_all(self, name: str, calls: Iterable[Child[T]]) -> list[T | JobError]:
        """Run up to 1,000 prepared calls of one queue, and return each result or `JobError`."""
        calls = list(calls)
        with self._calling():
            call = self._new_children(name, calls)
        self._wait(call)
        return self._results_of(call, calls)

    def progress(self, value: object) -> None:
        """Report progress of up to 4 KiB. A step's function may call this too."""
        self._set_progress(value)

    def _check_caller(self) -> None:
        super()._check_caller()
        if threading.get_ident() != self._thread:
            raise RuntimeError("only the workflow's own thread may make calls of the flow; use flow.all")

    def _begin(self, calls: Sequence[Call]) -> None:
        with self._calling():
            for call in calls:
                self._before_call(call.name)
                self._replay.begin(call)

    def _wait(self, call: Call) -> Any:
        """Return the result of one call. A step runs on this thread."""

        async def advance(call_back: Callable[[tuple[StepCall, object]], Awaitable[Outcome]]) -> None:
            await self._advance(lambda step, argument: call_back((step, argument)), 1)
            if isinstance(call, StepCall) and self._attempt.limits.is_stuck(call):
                await self._attempt.finish_without_function(call)

        self._begin([call])
        if self._must_advance():
            run_with_callback(advance, lambda request: self._run_step(*request))
        if self._ended:
            raise Suspended
        return self._result_of(call)

    def _must_advance(self) -> bool:
        """Deliver the stored outcomes of the open calls, and report whether some are missing."""
        while self._replay.open and self._replay.has_more:
            self._replay.deliver_next()
        return bool(self._replay.open) and not self._ended

    async def _advance(self, run_step: Runner, concurrency: int) -> None:
        while self._must_advance():
            await self._attempt.advance(run_step, concurrency)
        await self._attempt.steps.wait_for_all()

    async def _advance_on_threads(self, concurrency: int) -> None:
        # An abandoned step keeps its thread, and no other step may have to wait for that.
        spare = sum(isinstance(call, StepCall) and call.timeout is not None for call in self._replay.open.values())
        threads = ThreadPool(concurrency + spare, "almanac-steps", finish_at_exit=False)
        frameworks = Frameworks()

        def run_step(call: StepCall, argument: object) -> Awaitable[Any]:
            work = partial(frameworks.call_on_temporary_thread, partial(self._run_step, call), argument)
            return asyncio.wrap_future(threads.submit(contextvars.copy_context().run, work))

        try:
            await self._advance(run_step, concurrency)
        finally:
            threads.shutdown(wait=False)

    def _run_step(self, call: StepCall, argument: object) -> Outcome:
        with self._inside(call):
            return self._codec.dump_step(call, call_blocking(call.function, argument))


def run_workflow(function: Callable[..., object], codec: WorkflowCodec) -> object:
    """Run one attempt of the current job. Return its result, or raise what ends the attempt."""
    job = current_job(BlockingJob)
    attempt = run(Attempt.load(job._async, codec, on_threads=True))
    attempt.raise_verdict()
    flow = Flow(attempt, job)
    bound = flow._bind(function)
    value = None
    failure: BaseException | None
    try:
        with guarding_effects(flow._check_effect):
            value = call_blocking(bound, flow)
        failure = flow._check_return(value)
    except BaseException as error:
        failure = error
    run(attempt.finish(failure))
    attempt.raise_verdict()
    return value

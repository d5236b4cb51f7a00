"""What the flows of both clients share: they check arguments, make calls, and read outcomes."""

import contextvars
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from datetime import datetime
from typing import TYPE_CHECKING, Any, TypeVar, cast

from almanac._core.effects import SideEffect
from almanac._core.signatures import accepts_keyword, rejects_arguments
from almanac._core.values import Duration, delay_ms, encode_key, time_limit, time_ms
from almanac._core.verdicts import GiveUp, Suspended
from almanac._events import records
from almanac._events.records import JobError
from almanac._steps import children
from almanac._worker.failures import calling_frame
from almanac._workflows import history
from almanac._workflows.attempt import Attempt
from almanac._workflows.calls import Call, Cancelled, Child, ChildrenCall, Reading, Signal, StepCall
from almanac._workflows.children import outcomes_of
from almanac._workflows.history import Entry
from almanac._workflows.steps import StepFailure

if TYPE_CHECKING:
    from typing_extensions import Self

R = TypeVar("R")


class BaseFlow:
    # The views that `using` returns share all other attributes with their flow.
    __slots__ = ("__dict__", "__weakref__", "_step_timeout")

    def __init__(self, attempt: Attempt) -> None:
        self._attempt = attempt
        self._codec = attempt.codec.with_reading(attempt.record.reading)
        self._thread = threading.get_ident()
        self._job = attempt.job
        self._record = attempt.record
        self._replay = attempt.replay
        self._step_timeout: Duration | None = None

    @property
    def step_key(self) -> str:
        """The idempotency key of the step whose function is running. All attempts get the same."""
        if key := self._job._current_step_key():
            return key
        self._note_misuse("step_key exists only in the function of a step; read it there instead of passing it")
        raise Suspended

    def using(self, *, timeout: Duration | None) -> "Self":
        """Return a view of the flow that limits the time of each attempt of a step or transaction.

        At the limit, asyncio cancels the step's task, and `raise_if_lost` raises in a blocking
        step. Unless the step returns within 5 s, it has failed with TimeoutError, although its
        function may still run. The workflow's `timeout` does not count such a step's time.
        """
        view = object.__new__(type(self))
        view.__dict__ = self.__dict__
        view._step_timeout = timeout
        return view

    def changed(self, name: str) -> bool:
        """Guard new code. The result is false wherever older code has already passed this place."""
        with self._calling():
            records.check_name(name)
            return self._replay.changed(Call(self._replay.numbered(f"changed {name}"), self._record.now_ms))

    def restart(self, /, *args: object, **kwargs: object) -> R:  # type: ignore[type-var]
        """Start the function again with these arguments. Write `return flow.restart(...)`.

        The next run has an empty history. The job keeps its ID, its unread signals and a pending
        cancel. To a type checker, the value has the type of the workflow's result.
        """
        with self._calling():
            restart = self._codec.dump_restart(self._record.io.run + 1, args, kwargs)
            entry = history.encode(Entry(restart=restart))
            if len(entry) > records.MAX_VALUE_BYTES:
                limit = records.MAX_VALUE_BYTES
                raise ValueError(f"the arguments of restart have {len(entry)} bytes, but the limit is {limit}")
            return cast(R, self._replay.restart(entry))

    @property
    def _ended(self) -> bool:
        return self._replay.verdict is not None

    def _bind(self, function: Callable[..., R]) -> Callable[[object], R]:
        """Return the function with the arguments of this run. It still needs the flow."""
        stored = self._record.arguments or self._record.restart
        try:
            args, kwargs = self._codec.load_run(self._job, stored)
        except GiveUp as error:
            if not self._record.length:
                raise
            # The workflow may have had effects, so it must stay alive for a deploy that mends it.
            raise RuntimeError(
                f"the workflow has started, so deploy code that accepts its arguments; {error}"
            ) from None
        is_first = not (self._record.has_calls or self._record.arguments)
        # Later, a deploy can add a generated default.
        if is_first or (self._record.reading.is_strict and self._codec.varies(self._job, stored, (args, kwargs))):
            self._record.new_arguments = self._codec.pin(self._job, stored, (args, kwargs))
        if self._record.arguments or self._record.new_arguments:
            self._record.reading.differs = True
        return lambda flow: function(flow, *args, **kwargs)

    def _check_return(self, value: object) -> Cancelled | None:
        """Return the error with which the function counts as ended, although it has returned."""
        if not self._replay.next_run:
            return None
        if value is not self._replay.next_run:
            self._replay.decide(GiveUp("the workflow must return the value of flow.restart"))
        if self._replay.cancelled:  # The next run would see the cancel again, and could ignore it forever.
            return Cancelled("the workflow was cancelled")
        return None

    def _check_caller(self) -> None:
        """Raise an error unless the workflow's own function is making the call."""
        if self._job._current_step_key():
            raise RuntimeError("a step's function must not make calls of the flow, because a replay skips it")

    def _check_effect(self, effect: SideEffect) -> None:
        # Other threads, such as that of the logging handlers, only have a copy of the context.
        if self._thread != threading.get_ident() or self._job._current_step_key():
            return
        if effect == "enqueues":
            remedy = 'write flow.step("name", lambda: task.enqueue(...).id), or use flow.run_all'
        elif self._record.reading.is_strict:
            remedy = "move the call into the function of a flow.step"
        else:
            return  # 0.5.0 has begun this run, and has given no warning.
        self._note_misuse(f"the workflow {effect} outside a step, which every replay would repeat; {remedy}")
        raise Suspended

    @contextmanager
    def _calling(self) -> Iterator[None]:
        """Treat an invalid call as misuse, so that the function does not compensate for a typo."""
        if self._ended:
            raise Suspended
        try:
            self._check_caller()
            yield
        except Exception as error:
            self._note_misuse(str(error))
            raise Suspended from None

    def _note_misuse(self, message: str) -> None:
        self._replay.decide(GiveUp(message + calling_frame()))

    def _new_step(
        self,
        kind: str,
        name: str,
        annotated: Callable[..., Any],
        function: Callable[[Any], Any],
        attempts: int | None,
        cancellable: bool,
    ) -> StepCall:
        records.check_name(name)
        limit = self._job._limits.attempts
        assert limit
        # A job that was enqueued with fewer attempts does not make correct code a misuse.
        allowed = max(limit, self._job._limits.declared_attempts)
        if attempts is not None and not (isinstance(attempts, int) and 1 <= attempts <= allowed):
            raise ValueError(f"the step {name!r} has attempts={attempts!r}, but its workflow allows 1 to {allowed}")
        return StepCall(
            f"{kind} {name}",
            self._record.now_ms,
            cancellable=cancellable,
            attempts=min(attempts or limit, limit),
            timeout=time_limit(self._step_timeout),
            is_transaction=kind == "transaction",
            function=function,
            annotated=annotated,
        )

    def _invoke(self, name: str, function: Callable[..., R], /, *args: object, **kwargs: object) -> R:
        """Call a step's function. Only a TypeError pays for the inspection of its signature."""
        try:
            return function(*args, **kwargs)
        except TypeError as error:
            if rejects_arguments(function, args, kwargs):
                misuse = f"the arguments of the step {name!r} do not fit its function: {error}"
                if "timeout" in kwargs and not accepts_keyword(function, "timeout"):
                    misuse += "; to limit a step's time, call flow.using(timeout=...).step(...)"
                self._note_misuse(misuse)
            raise

    @contextmanager
    def _inside(self, call: StepCall) -> Iterator[None]:
        """Surround the function of a step."""
        try:
            with self._job._inside_step(self._record.io.idempotency_key(call.id)):
                yield
        except BaseException as error:
            raise StepFailure(error) from None

    def _result_of(self, call: Call) -> Any:
        value = call.result()
        assert call.outcome
        if not (isinstance(call, StepCall) and call.outcome.get("converted")):
            return value
        try:
            return self._codec.with_reading(self._reading_of(call)).load_step(call, value)
        except Exception as error:
            self._replay.reject_value(call, error)

    def _reading_of(self, call: Call) -> Reading:
        return Reading(is_strict=False) if self._replay.has_passed_leniently(call) else self._record.reading

    def _new_sleep(self, name: str, duration: Duration) -> Call:
        records.check_name(name)
        now = self._record.now_ms
        return Call(f"sleep {name}", now, until=now + delay_ms(duration))

    def _new_sleep_until(self, name: str, time: datetime) -> Call:
        if time is None:
            raise TypeError(f"the sleep {name!r} needs a datetime, but got None")
        records.check_name(name)
        now = self._record.now_ms
        return Call(f"sleep {name}", now, until=max(time_ms(time), now))

    def _new_receive(self, names: str | Iterable[str], timeout: Duration | None) -> Call:
        names = [names] if isinstance(names, str) else sorted(set(names))
        if not names:
            raise ValueError("receive needs the name of at least one signal")
        for name in names:
            records.check_name(name)
        now = self._record.now_ms
        until = 0 if timeout is None else now + delay_ms(timeout)
        return Call(self._replay.numbered(f"receive {','.join(names)}"), now, until=until, names=names)

    def _signal_of(self, call: Call) -> Signal | None:
        call.check_cancel()
        assert call.outcome
        if "signal" not in call.outcome:
            return None
        signal = self._record.signals[call.outcome["signal"]]
        return Signal(signal.name, records.decode(signal.value))

    def _new_children(self, name: str, calls: Sequence[Child[object]]) -> ChildrenCall:
        records.check_name(name)
        if not all(hasattr(child, "_load") and child._queue.name == calls[0]._queue.name for child in calls):
            raise ValueError("each child must come from `prepare` of a task or workflow, and all from one queue")
        queue = calls[0]._queue if calls else None
        events = [child._event for child in calls]
        children.check_events(events)
        blocks_key = queue and queue.name == self._job.topic and queue.has_exclusive_keys
        if blocks_key and any(event.key and encode_key(event.key) == self._job.key for event in events):
            raise ValueError("a child with its parent's queue and ordering key could never start; use another key")
        hashes = [children.hash_of(event) for event in events]
        call = ChildrenCall(f"children {name}", self._record.now_ms, queue=queue, events=events, hashes=hashes)
        losses = [child._loss for child in calls if child._loss]
        if losses and call.id not in self._replay.published:  # A replay must list the children that it has.
            raise TypeError(losses[0])
        return call

    def _results_of(self, call: ChildrenCall, calls: Sequence[Child[R]]) -> list[R | JobError]:
        call.check_cancel()
        pairs = zip(calls, outcomes_of(call, self._replay), strict=True)
        reading = self._reading_of(call)
        try:
            return [child._load(outcome, reading) for child, outcome in pairs]
        except Exception as error:
            if self._replay.has_passed_leniently(call):
                raise  # Under 0.5.0, the function could catch this, and it has continued.
            self._replay.reject_value(call, error)

    def _set_progress(self, value: object) -> None:
        is_current = self._replay.caught_up or self._job._current_step_key()  # A replay must not set it back.
        if is_current and not self._ended:
            encoded = records.encode_progress(value)
            context = contextvars.Context()  # In that of a step, the writer would end at the step's limit.
            self._attempt.loop.call_soon_threadsafe(self._record.io.set_progress, encoded, context=context)

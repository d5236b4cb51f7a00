"""The calls that a workflow's function makes, and what they return or raise."""

from collections.abc import Awaitable, Callable, Generator, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from typing import Any, Protocol, TypeVar

from almanac._events.events import NewEvent
from almanac._events.job import Job
from almanac._events.records import JobError
from almanac._workflows.history import Outcome, Restart, StoredArguments

R_co = TypeVar("R_co", covariant=True)

_Arguments = tuple[Sequence[Any], Mapping[str, Any]]


class StepError(Exception):
    """A workflow's step has used all its attempts, or has raised `GiveUp`.

    A replay cannot rebuild the original exception, so only its class's name and its text remain.
    """

    _is_cleanup = False  # whether the step has `cancellable=False`

    def __init__(self, step: str, type: str, message: str) -> None:
        super().__init__(step, type, message)
        self.step = step
        self.type = type
        self.message = message

    def __str__(self) -> str:
        return f'the step "{self.step}" has failed: {self.type}: {self.message}'


class Cancelled(Exception):
    """The workflow was asked to cancel. Clean up with further steps, and then raise it again."""


@dataclass(frozen=True, slots=True)
class Signal:
    """A signal that a workflow has received."""

    name: str
    value: Any


@dataclass(frozen=True, slots=True)
class NextRun:
    """What `flow.restart` returns."""

    entry: bytes
    signals: list[int]
    """The indexes of the signals that the arguments can reflect."""

    def __await__(self) -> Generator[None, None, "NextRun"]:
        """An asyncio flow awaits most calls, and a TypeError would start its compensation."""
        yield from ()
        return self


@dataclass(slots=True)
class Reading:
    """How a converter reads values, and what it has done to them."""

    is_strict: bool = True
    """If it is false, the converter reads exactly as 0.5.0 did."""
    differs: bool = False
    """Whether 0.5.0 would have read one of the values differently."""


class WorkflowCodec(Protocol):
    """Converts a workflow's values. It may run validators, so the I/O thread must not call it."""

    def with_reading(self, reading: Reading) -> "WorkflowCodec": ...
    def load_run(self, job: Job, stored: StoredArguments | None) -> _Arguments: ...
    def varies(self, job: Job, stored: StoredArguments | None, loaded: _Arguments) -> bool: ...
    def pin(self, job: Job, stored: StoredArguments | None, loaded: _Arguments) -> StoredArguments | None: ...
    def dump_restart(self, run: int, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Restart: ...
    def dump_step(self, call: "StepCall", value: object) -> Outcome: ...
    def load_step(self, call: "StepCall", value: object) -> Any: ...


class ChildQueue(Protocol):
    """What `run_all` needs of a queue."""

    name: str

    @property
    def has_exclusive_keys(self) -> bool: ...
    async def create(self) -> None: ...
    def noting_failure(self) -> AbstractContextManager[None]: ...


class Child(Protocol[R_co]):
    """What a task's `prepare` returns."""

    @property
    def _queue(self) -> ChildQueue: ...
    @property
    def _event(self) -> NewEvent: ...
    @property
    def _loss(self) -> str: ...
    def _load(self, outcome: object, reading: Reading) -> R_co | JobError: ...


@dataclass(slots=True)
class Interest:
    """Whether the function uses the result of an asyncio task."""

    uses: int = 0
    dropped: bool = False
    """Whether the function has cancelled the task, or has ever stopped waiting for it."""
    is_new: bool = False
    """Whether the function's own task has started it since the last outcome."""

    @property
    def used(self) -> bool:
        return self.uses > 0

    @property
    def abandoned(self) -> bool:
        return self.dropped and not self.used

    @property
    def forgotten(self) -> bool:
        """Whether a function that returns now has never waited for the task.

        A new task can have a use, if the function has not awaited its `gather`.
        """
        return not self.dropped and (self.is_new or not self.used)


@dataclass(eq=False)
class Call:
    """A call is open from its beginning until it has an outcome, or is withdrawn."""

    id: str
    at: int
    until: int = 0
    names: list[str] = field(default_factory=list)
    cancellable: bool = True
    interest: Interest | None = None
    """An asynchronous call has that of its task, whose result the function may ignore."""
    is_wrapped: bool = False
    """Whether the receive's task runs other code around it, which sees the signal in any case."""
    follows_failure: bool = False
    """Whether a step or a child had failed before this call, and no wait had ended since."""
    outcome: Outcome | None = None
    next_entry: int = 0
    """The number of the entry after that of the outcome."""
    on_outcome: Callable[[], object] | None = None

    @property
    def name(self) -> str:
        return self.id.partition(" ")[2]

    def check_cancel(self) -> None:
        if self.outcome and self.outcome.get("cancel"):
            raise Cancelled("the workflow was cancelled")

    def failure(self) -> StepError | None:
        if not self.outcome or "error" not in self.outcome:
            return None
        error = self.outcome["error"]
        failure = StepError(self.name, error.get("type", ""), error.get("message", ""))
        failure._is_cleanup = not self.cancellable
        return failure

    def result(self) -> Any:
        assert self.outcome
        self.check_cancel()
        if failure := self.failure():
            raise failure
        return self.outcome.get("value")


@dataclass(eq=False, kw_only=True)
class StepCall(Call):
    attempts: int
    timeout: float | None
    is_transaction: bool
    function: Callable[[Any], Any]
    """Its argument is the transaction, or None."""
    annotated: Callable[..., Any]
    """The application's function, whose annotation describes the value."""


@dataclass(eq=False, kw_only=True)
class ChildrenCall(Call):
    queue: ChildQueue | None  # None without children
    events: list[NewEvent]
    hashes: list[str]
    last_check: int = 0
    next_check: int = 0


Runner = Callable[[StepCall, Any], Awaitable[Outcome]]
"""Calls a step's function where the client's kind requires it, and returns its value's fields."""

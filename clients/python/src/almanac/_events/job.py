"""The delivery of an event, on which transactions, steps and workers build."""

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any, Literal

from almanac import api
from almanac._core import tracing
from almanac._core.misuse import mark_misuse
from almanac._core.published import EventRef
from almanac._core.values import decode_headers, decode_time
from almanac._core.verdicts import JobLost
from almanac._events.events import HasPayload
from almanac._events.limits import NO_LIMITS

WORKFLOW_PREFIX = "almanac.workflow/"  # of the header `task`


@dataclass(frozen=True, slots=True)
class _StepRun:
    """One run of a step's function."""

    delivery_id: str
    key: str  # the idempotency key
    enqueued_ids: set[str] = field(default_factory=set)
    cancelled_ids: set[str] = field(default_factory=set)


_current_step: ContextVar[_StepRun | None] = ContextVar("almanac_step", default=None)


def note_cancel(id: str) -> bool:
    """Record a cancel of the step that is running, if any is.

    Report whether it takes back an enqueue of this run, which a retry must be able to repeat.
    """
    step = _current_step.get()
    if step is None:
        return False
    step.cancelled_ids.add(id)
    return id in step.enqueued_ids


def step_key_for(id: str) -> str:
    """Record an enqueue, and return the idempotency key of its step, or else an empty string.

    It is also empty if the step has cancelled that ID. A repeated run cancels the job of the
    earlier one, so its enqueue must not count as a repetition.
    """
    step = _current_step.get()
    if step is None:
        return ""
    step.enqueued_ids.add(id)
    return "" if id in step.cancelled_ids else step.key


class Job(HasPayload):
    """One delivery of an event to a worker."""

    def __init__(self, topic: str, group: str, delivery: api.Delivery) -> None:
        self.topic = topic
        self.group = group
        self.id = delivery.message_id
        self.key = delivery.ordering_key
        self.payload = delivery.payload
        self.headers: Mapping[str, bytes] = decode_headers(delivery.headers)
        self.attempt = delivery.attempt
        """The number of this delivery, from 1."""
        self.failures = delivery.failures
        """The number of failures and missed deadlines since the last new step."""
        self.unanswered = delivery.unanswered
        """The number of earlier deliveries whose worker went away or missed the deadline."""
        self._lost = False
        self._blocked = False  # whether a blocked event loop has lost it
        self._lost_by_blocking: Callable[[], bool] | None = None  # set while the handler runs
        self._delivery = delivery
        self._limits = NO_LIMITS
        self._failed_steps: list[tuple[str, BaseException]] = []
        self._acked = False
        self._acked_by: Literal["record", "transaction"] | None = None  # None for a plain ack
        self._timeout_error = ""  # set once the job has exceeded its time limit
        self._continues_after_timeout = False  # A workflow has stored the outcome of the step.
        self._step_timeouts: dict[str, str] = {}  # the errors of the steps that are over time, by key
        self._error_is_final: bool | None = None  # set once an error is on its way to the worker
        self._is_last = False  # whether `last_attempt` has promised that a failure is final
        self._error_note = ""  # follows the first line of its stored error

    @property
    def task(self) -> str:
        """The name of the job's task or workflow, or an empty string if it has none."""
        return self._task_header.removeprefix(WORKFLOW_PREFIX)

    @property
    def is_workflow(self) -> bool:
        return self._task_header.startswith(WORKFLOW_PREFIX)

    @property
    def _task_header(self) -> str:
        return self.headers.get("task", b"").decode(errors="replace")

    @property
    def last_attempt(self) -> bool:
        """Whether a failure now would make the job dead, because it has no attempts left.

        Once middleware has caught an error, it says whether that error makes the job dead. It is
        then true after `GiveUp`, and false after `Snooze`. A job that dies of crashes reaches no
        handler. In a workflow, catch `StepError` instead. A worker without tasks does not know its
        group's limit, so the value is always false there.

        Once it was true, a failure of a task is final, even after a further step.
        """
        is_last = self._is_out_of_attempts if self._error_is_final is None else self._error_is_final
        if is_last and not self.is_workflow:  # The failure of a workflow's step must reach its function.
            self._is_last = True
        return is_last

    @property
    def _is_out_of_attempts(self) -> bool:
        """Whether one more failure exhausts the job's attempts."""
        return self._is_last or self._limits.exhausted(self.failures + 1)

    @property
    def due(self) -> datetime:
        return decode_time(self._delivery.position.due_ms)

    @property
    def ref(self) -> EventRef:
        """The event's reference. It is the same in every attempt, and so is an idempotency key.

        After a reschedule, it identifies the same event as `Published.ref`, but is not equal to it.
        """
        return EventRef(self._delivery.partition, self._delivery.position.due_ms, self._delivery.position.sequence)

    @property
    def trace_links(self) -> list[Any]:
        """OpenTelemetry links for the handler's span: one to the publisher's, if that is known."""
        return tracing.links(self.headers.get("traceparent", b"").decode("latin-1"))

    @property
    def step_key(self) -> str:
        """The idempotency key of the step whose function is running. All attempts get the same."""
        if key := self._current_step_key():
            return key
        raise mark_misuse(RuntimeError("step_key exists only in the function of a step"))

    @property
    def lost(self) -> bool:
        """Whether the job was cancelled, has exceeded its time limit, or may run elsewhere.

        Inside a workflow's step, it is also true once that step has exceeded its own limit.
        """
        if self._step_timeouts and self._current_step_key() in self._step_timeouts:
            return True
        self._check_blocked()  # No timer fires while the event loop is blocked.
        return self._lost or self._blocked

    @lost.setter
    def lost(self, value: bool) -> None:
        self._lost = value

    def raise_if_lost(self) -> None:
        """Raise `JobLost` if the job is lost. Call it between the steps of a long handler.

        Do not return early instead, because that acks the job. An exception in a lost job is no
        failure, unless it is `GiveUp` or the job has exceeded its time limit.
        """
        if self.lost:
            raise JobLost(f"{self!r} is lost")

    def _check_blocked(self) -> None:
        check = self._lost_by_blocking  # Another thread may reset it.
        if check and not self._lost and not self._acked and check():
            self._blocked = True

    def _raise_if_timed_out(self) -> None:
        if self._timeout_error:
            raise JobLost(self._timeout_error)

    def _choose_ack(self, way: Literal["record", "transaction"]) -> None:
        if self._acked_by not in (None, way):
            message = "a transactional handler cannot use steps, progress or results; use job.transaction"
            raise mark_misuse(TypeError(message))
        self._acked_by = way

    @contextmanager
    def _inside_step(self, key: str) -> Iterator[None]:
        token = _current_step.set(_StepRun(self._delivery.id, key))
        try:
            yield
        finally:
            _current_step.reset(token)

    def _current_step_key(self) -> str:
        step = _current_step.get()
        return step.key if step and step.delivery_id == self._delivery.id else ""

    def __repr__(self) -> str:
        name = repr(self.id) if self.id else f"{self.ref.partition}/{self.ref.due_ms}-{self.ref.sequence}"
        task = f" ({self.task})" if self.task else ""
        return f"<Job {name}{task} of {self.topic}/{self.group}, attempt {self.attempt}>"

"""The values and the status that a job's record holds, and their conversion."""

import json
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Literal, TypeVar

from almanac import api
from almanac._core.errors import AlmanacError
from almanac._core.json import find_loss
from almanac._core.values import decode_time, encode_json
from almanac._core.verdicts import GiveUp
from almanac._events.events import enum_names

E = TypeVar("E", bound=Exception)

JobStatus = Literal[
    "pending", "ready", "running", "backoff", "snoozed", "succeeded", "dead", "cancelled", "finished", "unknown"
]
SignalOutcome = Literal["sent", "duplicate"]
AttemptOutcome = Literal["running", "succeeded", "failed", "missed_deadline", "lost", "snoozed", "cancelled"]
WaitReason = Literal[
    "due_time",
    "backoff",
    "snooze",
    "pause",
    "dead_key",
    "no_worker",
    "key",
    "same_id",
    "rate_limit",
    "concurrency_limit",
    "capacity",
    "busy_workers",
]

MAX_VALUE_BYTES = 256 * 1024
_MAX_NAME_BYTES = 256
_MAX_PROGRESS_BYTES = 4096
_OVER_LIMIT = "_almanac_over_limit"

STATUSES: dict[int, JobStatus] = enum_names("JOB_STATUS_")
_ATTEMPT_OUTCOMES: dict[int, AttemptOutcome] = enum_names("ATTEMPT_OUTCOME_")
_WAIT_REASONS: dict[int, WaitReason] = enum_names("WAIT_REASON_")
_SIGNAL_OUTCOMES: dict[int, SignalOutcome] = {
    api.RECORD_OUTCOME_DONE: "sent",
    api.RECORD_OUTCOME_DUPLICATE: "duplicate",
}
_EXPLANATIONS = {
    "dead": "the job is dead",
    "cancelled": "the job was cancelled",
    "finished": (
        "the job has no stored outcome: its worker lacks results=True, it was skipped or purged, "
        "or its retention is over"
    ),
    "succeeded": "the child has succeeded, but its result is too large for its parent to store",
    "unknown": "the job has not been published, or its retention is over",
}
_EXPIRED = "the job has expired before its next attempt could start"


class JobError(AlmanacError):
    """A job has ended without a result. The reason is `no_result`."""

    def __init__(self, status: JobStatus, error: str = "", *, expired: bool = False) -> None:
        explanation = _EXPIRED if expired else _EXPLANATIONS.get(status, status)
        super().__init__("no_result", explanation + (f": {error}" if error else ""))
        self.args = status, error  # Copying and pickling pass them to the constructor.
        self.status = status
        """`dead`, `cancelled`, `finished`, `unknown`, or for an oversized child, `succeeded`."""
        self.error = error
        """The last error of a dead job."""
        self.expired = expired
        """Whether the status is `cancelled` because of the job's `expires`."""
        self.job = ""
        """The string of the job's handle, if that has raised the error."""

    def __str__(self) -> str:
        first, newline, rest = super().__str__().partition("\n")
        return first + (f" (job {self.job})" if self.job else "") + newline + rest


@dataclass(frozen=True, slots=True)
class JobAttempt:
    """One delivery of a job to a worker."""

    started: datetime | None
    """It is None if the cluster does not know the time."""
    ended: datetime | None
    """It is None while the attempt runs."""
    worker: str
    """The worker's name, which by default is `host:pid`; empty if it is not known."""
    outcome: AttemptOutcome
    error: str


@dataclass(frozen=True, slots=True)
class JobInfo:
    """The current state of a job."""

    status: JobStatus
    progress: Any
    result: Any
    error: str
    """The last error of a job that is dead or unfinished."""
    failures: int
    """The number of failures since the last new step."""
    next_run: datetime | None
    """When a job that is pending, in backoff or snoozed becomes ready."""
    ended: datetime | None
    cancelling: bool = False
    """Whether the job is a workflow that was asked to cancel, and has not ended yet."""
    attempts: tuple[JobAttempt, ...] = ()
    """The latest ten failed attempts and the last attempt, the oldest first."""
    waits_for: WaitReason | None = None
    """Why an unfinished job is not running."""
    expired: bool = False
    """Whether the status is `cancelled` because of the job's `expires`."""


def over_limit(error: E) -> E:
    """Mark an error that no retry of the job can cure. It keeps the type that handlers catch."""
    setattr(error, _OVER_LIMIT, True)
    return error


def is_over_limit(error: BaseException) -> bool:
    return _OVER_LIMIT in vars(error)


@contextmanager
def marking_limits() -> Iterator[None]:
    """Mark the error with which the cluster rejects a size, a count or a duration."""
    try:
        yield
    except AlmanacError as error:
        if (error.refused or error).reason in ("too_large", "invalid_argument"):
            over_limit(error)
        raise


def check_name(name: str) -> None:
    if not isinstance(name, str) or not 0 < len(name.encode()) <= _MAX_NAME_BYTES:
        raise over_limit(ValueError(f"a name must be text of 1 to {_MAX_NAME_BYTES} bytes, but is {name!r}"))


def encode(what: str, value: object, limit: int = MAX_VALUE_BYTES) -> bytes:
    encoded = encode_json(what, value)
    if len(encoded) > limit:
        raise over_limit(ValueError(f"{what} has {len(encoded)} bytes, but the limit is {limit}"))
    if loss := find_loss(what, value):
        raise TypeError(loss)
    return encoded


def encode_step(name: str, value: object) -> bytes:
    """Give up on an error, because a retry would repeat the step's effects only to fail again."""
    try:
        return encode(f"the value of the step {name!r}", value)
    except Exception as error:
        raise over_limit(GiveUp(str(error))) from error


def encode_progress(value: object) -> bytes:
    return encode("the progress", value, _MAX_PROGRESS_BYTES)


def decode(value: bytes) -> Any:
    return json.loads(value) if value else None


def decode_signal_outcome(response: api.RecordsSignalResponse) -> SignalOutcome:
    """Raise an error if the signal is late."""
    if response.outcome == api.RECORD_OUTCOME_LATE:
        remedy = "handle this error as a signal that has come too late, or use signal_or_start"
        raise AlmanacError("invalid_argument", "the signal was not stored, because its job has ended", remedy)
    return _SIGNAL_OUTCOMES[response.outcome]


def encode_signal(topic: str, event: api.EventRef, name: str, value: object) -> api.RecordsSignalRequest:
    check_name(name)
    encoded = encode(f"the signal {name!r}", value)
    return api.RecordsSignalRequest(topic=topic, event=event, name=name, value=encoded)


def decode_result(record: api.JobRecord) -> Any:
    """Return the result of a job that has ended, or raise `JobError`."""
    if record.status != api.JOB_STATUS_SUCCEEDED:
        raise JobError(STATUSES[record.status], record.error, expired=record.expired)
    if not record.HasField("result"):  # Its worker stores no results.
        raise JobError("finished")
    return decode(record.result)


def decode_info(record: api.JobRecord) -> JobInfo:
    return JobInfo(
        status=STATUSES[record.status],
        progress=decode(record.progress),
        result=decode(record.result),
        error=record.error,
        failures=record.failures,
        next_run=decode_time(record.next_ms) if record.next_ms else None,
        ended=decode_time(record.ended_ms) if record.ended_ms else None,
        cancelling=record.cancelling,
        attempts=tuple(map(_decode_attempt, record.attempts)),
        waits_for=_WAIT_REASONS.get(record.waits_for) if record.waits_for else None,
        expired=record.expired,
    )


def _decode_attempt(attempt: api.JobAttempt) -> JobAttempt:
    return JobAttempt(
        started=decode_time(attempt.started_ms) if attempt.started_ms else None,
        ended=decode_time(attempt.ended_ms) if attempt.ended_ms else None,
        worker=attempt.worker,
        outcome=_ATTEMPT_OUTCOMES[attempt.outcome],
        error=attempt.error,
    )

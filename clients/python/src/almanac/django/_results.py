"""Converts between Django's TaskResult and what Almanac stores about a job."""

import re
import time
import traceback
from collections.abc import Mapping, Sequence
from copy import deepcopy
from dataclasses import replace
from datetime import datetime
from typing import Any

from django.conf import settings
from django.tasks import Task, TaskResult, TaskResultStatus
from django.tasks.base import TaskError
from django.tasks.exceptions import TaskResultDoesNotExist
from django.utils import timezone

from almanac import EventRef, Job, JobError, JobInfo
from almanac._core.values import decode_time, encode_json
from almanac._core.verdicts import without_retry
from almanac._events import records
from almanac._events.address import Address
from almanac._events.job import WORKFLOW_PREFIX
from almanac._tasks.format import decode_arguments, encode_arguments
from almanac._worker.failures import public_path, with_traceback
from almanac.django._discovery import find_task

MAX_QUEUE_NAME = 30  # Django's IDs have fewer than 64 characters, of which the job's ID takes 33.
UNKNOWN_WORKER = "unknown"

_MAX_CLOCK_SKEW_MS = 3_600_000
_OWN_ERROR = "almanac.JobError"  # for failures that are not an exception of the task
_STATUSES = {
    "running": TaskResultStatus.RUNNING,
    "succeeded": TaskResultStatus.SUCCESSFUL,
    "dead": TaskResultStatus.FAILED,
    "cancelled": TaskResultStatus.FAILED,
}
# The outcomes of an attempt that are errors, with the text for an attempt that has none.
_FAILURES = {
    "failed": "the attempt has failed",
    "missed_deadline": "the worker has not answered within the ack deadline",
    "lost": "the worker's connection has broken",
}


def parse_id(result_id: str) -> Address | None:
    queue, _, id = str(result_id).partition(":")
    valid = 0 < len(queue) <= MAX_QUEUE_NAME and "/" not in queue and _is_usable(id)
    return Address(queue, id) if valid and queue.isprintable() else None


def id_of(job: Job) -> str:
    """Return the job's message ID if that suffices to find it, and otherwise its position."""
    if _is_usable(job.id) and not job.key:
        return job.id
    return f"@{job.ref.partition:x}.{job.ref.due_ms:x}.{job.ref.sequence:x}"


def parse_position(id: str) -> EventRef | None:
    match = re.fullmatch(r"@([0-9a-f]{1,4})\.([0-9a-f]{1,12})\.([0-9a-f]{1,16})", id)
    return EventRef(*(int(part, 16) for part in match.groups())) if match else None


def new(task: Task, id: str, args: Sequence[object], kwargs: Mapping[str, object]) -> TaskResult:
    return TaskResult(
        task=task,
        id=f"{task.queue_name}:{id}",
        status=TaskResultStatus.READY,
        enqueued_at=_time_of(id),
        started_at=None,
        last_attempted_at=None,
        finished_at=None,
        args=list(args),
        kwargs=dict(kwargs),
        backend=task.backend,
        errors=[],
        worker_ids=[],
    )


def rebuild(backend: str, job: Address, name: str, payload: bytes) -> TaskResult:
    task = find_task(name.removeprefix(WORKFLOW_PREFIX))
    if not task:
        raise TaskResultDoesNotExist(f"this project has no task {name!r}")
    try:
        args, kwargs = decode_arguments(payload)
    except (ValueError, RecursionError):  # The worker fails such a job, and stores the cause.
        args, kwargs = [], {}
    return new(task.using(queue_name=job.queue, backend=backend), job.id, args, kwargs)


def update(result: TaskResult, **fields: object) -> None:
    """Change a result, which is frozen for everything but its backend."""
    for name, value in fields.items():
        object.__setattr__(result, name, value)


def snapshot(result: TaskResult) -> TaskResult:
    """Return a copy for the project's code, which may refresh or change it."""
    # The constructor copies the arguments.
    copy = replace(result, errors=list(result.errors), worker_ids=list(result.worker_ids))
    update(copy, _return_value=deepcopy(result._return_value))
    return copy


def set_rejected(result: TaskResult, error: str) -> None:
    update(result, status=TaskResultStatus.FAILED, errors=[TaskError(exception_class_path=_OWN_ERROR, traceback=error)])


def set_state(result: TaskResult, info: JobInfo) -> None:
    status = _STATUSES.get(info.status, TaskResultStatus.READY)
    update(result, status=status, errors=[_decode_error(text) for text in _errors_of(info)])
    if info.ended:
        update(result, finished_at=_local(info.ended))

    workers = [attempt.worker or UNKNOWN_WORKER for attempt in info.attempts]
    starts = [attempt.started for attempt in info.attempts if attempt.started]
    count = info.failures + (info.status == "running")
    if info.status == "succeeded":
        stored = info.result
        update(result, _return_value=return_value(stored))
        if _is_outcome(stored):
            # The cluster stores no attempts below feature level 10.
            workers = workers or [stored["worker"]]
            starts = starts or [decode_time(stored["started_ms"])]
            count = stored["attempts"]

    # Django counts the attempts by their workers, but the cluster keeps only the latest ones.
    update(result, worker_ids=[UNKNOWN_WORKER] * (count - len(workers)) + workers)
    if starts:
        update(result, started_at=_local(starts[0]), last_attempted_at=_local(starts[-1]))


def _errors_of(info: JobInfo) -> list[str]:
    """Return the errors of the attempts, and then the job's own if it is a different one."""
    errors = [attempt.error or _FAILURES[attempt.outcome] for attempt in info.attempts if attempt.outcome in _FAILURES]
    if info.status == "cancelled":
        errors.append(JobError(info.status, expired=info.expired).message)
    elif info.error and info.error not in errors:
        errors.append(info.error)
    return errors


def _decode_error(text: str) -> TaskError:
    """Read the class that `encode_error` has put first."""
    path = re.match(r"(\w+(?:\.[\w<>]+)+): ", text)
    return TaskError(exception_class_path=public_path(path[1]) if path else _OWN_ERROR, traceback=text)


def encode_outcome(result: TaskResult, value: object) -> dict[str, Any]:
    """Return the job's stored result.

    It repeats the task's name, and the arguments if they fit, because the event can expire earlier.
    """
    assert result.started_at
    outcome = {
        "task": result.task.module_path,
        "value": value,
        "started_ms": int(result.started_at.timestamp() * 1000),
        "attempts": result.attempts,
        "worker": result.worker_ids[-1],
    }
    with_call = outcome | {"args": result.args, "kwargs": result.kwargs}
    records.encode("the task's result", outcome)  # It must fail before success is signalled.
    return with_call if len(encode_json("the task's result", with_call)) <= records.MAX_VALUE_BYTES else outcome


def return_value(stored: Any) -> Any:
    return stored["value"] if _is_outcome(stored) else stored


def stored_call(info: JobInfo) -> tuple[str, bytes] | None:
    stored = info.result
    if not _is_outcome(stored) or "task" not in stored:
        return None
    return stored["task"], encode_arguments(stored["task"], stored.get("args", ()), stored.get("kwargs", {}))


def describe(error: BaseException) -> TaskError:
    cause = without_retry(error)
    return TaskError(exception_class_path=_class_path(cause), traceback="".join(traceback.format_exception(cause)))


def encode_error(error: BaseException, place: str) -> str:
    """Start with the full path of the class, which Django imports."""
    cause = without_retry(error)
    return with_traceback(f"{_class_path(cause)}: {cause}", cause, place)


def _class_path(error: BaseException) -> str:
    return public_path(f"{type(error).__module__}.{type(error).__qualname__}")


def _is_outcome(stored: object) -> bool:
    """Report whether `encode_outcome` made a result. Middleware can store any value."""
    return isinstance(stored, dict) and stored.keys() >= {"value", "started_ms", "attempts", "worker"}


def _is_usable(id: str) -> bool:
    return 0 < len(id) < 64 and id.isprintable()


def _time_of(id: str) -> datetime | None:
    """Return the time in a generated ID. Other producers may choose any ID."""
    if not re.fullmatch("[0-9a-f]{32}", id):
        return None
    created_ms = int(id[:12], 16)
    return _local(decode_time(created_ms)) if created_ms < time.time() * 1000 + _MAX_CLOCK_SKEW_MS else None


def _local(moment: datetime) -> datetime:
    return moment if settings.USE_TZ else moment.astimezone(timezone.get_default_timezone()).replace(tzinfo=None)

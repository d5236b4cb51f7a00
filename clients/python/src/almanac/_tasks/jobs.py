"""Counts, lists, retries and deletes the jobs of a queue."""

from collections import Counter
from collections.abc import AsyncGenerator, Iterable, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Literal, get_args

from almanac import api
from almanac._core.changed import JobsChanged
from almanac._core.errors import AlmanacError
from almanac._core.published import EventRef
from almanac._core.values import decode_headers, decode_time, encode_headers
from almanac._events.address import Address
from almanac._events.events import HasPayload, enum_names
from almanac._events.job import WORKFLOW_PREFIX
from almanac._tasks.backend import Backend
from almanac._tasks.format import GROUP
from almanac._transport.retry import Effect

_Retriable = Literal["dead", "backoff", "snoozed"]
_Countable = Literal["pending", "ready", "running", _Retriable]
JobState = Literal[_Countable, "succeeded"]

_STATE_NAMES: dict[int, JobState] = enum_names("JOB_STATE_")
_STATE_NUMBERS: dict[str, int] = {name: number for number, name in _STATE_NAMES.items()}


@dataclass(frozen=True, slots=True)
class ListedJob(HasPayload):
    """A job in a list. `json()` returns its `args` and `kwargs`."""

    id: str
    key: bytes
    task: str
    """The name of its task or workflow."""
    state: JobState
    payload: bytes
    headers: Mapping[str, bytes]
    due: datetime
    ref: EventRef
    handle: str | None
    """The text for `almanac.handle`, or None without an ID. It refers to the ID's newest job."""
    attempt: int
    failures: int
    error: str
    """The last error, or an empty string."""
    next_run: datetime | None
    """When a job that is in backoff or snoozed becomes ready."""
    ended: datetime | None
    """When the job died or succeeded."""
    cancelling: bool


class AsyncJobs:
    """The jobs of a queue. Each call selects those in `state`, which is one state or several.

    `task` narrows that to one task or workflow. `succeeded` can only be listed, and only alone. The
    calls need the permission to subscribe. They do not create the queue, but fail with `not_found`.
    """

    def __init__(self, client: Backend, queue: str) -> None:
        self._client = client
        self._queue = queue

    async def count(self, *, state: _Countable | Iterable[_Countable], task: str | None = None) -> int:
        """Return the number of selected jobs. The cluster reads all jobs in these states."""
        request = api.JobsCountRequest(
            topic=self._queue, group=GROUP, selector=_selector(state, task, get_args(_Countable))
        )
        total = 0
        while True:
            page = await self._client._session.call(api.Jobs.Count, request, patient=bool(request.token))
            total += page.count
            if not page.token:
                return total
            request.token = page.token

    async def list(
        self, *, state: JobState | Iterable[JobState], task: str | None = None
    ) -> AsyncGenerator[ListedJob, None]:
        """Iterate over the selected jobs. One that changes its state may appear twice or never."""
        request = api.JobsListRequest(
            topic=self._queue, group=GROUP, selector=_selector(state, task, get_args(JobState))
        )
        while True:
            page = await self._client._session.call(api.Jobs.List, request, patient=bool(request.token))
            for job in page.jobs:
                yield _decode(self._queue, job)
            if not page.token:
                return
            request.token = page.token

    async def retry(self, *, state: _Retriable | Iterable[_Retriable], task: str | None = None) -> JobsChanged:
        """Make the selected jobs ready now. A dead one gets all its attempts again.

        After an error, its `changed` counts the completed batches, and another call does the rest.
        """
        return await self._change(api.JOB_ACTION_RETRY, _selector(state, task, get_args(_Retriable)))

    async def delete(self, *, state: Literal["dead"], task: str | None = None) -> JobsChanged:
        """Delete dead jobs, which frees their IDs for unique jobs. Cancel other jobs instead.

        After an error, its `changed` counts the completed batches, and another call does the rest.
        """
        return await self._change(api.JOB_ACTION_PURGE, _selector(state, task, ["dead"]))

    async def _change(self, action: int, selector: api.JobSelector) -> JobsChanged:
        request = api.JobsChangeRequest(topic=self._queue, group=GROUP, selector=selector, action=action)
        changed = 0
        left: Counter[str] = Counter()
        while True:
            try:
                batch = await self._client._session.call(
                    api.Jobs.Change, request, Effect.IDEMPOTENT_WRITE, patient=bool(request.token)
                )
            except AlmanacError as error:
                error.changed = JobsChanged(changed, dict(left))
                raise
            changed += batch.changed
            for entry in batch.left:
                left[entry.reason] += entry.count
            if not batch.token:
                return JobsChanged(changed, dict(left))
            request.token = batch.token


def _selector(state: str | Iterable[str], task: str | None, allowed: Sequence[str]) -> api.JobSelector:
    """Reject empty values, so that a variable that was not set never selects more jobs."""
    names = [state] if isinstance(state, str) else list(state or ())
    if not names or not all(name in allowed for name in names):
        raise ValueError(f"`state` must be one or more of {', '.join(allowed)}, but is {state!r}")
    states = [_STATE_NUMBERS[name] for name in names]
    if task is None:
        return api.JobSelector(states=states)
    if not isinstance(task, str) or not task:
        raise ValueError(f"`task` must be a task's name, but is {task!r}; omit it to select the jobs of all tasks")
    return api.JobSelector(states=states, headers=encode_headers({"task": task}))


def _decode(queue: str, job: api.Job) -> ListedJob:
    event = job.event
    headers = decode_headers(event.headers)
    ended_ms = job.died_ms or job.ended_ms
    return ListedJob(
        id=event.message_id,
        key=event.ordering_key,
        task=headers.get("task", b"").decode(errors="replace").removeprefix(WORKFLOW_PREFIX),
        state=_STATE_NAMES[job.state],
        payload=event.payload,
        headers=headers,
        due=decode_time(event.position.due_ms),
        ref=EventRef(event.partition, event.handle.due_ms, event.handle.sequence),
        handle=str(Address(queue, event.message_id, event.ordering_key)) if event.message_id else None,
        attempt=job.attempt,
        failures=job.failures,
        error=job.error,
        next_run=decode_time(job.next_attempt_ms) if job.next_attempt_ms else None,
        ended=decode_time(ended_ms) if ended_ms else None,
        cancelling=job.cancelling,
    )

"""Counts, lists, retries, cancels and deletes the jobs of a queue."""

from collections import Counter
from collections.abc import AsyncGenerator, Iterable, Mapping, Sequence
from contextlib import aclosing
from dataclasses import dataclass
from datetime import datetime
from functools import partial
from types import EllipsisType
from typing import Literal, TypeVar, get_args

from almanac import api
from almanac._core.changed import JobsChanged
from almanac._core.errors import AlmanacError
from almanac._core.published import EventRef
from almanac._core.values import Key, decode_headers, decode_time, encode_headers, encode_key
from almanac._events.address import Address
from almanac._events.events import HasPayload, enum_names
from almanac._events.job import WORKFLOW_PREFIX
from almanac._method import Method, Response
from almanac._tasks.backend import Backend
from almanac._tasks.format import GROUP
from almanac._transport.retry import Effect

_Retriable = Literal["dead", "backoff", "snoozed"]
_Cancellable = Literal["pending", "ready", "running", "backoff", "snoozed"]
_Countable = Literal[_Cancellable, "dead"]
JobState = Literal[_Countable, "succeeded", "expired"]
_KeyFilter = Key | EllipsisType
_Paged = TypeVar("_Paged", api.JobsCountRequest, api.JobsListRequest, api.JobsChangeRequest)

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
    """When the job died, succeeded or expired."""
    cancelling: bool


class AsyncJobs:
    """The jobs of a queue. Each call selects those in `state`, which is one state or several.

    `task` narrows that to one task or workflow, and `key` to one ordering key. `succeeded` and
    `expired` can only be listed, and only alone. A queue that does not exist yet has no jobs, and
    the calls do not create it.

    After an error of a change, its `changed` counts the completed batches, and another call does
    the rest.
    """

    def __init__(self, client: Backend, queue: str) -> None:
        self._client = client
        self._queue = queue

    async def count(
        self, *, state: _Countable | Iterable[_Countable], task: str | None = None, key: _KeyFilter = ...
    ) -> int:
        """Return the number of selected jobs. The time grows with the jobs in these states."""
        request = api.JobsCountRequest(
            topic=self._queue, group=GROUP, selector=_selector(state, task, key, get_args(_Countable))
        )
        total = 0
        while True:
            page = await self._page(api.Jobs.Count, request)
            total += page.count
            if not page.token:
                return total
            request.token = page.token

    async def list(
        self, *, state: JobState | Iterable[JobState], task: str | None = None, key: _KeyFilter = ...
    ) -> AsyncGenerator[ListedJob, None]:
        """Iterate over the selected jobs. One that changes its state may appear twice or never."""
        request = api.JobsListRequest(
            topic=self._queue, group=GROUP, selector=_selector(state, task, key, get_args(JobState))
        )
        while True:
            page = await self._page(api.Jobs.List, request)
            for job in page.jobs:
                yield _decode(self._queue, job)
            if not page.token:
                return
            request.token = page.token

    async def retry(
        self, *, state: _Retriable | Iterable[_Retriable], task: str | None = None, key: _KeyFilter = ...
    ) -> JobsChanged:
        """Make the selected jobs ready now. A dead one gets all its attempts again."""
        return await self._change(api.JOB_ACTION_RETRY, _selector(state, task, key, get_args(_Retriable)))

    async def cancel(
        self,
        *,
        state: _Cancellable | Iterable[_Cancellable],
        task: str | EllipsisType = ...,
        key: _KeyFilter = ...,
        force: bool = False,
    ) -> JobsChanged:
        """Cancel the selected jobs. It also needs the permission to publish.

        A started workflow gets `Cancelled`, and can clean up. `force` ends it at once instead.
        Dead jobs cannot be selected; delete them.
        """
        if task is None:
            raise _invalid_task(task)
        name = None if task is ... else task
        selector = _selector(state, name, key, get_args(_Cancellable), remedy="; use `jobs.delete` for dead jobs")
        return await self._change(api.JOB_ACTION_CANCEL, selector, force=force)

    async def delete(self, *, state: Literal["dead"], task: str | None = None, key: _KeyFilter = ...) -> JobsChanged:
        """Delete dead jobs, which frees their IDs for unique jobs. Cancel other jobs instead."""
        return await self._change(api.JOB_ACTION_PURGE, _selector(state, task, key, ["dead"]))

    async def _change(self, action: int, selector: api.JobSelector, *, force: bool = False) -> JobsChanged:
        request = api.JobsChangeRequest(topic=self._queue, group=GROUP, selector=selector, action=action, force=force)
        changed = 0
        cancelling = 0
        left: Counter[str] = Counter()
        while True:
            try:
                batch = await self._page(api.Jobs.Change, request, Effect.IDEMPOTENT_WRITE)
            except AlmanacError as error:
                error.changed = JobsChanged(changed, dict(left), cancelling)
                raise
            changed += batch.changed
            cancelling += batch.cancelling
            for entry in batch.left:
                left[entry.reason] += entry.count
            if not batch.token:
                return JobsChanged(changed, dict(left), cancelling)
            request.token = batch.token

    async def _page(self, method: Method[_Paged, Response], request: _Paged, effect: Effect = Effect.READ) -> Response:
        """Return an empty response for a queue that does not exist yet."""
        call = partial(self._client._session.call, method, request, effect, patient=bool(request.token))
        try:
            return await call()
        except AlmanacError as error:
            if request.token or error.reason != "not_found":
                raise
        # If there are jobs, either the queue has just been created, or its producer may not
        # create the group.
        return await call() if await self._has_events() else method.response()

    async def _has_events(self) -> bool:
        try:
            async with aclosing(self._client.list_events(self._queue, state="all")) as events:
                return await anext(events, None) is not None
        except AlmanacError as error:
            if error.reason != "not_found":
                raise
            return False


def _selector(
    state: str | Iterable[str], task: str | None, key: _KeyFilter, allowed: Sequence[str], remedy: str = ""
) -> api.JobSelector:
    """Reject empty values, so that a variable that was not set never selects more jobs."""
    names = [state] if isinstance(state, str) else list(state or ())
    if not names or not all(name in allowed for name in names):
        raise ValueError(f"`state` must be one or more of {', '.join(allowed)}, but is {state!r}{remedy}")
    if task is not None and not (isinstance(task, str) and task):
        raise _invalid_task(task)
    if key is not ... and not key:
        raise ValueError(f"`key` must be an ordering key, but is {key!r}; omit it to select the jobs of all keys")
    return api.JobSelector(
        states=[_STATE_NUMBERS[name] for name in names],
        headers=encode_headers({"task": task} if task else None),
        ordering_key=None if key is ... else encode_key(key),
    )


def _invalid_task(task: object) -> ValueError:
    return ValueError(f"`task` must be a task's name, but is {task!r}; omit it to select the jobs of all tasks")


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

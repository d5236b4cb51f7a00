"""The queues, tasks and handles of the asyncio client."""

import asyncio
import inspect
from collections.abc import Awaitable, Callable, Iterable
from typing import TYPE_CHECKING, Any, Generic, ParamSpec, TypeVar, overload

from almanac import _database, _outbox, _records, _serving, api
from almanac._conversion import PLAIN, Converter
from almanac._encoding import Duration
from almanac._errors import AlmanacError
from almanac._events import CancelOutcome, NewEvent
from almanac._queues import QueueSpec, TaskOptions
from almanac._records import JobError, JobInfo, SignalOutcome
from almanac._results import within
from almanac._retry import backoff
from almanac._steps import AsyncJob
from almanac._task import BaseTask, Call, DatabaseOption, assign_id, database_of, events_of, load_outcomes
from almanac._task_format import GROUP, Address
from almanac._transaction import AsyncTransaction
from almanac._warnings import warn_once

if TYPE_CHECKING:
    from typing_extensions import Unpack

    from almanac._client import AsyncAlmanac

P = ParamSpec("P")
R = TypeVar("R")


class AsyncHandle(Generic[R]):
    """Refers to a job. In any process, `almanac.handle(str(handle))` rebuilds it."""

    def __init__(
        self, client: "AsyncAlmanac", job: Address, duplicate: bool | None = None, converter: Converter = PLAIN
    ) -> None:
        self.id = job.id
        self.duplicate = duplicate
        """Whether the job was dropped, because its ID was taken. The handle then refers to the
        earlier job. It is None if that is not known, as in a transaction."""
        self._client = client
        self._job = job
        self._converter = converter

    async def result(self, timeout: Duration | None = None) -> R:
        """Wait until the job has ended, and return its result, or raise `JobError`.

        It also waits while the job is unknown, because it may still be in an outbox.
        """
        result: R = self._converter.load_result(await within(timeout, self._wait))
        return result

    async def info(self) -> JobInfo:
        """Return the job's status and progress."""
        try:
            return await self._client.get_job(self._job.queue, GROUP, id=self.id, key=self._job.key)
        except AlmanacError as error:
            if error.reason != "not_found":
                raise
            return _records.decode_info(api.JobRecord(status=api.JOB_STATUS_UNKNOWN))

    async def cancel(
        self, *, transaction: AsyncTransaction | None = None, **options: "Unpack[DatabaseOption]"
    ) -> CancelOutcome | None:
        """Cancel the job. In a transaction or through a database, the outcome is not known."""
        if database := database_of(transaction, options):
            await _database.execute_async(database, _outbox.cancel(self._job))
            return None
        if transaction:
            transaction.cancel(self._job.queue, id=self.id, key=self._job.key, if_unfinished=True)
            return None
        with _outbox.explaining_missing_job():
            outcome = await self._client.cancel(self._job.queue, id=self.id, key=self._job.key)
        if outcome == "not_found":
            warn_once(f"A cancel has found no job in the queue {self._job.queue!r}; {_outbox.MISSING_JOB_REMEDY}")
        return outcome

    @overload
    async def send_signal(self, name: str, value: object = None) -> SignalOutcome: ...
    @overload
    async def send_signal(
        self,
        name: str,
        value: object = None,
        *,
        transaction: AsyncTransaction | None = None,
        **options: "Unpack[DatabaseOption]",
    ) -> SignalOutcome | None: ...
    async def send_signal(
        self,
        name: str,
        value: object = None,
        *,
        transaction: AsyncTransaction | None = None,
        **options: "Unpack[DatabaseOption]",
    ) -> SignalOutcome | None:
        """Send a signal. In a transaction or through a database, the outcome is not known."""
        if database := database_of(transaction, options):
            with _outbox.explaining_old_schema():
                await _database.execute_async(database, _outbox.signal(self._job, name, value))
            return None
        if transaction:
            transaction.send_signal(self._job.queue, name, value, id=self.id, key=self._job.key)
            return None
        with _outbox.explaining_missing_job():
            return await self._client.send_signal(self._job.queue, name, value, id=self.id, key=self._job.key)

    async def _wait(self) -> object:
        misses = 0
        while True:
            try:
                return await self._client.result(self._job.queue, GROUP, id=self.id, key=self._job.key)
            except JobError as error:
                if error.status != "unknown":
                    error.job = str(self)
                    raise
            except AlmanacError as error:
                if error.reason != "not_found":  # The first worker creates the queue.
                    raise
            await asyncio.sleep(backoff(misses))
            misses += 1

    def __str__(self) -> str:
        return str(self._job)


class AsyncTask(BaseTask[P, R, AsyncTransaction]):
    """A kind of job. Calling it runs its function directly."""

    async def __call__(self, /, *args: P.args, **kwargs: P.kwargs) -> R:
        result: R = await self._local_function()(*args, **kwargs)
        return result

    async def enqueue(self, /, *args: P.args, **kwargs: P.kwargs) -> AsyncHandle[R]:
        """Create a job with these arguments, which are stored as JSON."""
        event = self._event(args, kwargs)
        job = assign_id(self._queue, event)
        duplicate = None
        if self._database:
            await _database.execute_async(self._database, _outbox.publish(job.queue, event))
        else:
            duplicate = await publish(self._queue, event, self._transaction)
        return AsyncHandle(self._queue.client, job, duplicate, self._converter)


class AsyncQueue:
    """A topic with the group `workers`, whose events are calls of tasks."""

    def __init__(self, spec: QueueSpec) -> None:
        self.name = spec.name
        self._spec = spec

    def task(
        self, *, name: str | None = None, **options: "Unpack[TaskOptions]"
    ) -> Callable[[Callable[P, Awaitable[R]]], AsyncTask[P, R]]:
        """Return a decorator that declares a task. By default, it has the function's name."""

        def declare(function: Callable[P, Awaitable[R]]) -> AsyncTask[P, R]:
            if not any(map(inspect.iscoroutinefunction, (function, inspect.unwrap(function)))):
                raise TypeError("a task of AsyncAlmanac must be an `async def` function")
            task: AsyncTask[P, R] = AsyncTask(self._spec, function.__name__ if name is None else name, function)
            return task._register(options)

        return declare

    def reference(self, name: str) -> AsyncTask[..., Any]:
        """Return a task whose code is in another program. Annotate the variable with its types."""
        return AsyncTask(self._spec, name, None)

    async def enqueue_many(self, calls: Iterable[Call[R]]) -> list[AsyncHandle[R]]:
        """Create up to 10,000 jobs in one request. It fails as `publish_many` does."""
        calls = list(calls)
        events = events_of(self._spec, calls)
        jobs = [assign_id(self._spec, event) for event in events]
        if len(set(jobs)) < len(jobs):
            raise ValueError("several jobs cannot share one id")
        await self._spec.create()
        with self._spec.noting_failure():
            results = await self._spec.client.publish_many(self.name, events)
        return [
            AsyncHandle(self._spec.client, job, result.outcome == "duplicate", call._converter)
            for call, job, result in zip(calls, jobs, results, strict=True)
        ]

    async def run_all(self, name: str, calls: Iterable[Call[R]]) -> list[R | JobError]:
        """Run up to 1,000 children as a step of the current job, as `AsyncJob.run_all` does."""
        calls = list(calls)
        return load_outcomes(calls, await self._run_all(_serving.current_job(AsyncJob), name, calls))

    async def sync(self, *, prune: bool = False) -> None:
        """Apply the stated settings and cron rules. `prune` deletes rules that the code lacks."""
        await self._spec.sync(prune=prune)

    async def _run_all(self, job: AsyncJob, name: str, calls: Iterable[Call[R]]) -> list[Any]:
        with self._spec.noting_failure():
            return await job._run_all(name, self.name, GROUP, events_of(self._spec, calls), self._spec.create)


async def publish(queue: QueueSpec, event: NewEvent, transaction: AsyncTransaction | None) -> bool | None:
    """Report whether the event is a duplicate, if that is known."""
    await queue.create()
    if transaction:
        transaction._publish(queue.name, event)
        transaction._on_failed_commit.add(queue.note_failure)
        return None
    with queue.noting_failure():
        published = await queue.client._publish(queue.name, event)
    return published.outcome == "duplicate"

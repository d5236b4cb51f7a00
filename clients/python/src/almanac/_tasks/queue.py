"""The queue of the asyncio client."""

import inspect
from collections.abc import AsyncIterable, Awaitable, Callable, Iterable
from functools import partial
from typing import TYPE_CHECKING, Any, Concatenate, ParamSpec, TypeVar, overload

from almanac import api
from almanac._core.errors import AlmanacError
from almanac._core.iterables import collect
from almanac._core.published import Published
from almanac._core.signatures import without_flow
from almanac._events.address import Address
from almanac._events.events import NewEvent
from almanac._steps.async_job import AsyncJob
from almanac._tasks import serve
from almanac._tasks.codec import Codec
from almanac._tasks.handle import AsyncHandle
from almanac._tasks.jobs import AsyncJobs
from almanac._tasks.settings import QueueLimits, QueueSpec, TaskOptions, encode_limits
from almanac._tasks.stats import QueueStats, read_stats
from almanac._tasks.task import AsyncTask, Call, check_decorated, prepare_batch
from almanac._workflows.async_flow import AsyncFlow, run_workflow

if TYPE_CHECKING:
    from typing_extensions import Unpack


P = ParamSpec("P")
R = TypeVar("R")


class AsyncQueue:
    """A topic with the group `workers`, whose events are calls of tasks."""

    def __init__(self, spec: QueueSpec) -> None:
        self.name = spec.name
        self._spec = spec

    @property
    def jobs(self) -> AsyncJobs:
        """Counts, lists, retries, cancels and deletes the queue's jobs."""
        return AsyncJobs(self._spec.client, self.name)

    @overload
    def task(
        self, function: Callable[P, Awaitable[R]], *, name: str | None = None, **options: "Unpack[TaskOptions]"
    ) -> AsyncTask[P, R]: ...
    @overload
    def task(
        self, *, name: str | None = None, **options: "Unpack[TaskOptions]"
    ) -> Callable[[Callable[P, Awaitable[R]]], AsyncTask[P, R]]: ...
    def task(
        self,
        function: Callable[P, Awaitable[R]] | None = None,
        *,
        name: str | None = None,
        **options: "Unpack[TaskOptions]",
    ) -> AsyncTask[P, R] | Callable[[Callable[P, Awaitable[R]]], AsyncTask[P, R]]:
        """Declare a task, with or without parentheses. By default, it has the function's name."""

        def declare(function: Callable[P, Awaitable[R]]) -> AsyncTask[P, R]:
            _check_async("task", function)
            task: AsyncTask[P, R] = AsyncTask(self._spec, function.__name__ if name is None else name, function)
            return task._register(function, options)

        return declare if function is None else declare(check_decorated(function))

    @overload
    def workflow(
        self,
        function: Callable[Concatenate[AsyncFlow, P], Awaitable[R]],
        *,
        name: str | None = None,
        **options: "Unpack[TaskOptions]",
    ) -> AsyncTask[P, R]: ...
    @overload
    def workflow(
        self, *, name: str | None = None, **options: "Unpack[TaskOptions]"
    ) -> Callable[[Callable[Concatenate[AsyncFlow, P], Awaitable[R]]], AsyncTask[P, R]]: ...
    def workflow(
        self,
        function: Callable[Concatenate[AsyncFlow, P], Awaitable[R]] | None = None,
        *,
        name: str | None = None,
        **options: "Unpack[TaskOptions]",
    ) -> AsyncTask[P, R] | Callable[[Callable[Concatenate[AsyncFlow, P], Awaitable[R]]], AsyncTask[P, R]]:
        """Declare a workflow, with or without parentheses. Its function takes a flow first.

        `attempts` applies to each step, and `timeout` to each step that has no limit of its own.
        """

        def declare(function: Callable[Concatenate[AsyncFlow, P], Awaitable[R]]) -> AsyncTask[P, R]:
            _check_async("workflow", function)
            own_name = function.__name__ if name is None else name
            task: AsyncTask[P, R] = AsyncTask(self._spec, own_name, without_flow(function), workflow=True)
            codec = Codec(own_name, without_flow(function), task._converter)
            return task._register(partial(_run_workflow, function, codec), options)

        return declare if function is None else declare(check_decorated(function))

    def reference(self, name: str, *, workflow: bool = False) -> AsyncTask[..., Any]:
        """Return a task whose code is in another program. Annotate the variable with its types."""
        return AsyncTask(self._spec, name, None, workflow=workflow)

    async def enqueue_many(self, calls: Iterable[Call[R]] | AsyncIterable[Call[R]]) -> list[AsyncHandle[R]]:
        """Create up to 10,000 jobs in one request. It fails as `publish_many` does."""
        calls = await collect(calls)
        batch = prepare_batch(self._spec, calls)
        return self._handles(calls, batch, await self._publish(list(batch.values())))

    async def sync(self, *, prune: bool = False) -> None:
        """Apply the stated settings and cron rules. `prune` deletes rules that the code lacks."""
        await self._spec.sync(prune=prune)

    async def stats(self) -> QueueStats:
        """Return the numbers of jobs and the limits, in one cheap request. It creates nothing."""
        return await read_stats(self._spec.client._session, self.name)

    async def pause(self) -> None:
        """Let no worker start a job until `resume`. Running jobs finish, and enqueues work."""
        await self._spec.alter(api.GroupPolicy(paused=True))

    async def resume(self) -> None:
        """End a pause."""
        await self._spec.alter(api.GroupPolicy(paused=False))

    async def set_limits(self, **limits: "Unpack[QueueLimits]") -> None:
        """Change limits for all workers. An omitted one stays, and 0 removes one.

        `rate` is text such as "5/m", or a number of jobs per second. A limit that the queue's
        declaration states applies again when a worker starts.
        """
        await self._spec.alter(encode_limits(limits))

    async def _publish(self, events: list[NewEvent]) -> list[bool]:
        """Report which events are duplicates."""
        publish = partial(self._spec.client.publish_many, self.name, events)
        results = await self._spec.use(publish, may_repeat=lambda error: not _has_accepted_unique(events, error))
        return [result.outcome == "duplicate" for result in results]

    def _handles(
        self, calls: Iterable[Call[R]], jobs: Iterable[Address], duplicates: Iterable[bool | None]
    ) -> list[AsyncHandle[R]]:
        return [
            AsyncHandle(self._spec.client, job, duplicate, call._converter)
            for call, job, duplicate in zip(calls, jobs, duplicates, strict=True)
        ]


def _has_accepted_unique(events: list[NewEvent], error: AlmanacError) -> bool:
    """Such a job may have ended already, so a new request would start it again."""
    results = zip(events, error.results, strict=False)
    return any(event.unique and isinstance(result, Published) for event, result in results)


def _check_async(kind: str, function: Callable[..., object]) -> None:
    if not any(map(inspect.iscoroutinefunction, (function, inspect.unwrap(function)))):
        raise TypeError(f"a {kind} of AsyncAlmanac must be an `async def` function")


async def _run_workflow(function: Callable[..., Awaitable[object]], codec: Codec) -> object:
    return await run_workflow(serve.current_job(AsyncJob), function, codec)

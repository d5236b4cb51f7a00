"""The queues, tasks and handles of the blocking client.

SQL and the conversion of values run on the calling thread.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Concatenate, ParamSpec, TypeVar, overload

from almanac._blocking.bridge import Wrapper, blocking, run
from almanac._blocking.flow import Flow, run_workflow
from almanac._blocking.job import Transaction
from almanac._blocking.jobs import Jobs
from almanac._core.callbacks import check_handler
from almanac._core.effects import check_effect
from almanac._core.signatures import without_flow
from almanac._core.values import Duration
from almanac._events.address import Address
from almanac._events.events import CancelOutcome, NewEvent
from almanac._events.records import SignalOutcome
from almanac._events.results import within
from almanac._tasks import outbox
from almanac._tasks.codec import Codec
from almanac._tasks.database import DatabaseOption, database_of, execute
from almanac._tasks.handle import AsyncHandle, check_force
from almanac._tasks.queue import AsyncQueue
from almanac._tasks.settings import TaskOptions
from almanac._tasks.task import BaseTask, Call, assign_id, check_decorated, prepare_batch, publish

if TYPE_CHECKING:
    from typing_extensions import Unpack

P = ParamSpec("P")
R = TypeVar("R")


class Handle(Wrapper[AsyncHandle[R]]):
    """Refers to a job. In any process, `almanac.handle(str(handle))` rebuilds it."""

    def __init__(self, handle: AsyncHandle[R]) -> None:
        self.id = handle.id
        self.duplicate = handle.duplicate
        """Whether the job was dropped, because its ID was taken. The handle then refers to the
        earlier job. It is None if that is not known, as in a transaction."""
        self._async = handle

    info = blocking(AsyncHandle[Any].info)

    def result(self, timeout: Duration | None = None) -> R:
        """Wait until the job has ended, and return its result, or raise `JobError`.

        It also waits while the job is unknown, because it may still be in an outbox. It fails with
        `invalid_argument` if the handle comes from an enqueue with both `id` and `database`.
        """
        result: R = self._async._converter.load_result(run(within(timeout, self._async._wait)))
        return result

    def cancel(
        self, *, force: bool = False, transaction: Transaction | None = None, **options: "Unpack[DatabaseOption]"
    ) -> CancelOutcome | None:
        """Cancel the job. In a transaction or through a database, the outcome is not known.

        A started workflow gets `Cancelled`, and can clean up. `force` ends it at once instead.
        """
        check_force(force, transaction or options.get("database"))
        if database := database_of(transaction, options):
            execute(database, outbox.cancel(self._async._job))
            return None
        return run(self._async.cancel(force=force, transaction=transaction._async if transaction else None))

    @overload
    def send_signal(self, name: str, value: object = None) -> SignalOutcome: ...
    @overload
    def send_signal(
        self,
        name: str,
        value: object = None,
        *,
        transaction: Transaction | None = None,
        **options: "Unpack[DatabaseOption]",
    ) -> SignalOutcome | None: ...
    def send_signal(
        self,
        name: str,
        value: object = None,
        *,
        transaction: Transaction | None = None,
        **options: "Unpack[DatabaseOption]",
    ) -> SignalOutcome | None:
        """Send a signal. In a transaction or through a database, the outcome is not known."""
        check_effect("sends a signal")
        if database := database_of(transaction, options):
            with outbox.explaining_old_schema():
                execute(database, outbox.signal(self._async._job, name, value))
            return None
        return run(self._async.send_signal(name, value, transaction=transaction._async if transaction else None))

    def __str__(self) -> str:
        return str(self._async)


class Task(BaseTask[P, R, Transaction]):
    """A kind of job. Calling it runs its function directly, unless it is a workflow."""

    def __call__(self, /, *args: P.args, **kwargs: P.kwargs) -> R:
        result: R = self._local_function()(*args, **kwargs)
        return result

    def enqueue(self, /, *args: P.args, **kwargs: P.kwargs) -> Handle[R]:
        """Create a job with these arguments, which are stored as JSON."""
        event = self._event(args, kwargs)
        job = assign_id(self._queue, event)
        if self._database:
            statement = outbox.publish(job.queue, event)
            return self._send(job, event, partial(execute, self._database, statement))
        transaction = self._transaction._async if self._transaction else None
        return self._send(job, event, lambda: run(publish(self._queue, event, transaction)))

    def signal_or_start(self, name: str, value: object, /, *args: P.args, **kwargs: P.kwargs) -> Handle[R]:
        """Send a signal to the workflow with the `id` of `using`. Start it first if necessary.

        A new job gets the arguments, and its handle has `duplicate` false. If the function returns
        before it has received the signal, the job restarts with them. A workflow that is dead or
        cancelling gets no signal, and the call fails with `workflow_dead` or `workflow_cancelling`.
        """
        job, event, send = self._prepare_signal_or_start(name, value, args, kwargs)
        return self._send(job, event, lambda: run(send()))

    def _send(self, job: Address, event: NewEvent, send: Callable[[], bool | None]) -> Handle[R]:
        """A framework can delay this until its transaction commits."""
        return Handle(self._handle(job, send()))


class Queue(Wrapper[AsyncQueue]):
    """A topic with the group `workers`, whose events are calls of tasks."""

    def __init__(self, queue: AsyncQueue) -> None:
        self.name = queue.name
        self._async = queue
        self._spec = queue._spec

    sync = blocking(AsyncQueue.sync)
    stats = blocking(AsyncQueue.stats)
    pause = blocking(AsyncQueue.pause)
    resume = blocking(AsyncQueue.resume)
    set_limits = blocking(AsyncQueue.set_limits)

    @property
    def jobs(self) -> Jobs:
        """Counts, lists, retries, cancels and deletes the queue's jobs."""
        return Jobs(self._async.jobs)

    @overload
    def task(
        self, function: Callable[P, R], *, name: str | None = None, **options: "Unpack[TaskOptions]"
    ) -> Task[P, R]: ...
    @overload
    def task(
        self, *, name: str | None = None, **options: "Unpack[TaskOptions]"
    ) -> Callable[[Callable[P, R]], Task[P, R]]: ...
    def task(
        self, function: Callable[P, R] | None = None, *, name: str | None = None, **options: "Unpack[TaskOptions]"
    ) -> Task[P, R] | Callable[[Callable[P, R]], Task[P, R]]:
        """Declare a task, with or without parentheses. By default, it has the function's name."""

        def declare(function: Callable[P, R]) -> Task[P, R]:
            check_handler(function, blocking=True)
            task: Task[P, R] = self._new_task(function.__name__ if name is None else name, function)
            return task._register(function, options)

        return declare if function is None else declare(check_decorated(function))

    @overload
    def workflow(
        self,
        function: Callable[Concatenate[Flow, P], R],
        *,
        name: str | None = None,
        **options: "Unpack[TaskOptions]",
    ) -> Task[P, R]: ...
    @overload
    def workflow(
        self, *, name: str | None = None, **options: "Unpack[TaskOptions]"
    ) -> Callable[[Callable[Concatenate[Flow, P], R]], Task[P, R]]: ...
    def workflow(
        self,
        function: Callable[Concatenate[Flow, P], R] | None = None,
        *,
        name: str | None = None,
        **options: "Unpack[TaskOptions]",
    ) -> Task[P, R] | Callable[[Callable[Concatenate[Flow, P], R]], Task[P, R]]:
        """Declare a workflow, with or without parentheses. Its function takes a flow first.

        `attempts` applies to each step, and `timeout` to each step that has no limit of its own.
        """

        def declare(function: Callable[Concatenate[Flow, P], R]) -> Task[P, R]:
            check_handler(function, blocking=True)
            own_name = function.__name__ if name is None else name
            task: Task[P, R] = self._new_task(own_name, without_flow(function), workflow=True)
            codec = Codec(own_name, without_flow(function), task._converter)
            return task._register(partial(run_workflow, function, codec), options)

        return declare if function is None else declare(check_decorated(function))

    def reference(self, name: str, *, workflow: bool = False) -> Task[..., Any]:
        """Return a task whose code is in another program. Annotate the variable with its types."""
        return self._new_task(name, None, workflow=workflow)

    def enqueue_many(self, calls: Iterable[Call[R]]) -> list[Handle[R]]:
        """Create up to 10,000 jobs in one request. It fails as `publish_many` does."""
        calls = list(calls)
        batch = prepare_batch(self._spec, calls)
        return [Handle(handle) for handle in self._async._handles(calls, batch, self._send(batch))]

    def _new_task(self, name: str, function: Callable[..., Any] | None, *, workflow: bool = False) -> Task[Any, Any]:
        return Task(self._spec, name, function, workflow=workflow)

    def _send(self, batch: Mapping[Address, NewEvent]) -> Sequence[bool | None]:
        """Report which jobs are duplicates. A framework can delay this until its commit."""
        return run(self._async._publish(list(batch.values())))

"""The task of the asyncio client, and the base class that it shares with the blocking one."""

import copy
from collections.abc import Callable, Coroutine, Iterable
from dataclasses import dataclass
from datetime import datetime
from functools import partial
from typing import TYPE_CHECKING, Any, Generic, ParamSpec, TypedDict, TypeVar

from almanac import api
from almanac._core.effects import check_effect
from almanac._core.job_headers import JOB_HEADERS, encode_attempts, encode_expires
from almanac._core.misuse import mark_misuse
from almanac._core.options import check_options
from almanac._core.signatures import check_arguments
from almanac._core.values import Duration, Headers, Key, MessageId, encode_id, encode_key
from almanac._events import records
from almanac._events.address import Address
from almanac._events.events import NewEvent, Uniqueness, check_unique
from almanac._events.job import WORKFLOW_PREFIX, step_key_for
from almanac._events.records import JobError
from almanac._tasks import outbox
from almanac._tasks.conversion import PLAIN, Converter
from almanac._tasks.database import Connection, DatabaseOption, check_destination, database_of, execute_async
from almanac._tasks.format import BYTES_HEADER, RESULT_BYTES_HEADER, new_id
from almanac._tasks.handle import AsyncHandle
from almanac._tasks.settings import QueueSpec, TaskOptions
from almanac._tasks.signal_or_start import deliver, encode_start
from almanac._tasks.unset import add_unset
from almanac._transactions.transaction import AsyncTransaction
from almanac._workflows.calls import Reading

if TYPE_CHECKING:
    from typing_extensions import Self, Unpack

P = ParamSpec("P")
R = TypeVar("R")
Tx = TypeVar("Tx")
F = TypeVar("F")

Send = Callable[[], Coroutine[Any, Any, bool | None]]
"""Sends a job that is already encoded. It reports whether that is a duplicate, if it knows."""

_SEED_HEADER = "almanac-seed"
_ORIGIN_HEADER = "almanac-origin"
_MAX_HEADERS = 1024
_MAX_HEADER_BYTES = 4 * 1024 * 1024


class JobOptions(TypedDict, total=False):
    """The keyword arguments of `using` that `NewEvent` describes."""

    id: MessageId | None
    key: Key | None
    headers: Headers | None
    delay: Duration | None
    at: datetime | None
    replace: bool
    unique: Uniqueness | None


class _UsingOptions(JobOptions, DatabaseOption, total=False):
    attempts: int | None
    expires: Duration | None


@dataclass(frozen=True, slots=True)
class Call(Generic[R]):
    """A task with its arguments and options, for `enqueue_many` and a flow's `run_all`."""

    _queue: QueueSpec
    _event: NewEvent
    _converter: Converter = PLAIN
    _loss: str = ""
    """Why the arguments are refused. `prepare` cannot raise that, because replays call it too."""

    def _checked_event(self) -> NewEvent:
        if self._loss:
            raise TypeError(self._loss)
        return self._event

    def _load(self, outcome: object, reading: Reading) -> R | JobError:
        return outcome if isinstance(outcome, JobError) else self._converter.with_reading(reading).load_result(outcome)


class BaseTask(Generic[P, R, Tx]):
    def __init__(
        self, queue: QueueSpec, name: str, function: Callable[P, Any] | None, *, workflow: bool = False
    ) -> None:
        if not isinstance(name, str) or not name:
            raise ValueError(f"a task's name must be text, but is {name!r}")
        if name.startswith(WORKFLOW_PREFIX):
            raise ValueError(f"the prefix of the name {name!r} is reserved; declare a workflow, or pass workflow=True")
        self.name = name
        self._header = WORKFLOW_PREFIX + name if workflow else name
        self._queue = queue
        self._function = function
        self._converter = queue.new_converter(name, function)
        self._options: JobOptions = {}
        self._attempts: Headers = {}
        self._expiry: Headers = {}
        self._transaction: Tx | None = None
        self._database: Connection | None = None

    def using(self, *, transaction: Tx | None = None, **options: "Unpack[_UsingOptions]") -> "Self":
        """Return a copy of the task that enqueues with these options.

        Its jobs commit with Almanac's `transaction`, or with the open transaction of the
        PostgreSQL connection or session `database`.

        An asynchronous `database` needs `AsyncAlmanac`. A pool or an engine is refused. The job
        waits in the outbox until a worker or `sync` has created the queue.

        With `unique="unfinished"`, the `id` is taken only while its job is unfinished. A running
        job can miss the change for which a duplicate was enqueued. The option does not work
        with `database`, or for children.

        `attempts` replaces the task's number. No attempt starts more than `expires` after the due
        time, unless the job has stored a step. The job is then cancelled as expired, or is dead if
        an attempt has failed.
        """
        check_options(options, _UsingOptions)
        if "task" in (options.get("headers") or ()):
            raise ValueError("the header `task` is reserved for the task's name")
        task = copy.copy(self)
        task._transaction = transaction or self._transaction
        if "database" in options:
            database = options.pop("database") or self._database
            task._database = database_of(task._transaction, {"database": database})
        check_destination(task._transaction, task._database)
        if "attempts" in options:
            task._attempts = encode_attempts(options.pop("attempts"))
        if "expires" in options:
            task._expiry = encode_expires(options.pop("expires"))
        task._options = self._options | options
        if earlier_headers := self._options.get("headers"):
            task._options["headers"] = {**earlier_headers, **(options.get("headers") or {})}
        return task

    def prepare(self, /, *args: P.args, **kwargs: P.kwargs) -> Call[R]:
        """Return a call for the queue's `enqueue_many`, or for a flow's `run_all`."""
        if self._transaction or self._database:
            raise ValueError("a prepared call cannot have a transaction or a database; use `enqueue` for each job")
        return self._call(args, kwargs)

    def _register(self, run: Callable[..., object], options: TaskOptions) -> "Self":
        assert self._function
        if "cron" in options:
            check_arguments(self._function, (), {})  # A cron rule passes no arguments.
        self._queue.add(self._header, self._function, run, self._converter, options)
        return self

    def _local_function(self) -> Callable[P, Any]:
        if self._header != self.name:
            raise TypeError(f"the workflow {self.name} runs only in a worker; use `enqueue`")
        if not self._function:
            raise TypeError(f"the task {self.name} is only a reference; use `enqueue`")
        return self._function

    def _event(self, args: tuple[object, ...], kwargs: dict[str, object]) -> NewEvent:
        check_effect("enqueues")
        return self._call(args, kwargs)._checked_event()

    def _call(self, args: tuple[object, ...], kwargs: dict[str, object]) -> Call[R]:
        if self._function:
            check_arguments(self._function, args, kwargs)
        dumped = self._converter.dump_arguments(args, kwargs)
        payload, loss = dumped.encode(self.name)
        event = NewEvent(payload, **self._options)
        if event.id == "" or (event.replace and event.id is None):
            raise ValueError("`id` must not be empty, and `replace` needs one")
        check_unique(event)  # Later, a generated ID would hide that the caller has given none.
        # A job that passes on its headers must not pass on its limits.
        given = {name: value for name, value in (event.headers or {}).items() if name not in JOB_HEADERS}
        headers = {**given, **self._attempts, **self._expiry, "task": self._header}
        if dumped.has_text_bytes:
            headers[BYTES_HEADER] = "text"
        if self._converter.reads_result_as_text():
            headers[RESULT_BYTES_HEADER] = "text"
        event.headers = add_unset(headers, payload, dumped.unset)
        return Call(self._queue, event, self._converter, loss)

    def _handle(self, job: Address, duplicate: bool | None) -> AsyncHandle[R]:
        may_lag = bool(self._database) and self._options.get("id") is not None
        return AsyncHandle(self._queue.client, job, duplicate, self._converter, may_lag)

    def _prepare_signal_or_start(
        self, name: str, value: object, args: tuple[object, ...], kwargs: dict[str, object]
    ) -> tuple[Address, NewEvent, Send]:
        """Check and encode everything on the caller's thread, so that a mistake starts no job."""
        if self._header == self.name:
            raise TypeError(f"`signal_or_start` needs a workflow, but {self.name} is a task; use `enqueue`")
        if self._transaction or self._database:
            raise ValueError(
                "`signal_or_start` cannot have a transaction or a database, because it needs the signal's outcome; "
                "call it after the commit"
            )
        if self._options.get("replace") or not encode_id(self._options.get("id")):
            raise ValueError("`signal_or_start` needs `using(id=...)` without `replace`, to find the running workflow")
        event = self._event(args, kwargs)
        event.unique = "unfinished"
        # The signal needs a reader, so even a repeated step starts a job after a cancel.
        job = assign_id(self._queue, event, seeded=False)
        signal = records.encode_signal(job.queue, api.EventRef(), name, value)
        signal.start = encode_start(event)
        return job, event, partial(deliver, self._queue, job, event, signal)

    def __repr__(self) -> str:
        return f"<Task {self.name} of {self._queue.name}>"


def check_decorated(function: F) -> F:
    """Explain `@queue.task("name")`, which other libraries accept."""
    if not callable(function):
        raise TypeError(f"the first argument must be a function, but is {function!r}; pass a name as name=")
    return function


def assign_id(queue: QueueSpec, event: NewEvent, *, seeded: bool = True) -> Address:
    chosen_id = encode_id(event.id)
    event.id = chosen_id or new_id()
    job = Address(queue.name, event.id, b"" if event.key is None else encode_key(event.key))
    if chosen_id and seeded:
        _add_seed(event, job)
    return job


def _add_seed(event: NewEvent, job: Address) -> None:
    """Let the cluster recognize the job if its step runs again after a cancel or a restore."""
    step_key = step_key_for(job.id)
    own = event.headers or {}
    # Successive jobs with one ID must not share their idempotency keys, which a seed determines.
    reuses_id = event.replace or event.unique is not None
    header = _ORIGIN_HEADER if reuses_id else _SEED_HEADER
    if not step_key or _SEED_HEADER in own or header in own:
        return
    headers = {**own, header: b"/".join([step_key.encode(), job.key, job.id.encode()])}
    size = sum(len(name.encode()) + len(encode_key(value)) for name, value in headers.items())
    if len(headers) <= _MAX_HEADERS and size <= _MAX_HEADER_BYTES:
        event.headers = headers


def prepare_batch(queue: QueueSpec, calls: Iterable[Call[Any]]) -> dict[Address, NewEvent]:
    """Check the calls of `enqueue_many`, and give each job an ID."""
    check_effect("enqueues")
    batch = {}
    for call in calls:
        if not isinstance(call, Call) or call._queue.name != queue.name:
            raise mark_misuse(ValueError(f"each call must come from `prepare` of a task of the queue {queue.name!r}"))
        event = copy.copy(call._checked_event())
        job = assign_id(queue, event)
        if job in batch:
            raise ValueError("several jobs cannot share one id")
        batch[job] = event
    return batch


class AsyncTask(BaseTask[P, R, AsyncTransaction]):
    """A kind of job. Calling it runs its function directly, unless it is a workflow."""

    async def __call__(self, /, *args: P.args, **kwargs: P.kwargs) -> R:
        result: R = await self._local_function()(*args, **kwargs)
        return result

    async def enqueue(self, /, *args: P.args, **kwargs: P.kwargs) -> AsyncHandle[R]:
        """Create a job with these arguments, which are stored as JSON."""
        event = self._event(args, kwargs)
        job = assign_id(self._queue, event)
        duplicate = None
        if self._database:
            await execute_async(self._database, outbox.publish(job.queue, event))
        else:
            duplicate = await publish(self._queue, event, self._transaction)
        return self._handle(job, duplicate)

    async def signal_or_start(self, name: str, value: object, /, *args: P.args, **kwargs: P.kwargs) -> AsyncHandle[R]:
        """Send a signal to the workflow with the `id` of `using`. Start it first if necessary.

        A new job gets the arguments, and its handle has `duplicate` false. If the function returns
        before it has received the signal, the job restarts with them. A workflow that is dead or
        cancelling gets no signal, and the call fails with `workflow_dead` or `workflow_cancelling`.
        """
        job, _, send = self._prepare_signal_or_start(name, value, args, kwargs)
        return self._handle(job, await send())


async def publish(queue: QueueSpec, event: NewEvent, transaction: AsyncTransaction | None) -> bool | None:
    """Report whether the event is a duplicate, if that is known."""
    if transaction:
        await queue.create()
        transaction._publish(queue.name, event)
        transaction._on_failed_commit.add(queue.note_failure)
        return None
    published = await queue.use(lambda: queue.client._publish(queue.name, event))
    return published.outcome == "duplicate"

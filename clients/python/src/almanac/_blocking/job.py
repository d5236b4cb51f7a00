"""What blocking handlers and transactions receive."""

from collections.abc import Callable, Generator
from functools import partial
from typing import Any, ParamSpec, TypeVar

from almanac._blocking.bridge import Wrapper, blocking, direct, iterate, run_with_callback
from almanac._core.callbacks import call_blocking
from almanac._core.misuse import bind_step, invoke_step
from almanac._core.values import Key
from almanac._events import records
from almanac._events.job import Job
from almanac._keys.keys import Entry, span
from almanac._steps.async_job import AsyncJob
from almanac._transactions.transaction import AsyncTransaction

T = TypeVar("T")
P = ParamSpec("P")


class Transaction(Wrapper[AsyncTransaction]):
    """Reads from one snapshot, sees its own writes, and buffers all changes until the commit."""

    def __init__(self, transaction: AsyncTransaction) -> None:
        self._async = transaction

    get = blocking(AsyncTransaction.get)
    put = direct(AsyncTransaction.put)
    delete = direct(AsyncTransaction.delete)
    publish = direct(AsyncTransaction.publish)
    cancel = direct(AsyncTransaction.cancel)
    reschedule = direct(AsyncTransaction.reschedule)
    send_signal = direct(AsyncTransaction.send_signal)

    def scan(
        self,
        *,
        prefix: Key | None = None,
        start: Key | None = None,
        end: Key | None = None,
        reverse: bool = False,
        keyspace: str | None = None,
    ) -> Generator[Entry, None, None]:
        """Iterate over keys in order. The loop may write keys, but does not visit those it adds."""
        with self._async._scanning(keyspace, *span(prefix, start, end), reverse=reverse) as (source, visit):
            for stored in iterate(source):
                yield from visit(stored)


class BlockingJob(Job, Wrapper[AsyncJob]):
    """The job that a blocking handler receives, with the methods of `AsyncJob`."""

    __slots__ = ("_async", "_before_step")

    def __init__(self, job: AsyncJob) -> None:
        self.__dict__ = job.__dict__  # The worker changes attributes such as `lost`.
        self._async = job
        self._before_step: Callable[[str], None] = lambda name: None  # A framework may refuse a step.

    progress = blocking(AsyncJob.progress)

    def step(self, name: str, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Call a function at least once, and store its value. Later attempts get that value."""
        self._before_step(name)
        bound = bind_step(function, *args, **kwargs)
        body = partial(self._call_in_step, name, lambda _: bound())
        value: T = run_with_callback(partial(self._async._step, name), body)
        return value

    def transaction(self, name: str, function: Callable[[Transaction], T]) -> T:
        """Run a transaction as a step. Its writes and its value commit together, exactly once."""
        self._before_step(name)
        body = partial(self._call_in_step, name, lambda tx: invoke_step(function, Transaction(tx)))
        value: T = run_with_callback(partial(self._async._transaction, name), body)
        return value

    def _call_in_step(self, name: str, function: Callable[[Any], object], argument: object) -> bytes:
        with self._inside_step(self._async._key_of(name)):
            return records.encode_step(name, call_blocking(function, argument, is_step=True))

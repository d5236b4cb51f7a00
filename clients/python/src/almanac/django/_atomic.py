"""Makes the calls of references and handles depend on the commit of Django's `atomic()`."""

from collections.abc import Callable
from functools import partial
from typing import Any, TypeVar

from django.db import connections

from almanac import Handle, Task, Transaction, api
from almanac._events import records
from almanac._tasks.database import Statement
from almanac._tasks.handle import AsyncHandle
from almanac._tasks.task import Send

T = TypeVar("T")


def when_committed(action: Callable[[], T], outbox: str | None = None) -> T | None:
    """Call a function once all open transactions have committed. Return its value if that is now.

    A function that writes to the database `outbox` joins the transaction of that, if it has one.
    """
    waiting = {connection.alias for connection in connections.all(initialized_only=True) if _is_atomic(connection)}
    if not waiting or outbox in waiting:
        return action()

    def note_commit(alias: str) -> None:
        waiting.remove(alias)
        if not waiting:
            action()

    for alias in waiting:
        connections[alias].on_commit(partial(note_commit, alias))
    return None


def _is_atomic(connection: Any) -> bool:
    """The blocks of a `TestCase` never commit, and are not part of the code under test."""
    return any(not getattr(block, "_from_testcase", False) for block in connection.atomic_blocks)


class AtomicHandle(Handle[Any]):
    """A call that states its `transaction` or `database` uses only that."""

    def __init__(self, handle: AsyncHandle[Any], outbox: str | None) -> None:
        super().__init__(handle)
        self._outbox = outbox

    def cancel(self, *, force: bool = False, transaction: Transaction | None = None, **options: Any) -> Any:
        cancel = partial(super().cancel, force=force, transaction=transaction, **options)
        if transaction or options:
            return cancel()
        return when_committed(cancel) if force else self._commit(cancel)  # The outbox cannot force a cancel.

    def send_signal(
        self, name: str, value: object = None, *, transaction: Transaction | None = None, **options: Any
    ) -> Any:
        if transaction or options:
            return super().send_signal(name, value, transaction=transaction, **options)
        # An invalid signal must fail before the commit, and the caller may change the value.
        copy = records.decode(records.encode_signal(self._async._job.queue, api.EventRef(), name, value).value)
        return self._commit(partial(super().send_signal, name, copy))

    def _commit(self, call: Callable[..., object]) -> object:
        if self._outbox:
            call = partial(call, database=connections[self._outbox])
        return when_committed(call, self._outbox)


class AtomicTask(Task[..., Any]):
    """A reference. One that states its `transaction` or `database` uses only that."""

    _outbox: str | None = None

    def enqueue(self, /, *args: Any, **kwargs: Any) -> AtomicHandle:
        task = self
        # The outbox has no unique jobs.
        if self._outbox and not (self._transaction or self._database or self._options.get("unique")):
            task = self.using(database=connections[self._outbox])
        return AtomicHandle(Task.enqueue(task, *args, **kwargs)._async, self._outbox)

    def signal_or_start(self, name: str, value: object, /, *args: Any, **kwargs: Any) -> AtomicHandle:
        return AtomicHandle(super().signal_or_start(name, value, *args, **kwargs)._async, self._outbox)

    def _send(self, send: Send) -> bool | None:
        send_now = partial(super()._send, send)
        return send_now() if self._transaction else when_committed(send_now)

    def _execute(self, statement: Statement) -> None:
        execute_now = partial(super()._execute, statement)
        if self._outbox and self._database is connections[self._outbox]:
            when_committed(execute_now, self._outbox)
        else:
            execute_now()

"""The client, queues, tasks and handles whose calls commit with Django's `atomic()`."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Any

from django.db import connections

from almanac import Almanac, AlmanacError, Call, Handle, NewEvent, Queue, Task, Transaction, api
from almanac._core.values import Duration
from almanac._events import records
from almanac._events.address import Address
from almanac._tasks import outbox
from almanac._tasks.database import execute
from almanac._tasks.handle import AsyncHandle
from almanac._tasks.queue import AsyncQueue
from almanac.django._commits import find_uncommitted, send_when_committed, when_committed


class AtomicHandle(Handle[Any]):
    """A call that states its `transaction` or `database` uses only that."""

    def __init__(self, handle: AsyncHandle[Any], outbox: str | None) -> None:
        super().__init__(handle)
        self._outbox = outbox

    def result(self, timeout: Duration | None = None) -> Any:
        if find_uncommitted(self._async._job):
            raise AlmanacError(
                "invalid_argument",
                f"cannot wait for the job {self} inside the transaction whose commit sends it",
                "wait after atomic(); with ATOMIC_REQUESTS, decorate the view with transaction.non_atomic_requests",
            )
        return super().result(timeout)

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
    _on_sent: Callable[[Address], object] | None = None

    def enqueue(self, /, *args: Any, **kwargs: Any) -> Handle[Any]:
        task = self
        # The outbox has no unique jobs.
        if self._outbox and not (self._transaction or self._database or self._options.get("unique")):
            task = self.using(database=connections[self._outbox])
        return Task.enqueue(task, *args, **kwargs)

    def _send(self, job: Address, event: NewEvent, send: Callable[[], bool | None]) -> AtomicHandle:
        def send_and_report() -> bool | None:
            duplicate = send()
            if self._on_sent:
                self._on_sent(job)
            return duplicate

        uses_outbox = self._outbox and self._database is connections[self._outbox]
        if uses_outbox or not (self._transaction or self._database):
            alias = self._outbox if uses_outbox else None
            duplicate = send_when_committed(self._queue.client, {job: event}, send_and_report, alias)
        else:
            duplicate = send_and_report()
        return AtomicHandle(self._handle(job, duplicate), self._outbox)


class AtomicQueue(Queue):
    """Only its enqueues wait for the commit. Its other calls take effect at once."""

    def __init__(self, queue: AsyncQueue, outbox: str | None) -> None:
        super().__init__(queue)
        self._outbox = outbox

    def enqueue_many(self, calls: Iterable[Call[Any]]) -> list[Handle[Any]]:
        return [AtomicHandle(handle._async, self._outbox) for handle in super().enqueue_many(calls)]

    def _new_task(self, name: str, function: Callable[..., Any] | None, *, workflow: bool = False) -> AtomicTask:
        task = AtomicTask(self._spec, name, function, workflow=workflow)
        task._outbox = self._outbox
        return task

    def _send(self, batch: Mapping[Address, NewEvent]) -> Sequence[bool | None]:
        unknown = [None] * len(batch)
        if not self._outbox or any(event.unique for event in batch.values()):
            return send_when_committed(self._spec.client, batch, partial(super()._send, batch)) or unknown
        for job, event in batch.items():
            write = partial(execute, connections[self._outbox], outbox.publish(job.queue, event))
            send_when_committed(self._spec.client, {job: event}, write, self._outbox)
        return unknown


class AtomicClient(Almanac):
    _outbox: str | None = None

    def queue(self, name: str, **options: Any) -> AtomicQueue:
        return AtomicQueue(self._async.queue(name, **options), self._outbox)

    def handle(self, text: str) -> AtomicHandle:
        return AtomicHandle(self._async.handle(text), self._outbox)

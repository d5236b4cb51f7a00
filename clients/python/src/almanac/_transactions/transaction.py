"""Serializable transactions with optimistic concurrency control."""

import asyncio
import copy
import logging
import time
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterator
from contextlib import aclosing, asynccontextmanager, contextmanager, nullcontext, suppress
from dataclasses import dataclass
from datetime import datetime
from typing import TYPE_CHECKING, NamedTuple, TypeVar

from almanac import api
from almanac._core.callbacks import call_async
from almanac._core.effects import check_effect, check_publish
from almanac._core.errors import AlmanacError
from almanac._core.published import EventRef, PublishOutcome
from almanac._core.values import Duration, Key, MessageId, encode_key, encode_value
from almanac._core.verdicts import JobLost, Snooze
from almanac._events import records
from almanac._events.events import PUBLISH_OUTCOMES, EventOptions, NewEvent, encode_event, encode_ref, encode_reschedule
from almanac._events.job import Job, note_cancel
from almanac._keys import keys
from almanac._keys.keys import Entry
from almanac._transport.retry import Effect, backoff, is_outage
from almanac._transport.session import Session

if TYPE_CHECKING:
    from typing_extensions import Unpack

T = TypeVar("T")

logger = logging.getLogger("almanac")

_OUTDATED = {"conflict", "compacted"}
_CONFLICTS_BEFORE_RESERVING = 2


@dataclass(slots=True)
class PendingPublish:
    """An event that a transaction publishes."""

    outcome: PublishOutcome | None = None
    """The commit sets it. It can remain None if the commit's first response was lost."""


class _Scan(NamedTuple):
    source: AsyncGenerator[Entry, None]
    """It may be read ahead of the caller."""
    visit: Callable[[Entry], Iterator[Entry]]
    """Yields what the caller sees of an entry, if anything. It must keep pace with the caller."""


class AsyncTransaction:
    """Reads from one snapshot, sees its own writes, and buffers all changes until the commit."""

    def __init__(self, session: Session, keyspace: str, *, urgent: bool = False) -> None:
        self._session = session
        self._keyspace = keyspace
        self._snapshot = 0
        self._beginning = asyncio.Lock()
        # Only reads with a result are recorded, because a rejected one would fail the commit.
        self._read_keys: set[tuple[str, bytes]] = set()
        self._read_spans: dict[int, api.RangeRequest] = {}
        self._whole_spans: dict[int, api.RangeRequest] = {}
        self._writes: dict[tuple[str, bytes], Entry | None] = {}
        self._event_items: list[api.TxnItem] = []
        self._publishes: list[PendingPublish] = []
        self._on_failed_commit: set[Callable[[AlmanacError], None]] = set()
        self._request_id = api.RequestId()
        self._outdated: AlmanacError | None = None
        self._last_error: AlmanacError | None = None  # of a read or of the commit
        self._urgent = urgent
        self._ended = False

    async def get(self, key: Key, *, keyspace: str | None = None) -> Entry | None:
        """Return a key, or None if it does not exist."""
        keyspace, key = name = self._resolve(keyspace), encode_key(key)
        if name in self._writes:
            return self._writes[name]
        with self._reading():
            async with self._beginning:
                if not self._snapshot:  # The first read also chooses the snapshot.
                    txn = api.TxnRequest(keyspace=keyspace, then=[api.Op(range=api.RangeRequest(key=key))])
                    first = await self._session.call(api.KV.Txn, txn, patient=True, urgent=self._urgent)
                    self._snapshot = first.revision
                    self._read_keys.add(name)
                    return next(map(keys.entry, first.results[0].range.kvs), None)
            request = api.GetRequest(keyspace=keyspace, key=key, revision=self._snapshot, same_keyspace=True)
            response = await self._session.call(api.KV.Get, request, patient=True, urgent=self._urgent)
        self._read_keys.add(name)
        return keys.entry(response.kv) if response.HasField("kv") else None

    async def scan(
        self,
        *,
        prefix: Key | None = None,
        start: Key | None = None,
        end: Key | None = None,
        reverse: bool = False,
        keyspace: str | None = None,
    ) -> AsyncGenerator[Entry, None]:
        """Iterate over keys in order. The loop may write keys, but does not visit those it adds."""
        with self._scanning(keyspace, *keys.span(prefix, start, end), reverse=reverse) as (source, visit):
            async with aclosing(source):
                async for stored in source:
                    for entry in visit(stored):
                        yield entry

    def put(self, key: Key, value: object, *, keyspace: str | None = None) -> None:
        """Write a key. The value is bytes, text, or any other value as JSON."""
        key = encode_key(key)
        self._writes[self._resolve(keyspace), key] = Entry(key, encode_value(value))

    def delete(self, key: Key, *, keyspace: str | None = None) -> None:
        """Delete a key, if it exists."""
        self._writes[self._resolve(keyspace), encode_key(key)] = None

    def publish(self, topic: str, payload: object = b"", **options: "Unpack[EventOptions]") -> PendingPublish:
        """Publish an event. A duplicate ID does not fail the transaction."""
        check_publish(options.get("id"))
        return self._publish(topic, NewEvent(payload, **options))

    def cancel(
        self,
        topic: str,
        ref: EventRef | None = None,
        *,
        id: MessageId | None = None,
        key: Key | None = None,
        if_pending: bool = False,
        if_unfinished: bool = False,
    ) -> None:
        """Cancel an event. By default, the commit fails if it is not pending.

        With `if_unfinished`, it skips a missing event, and stops a job that is queued, snoozed or
        in backoff. With `if_pending`, it skips both.
        """
        request = api.EventsCancelRequest(topic=topic, events=[encode_ref(ref, id, key)])
        request.events[0].undoes_enqueue = note_cancel(request.events[0].message_id)
        self._add(api.TxnItem(cancel=request, if_pending=if_pending, if_unfinished=if_unfinished))

    def reschedule(
        self,
        topic: str,
        ref: EventRef | None = None,
        *,
        id: MessageId | None = None,
        key: Key | None = None,
        delay: Duration | None = None,
        at: datetime | None = None,
        payload: object = None,
    ) -> None:
        """Change an event's due time. The commit fails if the event is not pending."""
        self._add(api.TxnItem(reschedule=encode_reschedule(topic, encode_ref(ref, id, key), at, delay, payload)))

    def send_signal(
        self,
        topic: str,
        name: str,
        value: object = None,
        *,
        ref: EventRef | None = None,
        id: MessageId | None = None,
        key: Key | None = None,
    ) -> None:
        """Send a signal to an event's jobs. The commit fails if the event does not exist."""
        check_effect("sends a signal")
        self._add(api.TxnItem(signal=records.encode_signal(topic, encode_ref(ref, id, key), name, value)))

    def _publish(self, topic: str, event: NewEvent) -> PendingPublish:
        self._add(api.TxnItem(publish=api.PublishRequest(topic=topic, events=[encode_event(event, self._keyspace)])))
        self._publishes.append(PendingPublish())
        return self._publishes[-1]

    def _add(self, item: api.TxnItem) -> None:
        self._check_open()
        self._event_items.append(item)

    def _check_open(self) -> None:
        if self._ended:
            raise AlmanacError("closed", "the transaction has ended", "use it only until its function returns")

    def _resolve(self, keyspace: str | None) -> str:
        self._check_open()
        return (self._keyspace if keyspace is None else keyspace) or "default"

    @contextmanager
    def _reading(self) -> Iterator[None]:
        """Remember that the snapshot is outdated, even if the application catches the error."""
        try:
            yield
        except AlmanacError as error:
            self._last_error = error
            if error.reason in _OUTDATED:
                self._outdated = error
            raise

    @contextmanager
    def _scanning(self, keyspace: str | None, start: bytes, end: bytes, *, reverse: bool) -> Iterator[_Scan]:
        """Record a scan in the read set, up to the last key that the caller has seen."""
        keyspace = self._resolve(keyspace)
        read = api.RangeRequest(keyspace=keyspace, key=start, end=end, to_end=not end)
        self._whole_spans[id(read)] = copy.copy(read)

        def visit(stored: Entry) -> Iterator[Entry]:
            self._read_spans[id(read)] = read
            if entry := self._writes.get((keyspace, stored.key), stored):
                if reverse:
                    read.key = entry.key
                else:
                    read.end, read.to_end = keys.successor(entry.key), False
                yield entry
                read.key, read.end, read.to_end = start, end, not end

        request = api.ScanRequest(keyspace=keyspace, start=start, end=end, reverse=reverse, same_keyspace=True)
        with self._reading():
            yield _Scan(self._scan_with_own_writes(request), visit)
        self._read_spans[id(read)] = read

    async def _scan_with_own_writes(self, request: api.ScanRequest) -> AsyncGenerator[Entry, None]:
        """Yield the stored keys, and a placeholder for each other key that has been written."""
        async with self._beginning:
            if not self._snapshot:
                begin = api.BeginRequest()
                begun = await self._session.call(api.Transactions.Begin, begin, patient=True, urgent=self._urgent)
                self._snapshot = begun.snapshot
        request.revision = self._snapshot
        written = (key for keyspace, key in self._writes if keyspace == request.keyspace and key >= request.start)
        own = sorted((key for key in written if not request.end or key < request.end), reverse=not request.reverse)
        async with aclosing(keys.scan(self._session, request, patient=True)) as entries:
            async for entry in entries:
                while own and (own[-1] >= entry.key if request.reverse else own[-1] <= entry.key):
                    if (key := own.pop()) != entry.key:
                        yield Entry(key, b"")
                yield entry
        for key in reversed(own):
            yield Entry(key, b"")

    def _spans(self, names: set[tuple[str, bytes]], *, wide: bool = False) -> list[api.RangeRequest]:
        points = [api.RangeRequest(keyspace=keyspace, key=key) for keyspace, key in sorted(names)]
        return points + [self._whole_spans[scan] if wide else read for scan, read in self._read_spans.items()]

    async def _commit(self, job: Job | None) -> None:
        items = self._event_items.copy()
        for (keyspace, key), entry in self._writes.items():
            if entry:
                items.append(api.TxnItem(put=api.PutRequest(keyspace=keyspace, key=key, value=entry.value)))
            else:
                items.append(api.TxnItem(delete=api.DeleteRequest(keyspace=keyspace, key=key)))
        if job:
            items.append(api.TxnItem(ack=api.TxnAck(topic=job.topic, group=job.group, delivery_ids=[job._delivery.id])))
        if not items:
            return
        reads = self._spans(self._read_keys) if self._snapshot else []
        request = api.CommitRequest(
            request_id=self._request_id, snapshot=self._snapshot if reads else 0, reads=reads, items=items
        )
        try:
            with self._reading():
                response = await self._session.call(
                    api.Transactions.Commit, request, Effect.IDEMPOTENT_WRITE, patient=True, urgent=self._urgent
                )
        except AlmanacError as error:
            for notify in self._on_failed_commit:
                notify(error)
            if job and error.refused and error.refused.index == len(items) - 1:
                if error.refused.outcome != "window_full":
                    job.lost = True
                    raise JobLost(f"{job!r} is lost") from error
                self._outdated = error
            raise
        finally:
            self._request_id = request.request_id
        if job:
            job._acked = True
        for publish, outcome in zip(self._publishes, response.publish_outcomes, strict=False):
            publish.outcome = PUBLISH_OUTCOMES[outcome] if outcome else None

    @asynccontextmanager
    async def _reserving(self, spans: list[api.RangeRequest], first: api.RequestId) -> AsyncIterator[None]:
        """Block other writers of the spans. If that fails, the attempt is merely optimistic."""
        request = api.TurnRequest(spans=spans, first=first if first.number else None)
        with suppress(AlmanacError):
            turn = await self._session.call(api.Transactions.Turn, request, Effect.IDEMPOTENT_WRITE)
            self._snapshot = turn.snapshot
            self._urgent = True  # The calls that wait for these keys may fill the client's window.
        self._request_id.client_id, self._request_id.number = request.request_id.client_id, request.request_id.number
        try:
            yield
        finally:
            request.end = True
            with suppress(AlmanacError):  # The reservation also expires by itself.
                await self._session.call(api.Transactions.Turn, request, Effect.IDEMPOTENT_WRITE, timeout=1)


async def run(
    session: Session,
    keyspace: str,
    function: Callable[[AsyncTransaction], Awaitable[T]],
    job: Job | None = None,
    *,
    urgent: bool = False,
) -> T:
    """Call the function and commit, until an attempt has no conflict. The commit acks `job`.

    A worker's transaction is `urgent`, so that it does not wait behind the client's other calls.
    """
    deadline, conflicts = time.monotonic() + session.timeout, 0
    first = api.RequestId()
    touched: list[api.RangeRequest] = []
    while True:
        tx = AsyncTransaction(session, keyspace, urgent=urgent)
        try:
            async with tx._reserving(touched, first) if conflicts >= _CONFLICTS_BEFORE_RESERVING else nullcontext():
                try:
                    result = await call_async(function, tx)
                finally:
                    tx._ended = True
                if tx._outdated:
                    raise tx._outdated
                await tx._commit(job)
                return result
        except Exception:
            # A slow function gets at least one attempt with a reservation.
            if not tx._outdated or (time.monotonic() > deadline and conflicts >= _CONFLICTS_BEFORE_RESERVING):
                raise
        first = first if first.number else tx._request_id
        # If a reservation was not enough, the next attempt may again scan further than this one.
        touched = tx._spans(tx._read_keys | tx._writes.keys(), wide=conflicts >= _CONFLICTS_BEFORE_RESERVING)
        await asyncio.sleep(backoff(conflicts))
        conflicts += 1


async def run_job(
    session: Session, keyspace: str, function: Callable[[AsyncTransaction], Awaitable[object]], job: Job
) -> None:
    """Run a transaction that acks a job. An outage does not count as a failure of the job."""

    async def run_in_time(transaction: AsyncTransaction) -> None:
        job._raise_if_timed_out()
        await call_async(function, transaction)
        job._raise_if_timed_out()  # The cluster would accept the late ack.

    job._choose_ack("transaction")
    try:
        await run(session, keyspace, run_in_time, job, urgent=True)
    except AlmanacError as error:
        if not is_outage(error):
            raise
        logger.warning("%r cannot commit now, and will run again: %s", job, error)
        raise Snooze(1) from error

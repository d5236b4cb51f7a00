"""The asyncio client. The blocking client runs this one on a background thread."""

import asyncio
import copy
import re
import time
from collections import defaultdict
from collections.abc import (
    AsyncGenerator,
    AsyncIterable,
    Awaitable,
    Callable,
    Coroutine,
    Iterable,
    Iterator,
    Mapping,
    Sequence,
)
from contextlib import aclosing, contextmanager
from contextvars import Context
from dataclasses import dataclass, field
from datetime import datetime
from functools import partial
from typing import TYPE_CHECKING, Any, Literal, TypeVar

from almanac import api
from almanac._core.callbacks import check_handler, mark_transactional
from almanac._core.effects import check_effect, check_publish
from almanac._core.errors import AlmanacError, UnknownOutcomeError
from almanac._core.iterables import collect
from almanac._core.published import EventRef, Published
from almanac._core.values import (
    Duration,
    Headers,
    Key,
    MessageId,
    duration_ms,
    encode_headers,
    encode_key,
    encode_value,
    optional_ms,
    time_ms,
)
from almanac._events import publisher, records, schedules, topics
from almanac._events.address import Address
from almanac._events.events import (
    CHANGE_OUTCOMES,
    CancelOutcome,
    Event,
    EventOptions,
    NewEvent,
    RescheduleOutcome,
    Schedule,
    decode_event,
    decode_schedule,
    encode_event,
    encode_ref,
    encode_reschedule,
)
from almanac._events.job import Job, note_cancel
from almanac._events.records import JobInfo, SignalOutcome
from almanac._events.results import ResultPoller, within
from almanac._keys import keys
from almanac._keys.keys import Change, Entry
from almanac._method import Method, Request, Response, StreamMethod
from almanac._steps.async_job import AsyncJob
from almanac._tasks import serve
from almanac._tasks.handle import AsyncHandle
from almanac._tasks.queue import AsyncQueue
from almanac._tasks.settings import QueueOptions, QueueSpec
from almanac._tasks.weights import Served, split_weights
from almanac._transactions import transaction
from almanac._transactions.transaction import AsyncTransaction
from almanac._transport import http
from almanac._transport.batch import Batcher
from almanac._transport.retry import Effect
from almanac._transport.session import Session, Settings
from almanac._worker import signals
from almanac._worker.frameworks import Frameworks
from almanac._worker.source import Source
from almanac._worker.worker import AsyncWorker, in_handler

if TYPE_CHECKING:
    from typing_extensions import Unpack

T = TypeVar("T")
_Middleware = Callable[[AsyncJob, Callable[[], Awaitable[Any]]], Awaitable[object]]

_START_RULES = {"earliest": api.START_RULE_EARLIEST, "latest": api.START_RULE_LATEST}
_EVENT_STATES = {"pending": api.EVENT_STATES_PENDING, "due": api.EVENT_STATES_DUE, "all": api.EVENT_STATES_ALL}


@dataclass
class _LoopState:
    session: Session
    publishers: dict[str, Batcher[api.NewEvent, Published]] = field(default_factory=dict)
    pollers: dict[tuple[str, str], ResultPoller] = field(default_factory=dict)
    queue_locks: dict[str, asyncio.Lock] = field(default_factory=lambda: defaultdict(asyncio.Lock))
    workers: set[AsyncWorker] = field(default_factory=set)
    worker_ended: asyncio.Event = field(default_factory=asyncio.Event)
    accepts_workers: bool = True
    closing: asyncio.Task[None] | None = None

    def on_worker_end(self, _: object) -> None:
        self.workers -= {worker for worker in self.workers if worker._task.done() and not worker._failed_unnoticed}
        self.worker_ended.set()


class AsyncAlmanac:
    """A client of one cluster, for asyncio. It connects when it makes its first call.

    Args:
        endpoints: The HTTP addresses of nodes, as a list or separated by commas. Each is `host`,
            `host:port` or a URL.
        keyspace: The keyspace of calls that do not name one.
        timeout: The time limit of each call, including its retries.
        tls: An SSL context, or a directory with ca.crt and, optionally, tls.crt and tls.key.
        token: An API token.
        user: The user to log in as, with `password`. The client renews the login.
        insecure: Allow sending a token or a password to other machines without TLS.
    """

    def __init__(
        self,
        endpoints: str | Sequence[str] = "localhost:7402",
        *,
        keyspace: str = "default",
        timeout: Duration = 30,
        tls: http.TLS | None = None,
        token: str | None = None,
        user: str | None = None,
        password: str | None = None,
        insecure: bool = False,
    ) -> None:
        addresses = endpoints.split(",") if isinstance(endpoints, str) else endpoints
        urls = [*{http.parse_endpoint(address.strip(), encrypted=tls is not None): None for address in addresses}]
        if not urls:
            raise ValueError("at least one endpoint is required")
        if not duration_ms(timeout):
            raise ValueError("the timeout must be positive")
        if bool(user) != bool(password) or (user and token):
            raise ValueError("pass either `token`, or both `user` and `password`")
        if token is not None and not re.fullmatch("[!-~]+", token := token.strip()):
            raise ValueError("the token must be one word of ASCII text")
        self._settings = Settings(urls, duration_ms(timeout) / 1000, tls, token, user, password, insecure)
        if not all(map(self._settings.allows, urls)):
            raise ValueError("the credentials would be sent in clear text; pass `tls`, or insecure=True")
        if tls is not None:
            http.tls_context(tls)  # Unusable certificates fail here, and not in the first call.
        self._keyspace = keyspace
        self._states: dict[asyncio.AbstractEventLoop, _LoopState] = {}
        self._queues: dict[str, QueueSpec] = {}
        self._middleware: list[Callable[[Any, Any], Any]] = []
        self._closed = False

    async def close(self) -> None:
        """Stop the client's workers gracefully, and close its connections.

        In a handler, the call does not wait for that.
        """
        if state := self._states.get(asyncio.get_running_loop()):
            state.accepts_workers = False
            if state.workers and in_handler():
                state.closing = state.closing or Context().run(asyncio.create_task, self.close())
                return
            await asyncio.gather(*(worker.stop() for worker in state.workers), return_exceptions=True)
            for poller in state.pollers.values():
                poller.close()
            await state.session.close()
        self._closed = True

    async def __aenter__(self) -> "AsyncAlmanac":
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    # Tasks

    def queue(self, name: str, **options: "Unpack[QueueOptions]") -> AsyncQueue:
        """Declare a queue, or return the one with this name. Its first use creates it."""
        spec = self._queues.get(name) or self._queues.setdefault(name, QueueSpec(self, name, options))
        if options and options != spec.options:
            raise ValueError(f"the queue {name!r} is already declared with other options")
        return AsyncQueue(spec)

    def handle(self, text: str) -> AsyncHandle[Any]:
        """Rebuild a handle from its string."""
        return AsyncHandle(self, Address.parse(text))

    def current_job(self) -> AsyncJob:
        """Return the job of the task that makes the call, for its steps and progress."""
        return serve.current_job(AsyncJob)

    def middleware(self, function: _Middleware) -> _Middleware:
        """Wrap every task in `function(job, call_next)`. The first one added is the outermost."""
        check_handler(function, blocking=False)
        self._middleware.append(function)
        return function

    async def serve(
        self,
        queues: Served[AsyncQueue],
        *,
        concurrency: int = 10,
        name: str | None = None,
        stop_timeout: Duration | None = None,
    ) -> None:
        """Run tasks until the call is cancelled, or SIGINT or SIGTERM stops all workers.

        The worker cancels the jobs that still run `stop_timeout` later. They return to their queue
        without a failure.
        """
        async with self.start_serving(queues, concurrency=concurrency, name=name, stop_timeout=stop_timeout) as worker:
            with signals.stopping_workers():
                await self._wait_for(worker)

    def start_serving(
        self,
        queues: Served[AsyncQueue],
        *,
        concurrency: int = 10,
        name: str | None = None,
        stop_timeout: Duration | None = None,
    ) -> AsyncWorker:
        """Run tasks in the background. A free slot takes a job of the first queue that has one.

        With weights, as in `[(events, 4), (reports, 1)]`, the queues that have a backlog start jobs
        in that proportion instead.
        """
        plain, weights = split_weights(queues)
        specs = [queue._spec for queue in plain]
        serve.check_queues(self, specs)
        isolated = Frameworks().call_async
        sources = [serve.source(spec, partial(isolated, partial(serve.run_async, spec))) for spec in specs]
        return self._start_worker(sources, concurrency, name, stop_timeout, weights)

    # Keys

    async def get(self, key: Key, *, revision: int = 0, keyspace: str | None = None) -> Entry | None:
        """Return a key, or None if it does not exist. Pass a revision to read a past state."""
        request = api.GetRequest(keyspace=self._resolve(keyspace), key=encode_key(key), revision=revision)
        response = await self._session.call(api.KV.Get, request)
        return keys.entry(response.kv) if response.HasField("kv") else None

    async def put(
        self,
        key: Key,
        value: object,
        *,
        if_absent: bool = False,
        if_revision: int | None = None,
        keyspace: str | None = None,
    ) -> int:
        """Write a key, and return the revision. The value is bytes, text, or anything else as JSON.

        A false condition fails with `compare_failed`. A key that does not exist has revision 0.
        """
        request = api.PutRequest(
            keyspace=self._resolve(keyspace),
            key=encode_key(key),
            value=encode_value(value),
            if_absent=if_absent or if_revision == 0,
            if_revision=if_revision,
        )
        return (await self._write(api.KV.Put, request)).revision

    async def delete(self, key: Key, *, if_revision: int | None = None, keyspace: str | None = None) -> bool:
        """Delete a key, and report whether it existed. A false condition is `compare_failed`."""
        delete = api.Op(delete=api.DeleteRequest(key=encode_key(key)))
        request = api.TxnRequest(keyspace=self._resolve(keyspace), then=[delete])
        if if_revision is not None:
            target = api.Compare.TARGET_MOD_REVISION
            request.compares.append(api.Compare(key=encode_key(key), target=target, number=if_revision))
        response = await self._write(api.KV.Txn, request)
        if not response.succeeded:
            raise AlmanacError("compare_failed", f"the key's revision is not {if_revision}", "read the key again")
        return response.results[0].delete.deleted > 0

    async def revision(self) -> int:
        """Return a revision that includes every write that has been acknowledged."""
        return (await self._session.call(api.Transactions.Begin, api.BeginRequest())).snapshot

    async def scan(
        self,
        *,
        prefix: Key | None = None,
        start: Key | None = None,
        end: Key | None = None,
        revision: int = 0,
        reverse: bool = False,
        keys_only: bool = False,
        keyspace: str | None = None,
    ) -> AsyncGenerator[Entry, None]:
        """Iterate over one snapshot of the keys with a prefix, or from `start` to before `end`."""
        start, end = keys.span(prefix, start, end)
        request = api.ScanRequest(
            keyspace=self._resolve(keyspace),
            start=start,
            end=end,
            revision=revision,
            reverse=reverse,
            keys_only=keys_only,
        )
        async for entry in keys.scan(self._session, request):
            yield entry

    async def watch(
        self,
        key: Key | None = None,
        *,
        prefix: Key | None = None,
        start: Key | None = None,
        end: Key | None = None,
        from_revision: int = 0,
        keyspace: str | None = None,
    ) -> AsyncGenerator[Change, None]:
        """Iterate over the changes of keys, each once and in order. The watch outlasts outages.

        Without `from_revision`, it starts when the iteration does.
        """
        if key is not None:
            if (prefix, start, end) != (None, None, None):
                raise ValueError("`key` must not be combined with `prefix`, `start` or `end`")
            start, end = key, keys.successor(encode_key(key))
        start, end = keys.span(prefix, start, end)
        request = api.WatchRequest(keyspace=self._resolve(keyspace), start=start, end=end, from_revision=from_revision)
        async for change in keys.watch(self._session, request):
            yield change

    # Transactions

    async def transaction(self, function: Callable[[AsyncTransaction], Awaitable[T]]) -> T:
        """Run a function in a serializable transaction, and return its result.

        After a conflict, the function runs again, so it must have no other side effects. If it
        raises an exception, nothing is written.
        """
        return await transaction.run(self._session, self._keyspace, function)

    def transactional(
        self, handler: Callable[[Job, AsyncTransaction], Awaitable[object]]
    ) -> Callable[[Job], Coroutine[Any, Any, None]]:
        """Turn `handler(job, tx)` into a handler whose writes commit with the job's ack."""
        check_handler(handler, blocking=False)
        return mark_transactional(lambda job: self._run_job(partial(handler, job), job))

    # Topics and groups

    async def create_topic(
        self,
        name: str,
        *,
        partitions: int | None = None,
        retention: Duration | None = None,
        dedup_window: Duration | None = None,
    ) -> None:
        """Create a topic, or apply the stated settings to it. Its `partitions` cannot change."""
        settings = {"retention_ms": optional_ms(retention), "dedup_window_ms": optional_ms(dedup_window)}
        await topics.create_topic(self._session, name, partitions, settings)

    async def create_group(
        self,
        topic: str,
        group: str,
        *,
        ordered: bool | None = None,
        ack_deadline: Duration | None = None,
        max_attempts: int | None = None,
        max_deliveries: int | None = None,
        backoff: Duration | None = None,
        max_backoff: Duration | None = None,
        max_in_flight: int | None = None,
        rate_events: float | None = None,
        key_in_flight: int | None = None,
        start: Literal["earliest", "latest"] | datetime = "earliest",
    ) -> None:
        """Create a consumer group, or apply the stated settings to it, apart from `start`.

        `max_in_flight` and `rate_events` (per second) limit all workers together, and
        `key_in_flight` limits the jobs of each ordering key.
        """
        for name, count in ("max_in_flight", max_in_flight), ("key_in_flight", key_in_flight):
            if count is not None and (not isinstance(count, int) or count < 0):
                raise ValueError(f"{name} is {count!r}; use a whole number such as 20, or 0 for no limit")
        policy = api.GroupPolicy(
            ack_deadline_ms=optional_ms(ack_deadline),
            max_attempts=max_attempts,
            max_deliveries=max_deliveries,
            backoff_ms=optional_ms(backoff),
            backoff_max_ms=optional_ms(max_backoff),
            max_in_flight=max_in_flight,
            rate_events=rate_events,
            key_in_flight=key_in_flight,
        )
        if ordered is not None:
            policy.mode = api.GROUP_MODE_ORDERED if ordered else api.GROUP_MODE_SHARED
        if isinstance(start, datetime):
            position = api.GroupStart(at_ms=time_ms(start))
        else:
            position = api.GroupStart(rule=_choose("start", start, _START_RULES))
        request = api.GroupsCreateRequest(topic=topic, group=group, start=position, policy=policy, if_not_exists=True)
        await topics.create_group(self._session, request)

    # Events

    async def publish(self, topic: str, payload: object = b"", **options: "Unpack[EventOptions]") -> Published:
        """Publish an event, with the options of `NewEvent`. Concurrent calls share a request."""
        check_publish(options.get("id"))
        return await self._publish(topic, NewEvent(payload, **options))

    async def publish_many(self, topic: str, events: Iterable[NewEvent] | AsyncIterable[NewEvent]) -> list[Published]:
        """Publish up to 10,000 events in one request.

        Each event succeeds or fails by itself. If any fails, the error's `results` has all results.
        """
        encoded = [encode_event(event, self._keyspace) for event in await collect(events)]
        for event in encoded:
            check_publish(event.message_id)
        results = await publisher.publish(self._session, topic, encoded) if encoded else []
        if errors := [result for result in results if isinstance(result, AlmanacError)]:
            error = copy.copy(max(errors, key=lambda error: isinstance(error, UnknownOutcomeError)))
            error.results = results
            raise error
        return [result for result in results if isinstance(result, Published)]

    async def cancel(
        self,
        topic: str,
        ref: EventRef | None = None,
        *,
        id: MessageId | None = None,
        key: Key | None = None,
        force: bool = False,
    ) -> CancelOutcome:
        """Cancel an event, given its `ref`, or its `id` and ordering `key`.

        Without `key`, the ID names the event that has no key, or else the only one that has the ID.
        A started workflow can clean up first, unless `force` is set.
        """
        request = api.EventsCancelRequest(topic=topic, events=[encode_ref(ref, id, key)], force=force)
        request.events[0].undoes_enqueue = note_cancel(request.events[0].message_id)
        response = await self._write(api.Events.Cancel, request)
        outcome: CancelOutcome = CHANGE_OUTCOMES[response.results[0].answer]
        return outcome

    async def reschedule(
        self,
        topic: str,
        ref: EventRef | None = None,
        *,
        id: MessageId | None = None,
        key: Key | None = None,
        delay: Duration | None = None,
        at: datetime | None = None,
        payload: object = None,
    ) -> RescheduleOutcome:
        """Change a pending event's due time and, optionally, its payload."""
        request = encode_reschedule(topic, encode_ref(ref, id, key), at, delay, payload)
        response = await self._write(api.Events.Reschedule, request)
        outcome: RescheduleOutcome = CHANGE_OUTCOMES[response.result.answer]
        return outcome

    async def get_event(
        self, topic: str, ref: EventRef | None = None, *, id: MessageId | None = None, key: Key | None = None
    ) -> Event:
        """Return an event and its state in each group, or fail with `not_found`."""
        request = api.EventsGetRequest(topic=topic, event=encode_ref(ref, id, key))
        response = await self._session.call(api.Events.Get, request)
        return decode_event(response.event, response.groups)

    async def list_events(
        self,
        topic: str,
        *,
        state: Literal["pending", "due", "all"] = "pending",
        start: datetime | None = None,
        end: datetime | None = None,
        id_prefix: str = "",
        key: Key = b"",
    ) -> AsyncGenerator[Event, None]:
        """Iterate over the events that are due from `start` to before `end`, by due time."""
        selection = api.EventFilter(
            states=_choose("state", state, _EVENT_STATES),
            from_ms=time_ms(start),
            to_ms=time_ms(end),
            id_prefix=id_prefix,
            ordering_key=encode_key(key),
        )
        request = api.EventsListRequest(topic=topic, filter=selection)
        async with aclosing(self._session.stream(api.Events.List, request)) as chunks:
            async for chunk in chunks:
                for event in chunk.events:
                    yield decode_event(event)
                if not chunk.token:
                    return
                request.token = chunk.token

    # Results and signals

    async def result(
        self,
        topic: str,
        group: str,
        ref: EventRef | None = None,
        *,
        id: MessageId | None = None,
        key: Key | None = None,
        timeout: Duration | None = None,
    ) -> Any:
        """Wait until a job has ended, and return its result, or raise `JobError`.

        The call outlasts outages. After `timeout`, it fails with `deadline_exceeded`.
        """
        return await within(timeout, lambda: self._result(topic, group, encode_ref(ref, id, key)))

    async def get_job(
        self,
        topic: str,
        group: str,
        ref: EventRef | None = None,
        *,
        id: MessageId | None = None,
        key: Key | None = None,
    ) -> JobInfo:
        """Return a job's status, progress and attempts, and why it waits."""
        request = api.RecordsDescribeRequest(topic=topic, group=group, event=encode_ref(ref, id, key))
        return records.decode_info((await self._session.call(api.Records.Describe, request)).record)

    async def send_signal(
        self,
        topic: str,
        name: str,
        value: object = None,
        *,
        ref: EventRef | None = None,
        id: MessageId | None = None,
        key: Key | None = None,
    ) -> SignalOutcome:
        """Store a value once for an event's jobs, and wake a workflow that waits for it.

        It fails with `invalid_argument` if the event is cancelled, or all groups have finished it.
        """
        check_effect("sends a signal")
        request = records.encode_signal(topic, encode_ref(ref, id, key), name, value)
        return records.decode_signal_outcome(await self._write(api.Records.Signal, request))

    # Schedules

    async def put_schedule(
        self,
        topic: str,
        name: str,
        payload: object = b"",
        *,
        cron: str | None = None,
        time_zone: str | None = None,
        every: Duration | None = None,
        headers: Headers | None = None,
        catch_up: bool = False,
        overlap: bool = True,
    ) -> None:
        """Create or redefine a schedule with `cron` or `every`. It stays paused if it is.

        With `overlap=False`, a run is skipped while an earlier one is unfinished.
        """
        definition = api.ScheduleDefinition(
            cron=cron,
            time_zone=time_zone,
            every_ms=optional_ms(every),
            catch_up_all=catch_up,
            no_overlap=not overlap,
            headers=encode_headers(headers),
            payload=encode_value(payload),
        )
        await schedules.put(self._session, topic, name, definition)

    async def get_schedule(self, topic: str, name: str) -> Schedule:
        """Return a schedule, or fail with `not_found`."""
        response = await self._session.call(api.Schedules.Get, api.SchedulesGetRequest(topic=topic, name=name))
        return decode_schedule(response.schedule)

    async def list_schedules(self, topic: str) -> AsyncGenerator[Schedule, None]:
        """Iterate over a topic's schedules, by name."""
        request = api.SchedulesListRequest(topic=topic)
        while True:
            page = await self._session.call(api.Schedules.List, request, patient=bool(request.after))
            for schedule in page.schedules:
                yield decode_schedule(schedule)
            if not page.next_after:
                return
            request.after = page.next_after

    async def pause_schedule(self, topic: str, name: str) -> None:
        """Pause a schedule. The runs that fall into the pause are never published."""
        await self._write(api.Schedules.SetPaused, api.SchedulesSetPausedRequest(topic=topic, name=name, paused=True))

    async def resume_schedule(self, topic: str, name: str) -> None:
        """Resume a paused schedule."""
        await self._write(api.Schedules.SetPaused, api.SchedulesSetPausedRequest(topic=topic, name=name, paused=False))

    async def delete_schedule(self, topic: str, name: str) -> None:
        """Delete a schedule. Runs that are already due stay in the topic."""
        await self._write(api.Schedules.Delete, api.SchedulesDeleteRequest(topic=topic, name=name))

    # Workers

    async def work(
        self,
        topic: str,
        group: str,
        handler: Callable[[AsyncJob], Awaitable[object]],
        *,
        concurrency: int = 1,
        name: str | None = None,
        timeout: Duration | None = None,
        results: bool = False,
        stop_timeout: Duration | None = None,
    ) -> None:
        """Run a worker until the task is cancelled, or SIGINT or SIGTERM stops all workers."""
        async with self.start_worker(
            topic,
            group,
            handler,
            concurrency=concurrency,
            name=name,
            timeout=timeout,
            results=results,
            stop_timeout=stop_timeout,
        ) as worker:
            with signals.stopping_workers():
                await self._wait_for(worker)

    def start_worker(
        self,
        topic: str,
        group: str,
        handler: Callable[[AsyncJob], Awaitable[object]],
        *,
        concurrency: int = 1,
        name: str | None = None,
        timeout: Duration | None = None,
        results: bool = False,
        stop_timeout: Duration | None = None,
    ) -> AsyncWorker:
        """Start a worker in the background. `name` identifies it in lists of running jobs.

        A job that runs for longer than `timeout` becomes lost, and fails whatever its handler does.
        A handler that is still running 5 s later is abandoned, but counts against `concurrency`
        until it ends. If no other handler can run, the worker fails with `worker_stuck`.

        With `results`, the handler's value is stored as JSON, for `result`. `stop_timeout` applies
        to every stop, like the timeout of the worker's `stop`.
        """
        check_handler(handler, blocking=False, results=results)
        source = Source.of_group(topic, group, partial(Frameworks().call_async, handler), timeout, results)
        return self._start_worker([source], concurrency, name, stop_timeout)

    # Any other method of the API

    async def call(self, method: Method[Request, Response], request: Request, *, read_only: bool = False) -> Response:
        """Call a method of `almanac.api`.

        The client fills in any request ID. A method without one is retried only if its attempt had
        no effect, unless you declare it `read_only`.
        """
        effect = Effect.IDEMPOTENT_WRITE if hasattr(request, "request_id") else Effect.WRITE
        return await self._session.call(method, _checked(method, request), Effect.READ if read_only else effect)

    async def stream(self, method: StreamMethod[Request, Response], request: Request) -> AsyncGenerator[Response, None]:
        """Call a streaming method of `almanac.api`. The stream does not resume after a failure."""
        async for response in self._session.stream(method, _checked(method, request), Effect.WRITE):
            yield response

    @property
    def _state(self) -> _LoopState:
        """The state of the running event loop.

        A forked process runs a new loop, and so has its own connections and request IDs.
        """
        if self._closed:
            raise AlmanacError("closed", "the client is closed")
        loop = asyncio.get_running_loop()
        if loop not in self._states:
            for other in [other for other in list(self._states) if other.is_closed()]:
                self._states.pop(other, None)
            self._states[loop] = _LoopState(Session(self._settings))
        return self._states[loop]

    @property
    def _session(self) -> Session:
        return self._state.session

    @contextmanager
    def _redirected(self, settings: Settings) -> Iterator[None]:
        """Use another cluster during a test. Closing the client meanwhile has no lasting effect."""
        original = vars(self).copy()
        self._settings = settings
        self._states = {}
        self._closed = False
        try:
            yield
        finally:
            vars(self).update(original)

    def _creation_lock(self, queue: str) -> asyncio.Lock:
        return self._state.queue_locks[queue]

    def _resolve(self, keyspace: str | None) -> str:
        return self._keyspace if keyspace is None else keyspace

    async def _write(self, method: Method[Request, Response], request: Request) -> Response:
        return await self._session.call(method, request, Effect.IDEMPOTENT_WRITE)

    async def _publish(self, topic: str, new: NewEvent) -> Published:
        event, state = encode_event(new, self._keyspace), self._state
        await state.session.check_features(event)  # A refusal must not fail the other events of its batch.
        if topic not in state.publishers:
            send = partial(publisher.publish, state.session, topic)
            state.publishers[topic] = Batcher(send, state.session.timeout, state.session.writes.batch_bytes)
        # Each event takes its own place, so that a batch contains only those that still have time.
        deadline = time.monotonic() + state.session.timeout
        window, size = state.session.writes, event.ByteSize()
        place = window.try_enter(size, deadline) or await window.wait(size, deadline, (api.Events.Publish.path, topic))
        try:
            published = await state.publishers[topic].submit(event, deadline, size)
        except BaseException as error:
            window.leave(place, error)
            raise
        window.leave(place)
        return published

    async def _result(self, topic: str, group: str, event: api.EventRef) -> Any:
        state = self._state
        if (topic, group) not in state.pollers:
            state.pollers[topic, group] = ResultPoller(state.session, topic, group)
        return records.decode_result(await state.pollers[topic, group].wait(event))

    def _start_worker(
        self,
        sources: Sequence[Source],
        concurrency: int,
        name: str | None,
        stop_timeout: Duration | None,
        weights: Sequence[float] = (),
    ) -> AsyncWorker:
        state = self._state
        if not state.accepts_workers:
            raise AlmanacError("closed", "the client is closed")
        worker = AsyncWorker(state.session, self._keyspace, sources, concurrency, name, stop_timeout, weights)
        state.workers.add(worker)
        worker._task.add_done_callback(state.on_worker_end)
        return worker

    async def _wait_for(self, worker: AsyncWorker) -> None:
        """Wait for a worker, and for the others that the same signal has stopped.

        Raise the error of any worker that no other caller awaits.
        """
        state = self._state
        worker._observers += 1
        while not worker._task.done():
            if failed := next((other for other in state.workers if other._failed_unnoticed), None):
                await failed.wait()
            state.worker_ended.clear()
            await state.worker_ended.wait()
        await worker.wait()
        stopping = [other for other in state.workers if other._slots.stopping.done()]
        await asyncio.gather(*(other.wait() for other in stopping), return_exceptions=True)

    async def _run_job(self, function: Callable[[AsyncTransaction], Awaitable[object]], job: Job) -> None:
        await transaction.run_job(self._session, self._keyspace, function, job)


def _choose(parameter: str, choice: str, choices: Mapping[str, int]) -> int:
    if choice not in choices:
        raise ValueError(f"`{parameter}` must be one of {', '.join(map(repr, choices))}, but is {choice!r}")
    return choices[choice]


def _checked(method: Method[Request, Any] | StreamMethod[Request, Any], request: Request) -> Request:
    """Return a copy of the request, so that the caller's never receives a request ID."""
    if not isinstance(request, method.request):
        raise TypeError(f"{method.path} takes api.{method.request.__name__}, not {type(request).__name__}")
    return copy.deepcopy(request)

"""The job that an asyncio handler receives, with its steps, sleeps and waits."""

import asyncio
import math
from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from typing import Any, ParamSpec, TypeVar, cast, overload

from almanac import api
from almanac._core.callbacks import call_async
from almanac._core.errors import AlmanacError
from almanac._core.misuse import bind_step, invoke_step, marking_misuse
from almanac._core.values import Duration, delay_ms
from almanac._core.verdicts import GiveUp, JobLost
from almanac._events import records
from almanac._events.events import NewEvent
from almanac._events.job import Job
from almanac._steps import children
from almanac._steps.held_job import HeldJob
from almanac._steps.steps import WAITING, Attempt, report_skip
from almanac._transactions import transaction
from almanac._transactions.transaction import AsyncTransaction
from almanac._transport.retry import is_outage
from almanac._transport.session import Session

T = TypeVar("T")
P = ParamSpec("P")

_TransactionBody = Callable[[AsyncTransaction], Awaitable[bytes]]


class AsyncJob(Job):
    """A job with durable steps. After a failure or a sleep, its handler runs again from the top.

    Each step, sleep and wait needs a name that is unique in the job. All values are JSON.

    After a call has failed or a step was cancelled, all later calls but `progress` raise its error.
    To continue after an error or a timeout, handle it inside the step's function.

    A sleep or wait raises `Suspended` once no step is in flight, in a blocking handler 100 ms
    later. Until then, it checks once a second whether it is over. A call that comes after the
    suspension does not run, and is logged.
    """

    def __init__(
        self,
        session: Session,
        keyspace: str,
        lease: HeldJob,
        lose: Callable[["AsyncJob"], object],
        is_stopping: Callable[[], bool] = lambda: False,
    ) -> None:
        super().__init__(lease.topic, lease.group, lease.delivery)
        self._session = session
        self._keyspace = keyspace
        self._lease = lease
        self._lose = lose
        self._is_stopping = is_stopping
        self._attempt: Attempt | None = None
        self._suspend_delay = 0.0
        self._closed = False
        self._limit_start: Callable[[], float] = lambda: -math.inf
        """A workflow moves the monotonic time from which the job's time limit counts."""
        self._on_timeout: Callable[[], object] = lambda: None
        self._on_stuck: Callable[[BaseException], object] = lambda verdict: None
        """Ends a blocking handler with a verdict, although its thread is still in a step."""
        self._abandoned: list[asyncio.Future[Any]] = []

    @overload
    async def step(self, name: str, function: Callable[P, Awaitable[T]], /, *args: P.args, **kwargs: P.kwargs) -> T: ...
    @overload
    async def step(self, name: str, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T: ...
    async def step(self, name: str, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Call a function at least once, and store its value. Later attempts get that value."""
        bound = bind_step(function, *args, **kwargs)
        return await self._step(name, partial(self._call_in_step, name, lambda _: bound()))

    async def transaction(self, name: str, function: Callable[[AsyncTransaction], Awaitable[T]]) -> T:
        """Run a transaction as a step. Its writes and its value commit together, exactly once.

        It waits through an outage. Any other error, including a full quota, fails the step.
        """
        body = partial(self._call_in_step, name, lambda tx: invoke_step(function, tx))
        value: T = await self._transaction(name, body)
        return value

    async def sleep(self, name: str, duration: Duration) -> None:
        """Suspend the job until `duration` after its first call with this name.

        Deprecated: use a workflow's `flow.sleep`.
        """
        attempt = self._open_for(name)

        async def check() -> object:
            with marking_misuse():
                duration_ms = delay_ms(duration)
            outcome = await attempt.write(api.RECORD_ACTION_SLEEP, name=name, duration_ms=duration_ms)
            return None if outcome == api.RECORD_OUTCOME_ELAPSED else WAITING

        async with attempt.call(name, "sleep") as stored:
            if stored and stored.state == api.STEP_STATE_SLEPT:
                return
            value = await check()
        if value is WAITING:
            await attempt.block(name, check)

    async def wait_for(self, name: str, *, timeout: Duration | None = None, default: object = None) -> Any:
        """Suspend the job until it has a signal. Return its value, or `default` after `timeout`.

        Deprecated: use a workflow's `flow.receive`.
        """
        attempt = self._open_for(name)

        async def check() -> object:
            with marking_misuse():
                timeout_ms = None if timeout is None else delay_ms(timeout)
            outcome = await attempt.write(api.RECORD_ACTION_WAIT, name=name, duration_ms=timeout_ms)
            if outcome == api.RECORD_OUTCOME_ELAPSED:
                return default
            if outcome != api.RECORD_OUTCOME_SIGNALLED:
                return WAITING
            if name not in attempt.signals:
                await attempt.load()
            return records.decode(attempt.signals[name])

        async with attempt.call(name, "wait") as stored:
            if stored and stored.state == api.STEP_STATE_TIMED_OUT:
                return default
            if stored and stored.state == api.STEP_STATE_SIGNALLED:
                return records.decode(attempt.signals[name])
            value = await check()
        return await attempt.block(name, check) if value is WAITING else value

    async def run_all(self, name: str, topic: str, group: str, children: Iterable[NewEvent]) -> list[Any]:
        """Publish up to 1,000 jobs exactly once, and suspend this one until they have ended.

        Return the result of each child in `group`, or a `JobError` in its place.

        Deprecated: use a workflow's `flow.run_all`.
        """
        return await self._run_all(name, topic, group, list(children), None)

    async def progress(self, value: object) -> None:
        """Report progress of up to 4 KiB. The latest value is written in the background."""
        attempt = self._open()
        with marking_misuse():
            encoded = records.encode_progress(value)
        attempt.set_progress(encoded)
        await asyncio.sleep(0)  # A loop that awaits nothing else would keep it from being written.

    async def _step(self, name: str, body: Callable[[None], Awaitable[bytes]]) -> Any:
        attempt = self._open_for(name)
        async with attempt.call(name, "step") as stored:
            return records.decode(stored.value if stored else await attempt.store(name, await body(None)))

    async def _transaction(self, name: str, body: _TransactionBody) -> Any:
        attempt = self._open_for(name)
        async with attempt.call(name, "step") as stored:
            return records.decode(stored.value if stored else await self._commit(attempt, name, body))

    async def _run_all(
        self, name: str, topic: str, group: str, events: list[NewEvent], create: Callable[[], Awaitable[None]] | None
    ) -> list[Any]:
        attempt = self._open_for(name)
        async with attempt.call(name, "step") as stored:
            with marking_misuse():
                children.check(name, events)
            if create and not stored:
                await attempt.persist(create)
            if not stored and await attempt.persist(self._session.supports_workflows):
                with marking_misuse():
                    events = children.with_lineage(self, attempt.idempotency_key(name), events)
            publish = partial(children.publish, topic, events)
            with records.marking_limits():
                published = stored.value if stored else await self._commit(attempt, name, publish)
            manifest = records.decode(published)
            check = partial(children.collect, self._session, attempt, name, topic, group, manifest)
            outcomes = await check()
        if outcomes is WAITING:
            elapsed_ms = attempt.loaded_ms - stored.at_ms if stored else 0
            outcomes = await attempt.block(name, check, children.pause_ms(elapsed_ms))
        return children.in_order(self, name, events, manifest, cast(list[Any], outcomes))

    async def _commit(self, attempt: Attempt, name: str, body: _TransactionBody) -> bytes:
        step_index = None  # among the items of the commit
        latest: AsyncTransaction | None = None

        async def with_step(tx: AsyncTransaction) -> bytes:
            nonlocal step_index, latest
            latest = tx
            step_index = None
            value = await body(tx)
            self.raise_if_lost()
            step = api.TxnStep(
                topic=self.topic, group=self.group, delivery_id=self._delivery.id, name=name, value=value
            )
            step_index = len(tx._event_items)
            tx._add(api.TxnItem(step=step))
            return value

        async def commit() -> bytes:
            try:
                return await transaction.run(self._session, self._keyspace, with_step, urgent=True)
            except Exception as error:
                refused = error.refused if isinstance(error, AlmanacError) else None
                if refused and refused.index == step_index:
                    if refused.outcome == "late":
                        attempt.lose()
                    if refused.reason == "too_large":
                        records.over_limit(error)
                # Any error can be the effect of an earlier commit of this step, whose writes the
                # function has then read.
                await attempt.load()
                if stored := attempt.stored(name, "step"):
                    return stored.value
                raise

        def met_outage(_: Exception) -> bool:
            error = latest._last_error if latest else None
            return error is not None and is_outage(error) and (error.refused or error).reason != "quota_exceeded"

        return await attempt.persist(commit, met_outage)

    async def _call_in_step(self, name: str, function: Callable[[T], Awaitable[object]], argument: T) -> bytes:
        with self._inside_step(self._key_of(name)):
            return records.encode_step(self, name, await call_async(function, argument, is_step=True))

    def _key_of(self, name: str) -> str:
        assert self._attempt
        return self._attempt.idempotency_key(name)

    def _open_for(self, name: str) -> Attempt:
        if self.is_workflow:
            raise records.over_limit(GiveUp(f"a workflow must make the call {name!r} through its flow, not its job"))
        if self._closed:
            report_skip(self, name, self._attempt)
        return self._open()

    def _open(self) -> Attempt:
        if self._closed:
            raise JobLost(f"the handler of {self!r} has ended")
        self._choose_ack("record")
        if not self._attempt:
            self._attempt = Attempt(self._session, self, self._lease, partial(self._lose, self), self._suspend_delay)
        return self._attempt

    def _abandon(self, work: asyncio.Future[Any]) -> None:
        """Stop waiting for work that has ignored its time limit. The worker keeps count of it."""
        self._abandoned.append(work)
        work.add_done_callback(discard_error)
        if isinstance(work, asyncio.Task):
            asyncio._unregister_task(work)  # `asyncio.run` would wait for it forever.

    async def _close(self) -> None:
        self._closed = True
        if self._attempt:
            await self._attempt.close()


def discard_error(work: asyncio.Future[Any]) -> None:
    if not work.cancelled():
        work.exception()  # Otherwise asyncio logs that it was never retrieved.

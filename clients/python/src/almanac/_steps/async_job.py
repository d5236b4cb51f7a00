"""The job that an asyncio handler receives, with its steps."""

import asyncio
import math
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, ParamSpec, TypeVar, overload

from almanac import api
from almanac._core.callbacks import call_async
from almanac._core.coroutines import Coroutines, find_unawaited, tracked
from almanac._core.errors import AlmanacError
from almanac._core.misuse import bind_step, invoke_step, mark_misuse, marking_misuse
from almanac._core.verdicts import GiveUp, JobLost, Suspended
from almanac._events import records
from almanac._events.job import Job
from almanac._steps.held_job import HeldJob
from almanac._steps.steps import Attempt, report_skip
from almanac._transactions import transaction
from almanac._transactions.transaction import AsyncTransaction
from almanac._transport.retry import is_outage
from almanac._transport.session import Session

T = TypeVar("T")
P = ParamSpec("P")

_TransactionBody = Callable[[AsyncTransaction], Awaitable[bytes]]


class AsyncJob(Job):
    """A job with durable steps. After a failure, its handler runs again from the top.

    Each step needs a name that is unique in the job. All values are JSON.

    After a call has failed or a step was cancelled, all later calls but `progress` raise its error.
    To continue after an error or a timeout, handle it inside the step's function.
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
        self._closed = False
        self._limit_start: Callable[[], float] = lambda: -math.inf
        """A workflow moves the monotonic time from which the job's time limit counts."""
        self._on_timeout: Callable[[], object] = lambda: None
        self._on_stuck: Callable[[BaseException], object] = lambda verdict: None
        """Ends a blocking handler with a verdict, although its thread is still in a step."""
        self._abandoned: list[asyncio.Future[Any]] = []
        self._coroutines: Coroutines = []

    @overload
    async def step(self, name: str, function: Callable[P, Awaitable[T]], /, *args: P.args, **kwargs: P.kwargs) -> T: ...
    @overload
    async def step(self, name: str, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T: ...
    @tracked
    async def step(self, name: str, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Call a function at least once, and store its value. Later attempts get that value."""
        bound = bind_step(function, *args, **kwargs)
        return await self._step(name, partial(self._call_in_step, name, lambda _: bound()))

    @tracked
    async def transaction(self, name: str, function: Callable[[AsyncTransaction], Awaitable[T]]) -> T:
        """Run a transaction as a step. Its writes and its value commit together, exactly once.

        It waits through an outage. Any other error, including a full quota, fails the step.
        """
        body = partial(self._call_in_step, name, lambda tx: invoke_step(function, tx))
        value: T = await self._transaction(name, body)
        return value

    async def progress(self, value: object) -> None:
        """Report progress of up to 4 KiB. The latest value is written in the background."""
        attempt = self._open()
        with marking_misuse():
            encoded = records.encode_progress(value)
        attempt.set_progress(encoded)
        await asyncio.sleep(0)  # A loop that awaits nothing else would keep it from being written.

    async def _step(self, name: str, body: Callable[[None], Awaitable[bytes]]) -> Any:
        attempt = self._open_for(name)
        async with attempt.call(name) as stored:
            return records.decode(stored.value if stored else await attempt.store(name, await body(None)))

    async def _transaction(self, name: str, body: _TransactionBody) -> Any:
        attempt = self._open_for(name)
        async with attempt.call(name) as stored:
            return records.decode(stored.value if stored else await self._commit(attempt, name, body))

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
                if stored := attempt.steps.get(name):
                    return stored.value
                raise

        def met_outage(_: Exception) -> bool:
            error = latest._last_error if latest else None
            return error is not None and is_outage(error) and (error.refused or error).reason != "quota_exceeded"

        return await attempt.persist(commit, met_outage)

    async def _call_in_step(self, name: str, function: Callable[[T], Awaitable[object]], argument: T) -> bytes:
        with self._inside_step(self._key_of(name)):
            return records.encode_step(name, await call_async(function, argument, is_step=True))

    def _key_of(self, name: str) -> str:
        assert self._attempt
        return self._attempt.idempotency_key(name)

    def _open_for(self, name: str) -> Attempt:
        if self.is_workflow:
            raise records.over_limit(GiveUp(f"a workflow must make the call {name!r} through its flow, not its job"))
        if self._closed:
            report_skip(self, name, self._attempt)
            # The worker may not have answered yet.
            self._refuse_success(RuntimeError(f"the handler has returned before its step {name!r}; await every step"))
        return self._open()

    def _open(self) -> Attempt:
        if self._closed:
            raise JobLost(f"the handler of {self!r} has ended")
        self._choose_ack("record")
        return self._ensure_attempt()

    def _ensure_attempt(self) -> Attempt:
        if not self._attempt:
            self._attempt = Attempt(self, self._lease, partial(self._lose, self))
        return self._attempt

    async def _check_for_waits(self) -> None:
        """Raise `Suspended` if an earlier delivery has stored a wait of tasks.

        A first delivery costs no request. If its number is a repeat, as after a leader's crash, its
        first step makes the check.
        """
        is_redelivery = self.attempt > 1 or self._delivery.replayed
        if is_redelivery and not self.is_workflow:
            await self._ensure_attempt().preload(self._is_stopping)

    async def _has_steps(self) -> bool:
        """Report whether the job has stored a step, or a workflow an entry of its history."""
        record = await self._ensure_attempt().persist(self._lease.load)
        return len(record.steps) > 0

    def _abandon(self, work: asyncio.Future[Any]) -> None:
        """Stop waiting for work that has ignored its time limit. The worker keeps count of it."""
        self._abandoned.append(work)
        work.add_done_callback(discard_error)
        if isinstance(work, asyncio.Task):
            asyncio._unregister_task(work)  # `asyncio.run` would wait for it forever.

    def _raise_if_halted(self) -> None:
        """Raise what ends the attempt, although the handler has returned."""
        self._raise_if_timed_out()
        self._check_awaited()
        if self._attempt and self._attempt.suspension:
            raise Suspended
        if self._attempt and self._attempt.refusal is not None:
            raise self._attempt.refusal

    def _check_awaited(self) -> None:
        # A failure can keep the handler from the calls that it has prepared.
        if not self._failed_steps and (problem := find_unawaited("job", self._coroutines)):
            self._refuse_success(mark_misuse(RuntimeError(problem)))

    def _refuse_success(self, refusal: Exception) -> None:
        attempt = self._ensure_attempt()
        if attempt.refusal is None:
            attempt.refusal = refusal

    async def _close(self) -> None:
        self._closed = True
        self._check_awaited()
        if self._attempt:
            await self._attempt.close()


def discard_error(work: asyncio.Future[Any]) -> None:
    if not work.cancelled():
        work.exception()  # Otherwise asyncio logs that it was never retrieved.

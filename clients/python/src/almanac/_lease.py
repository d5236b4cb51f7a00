"""Keeps a job by extending its ack deadline, and sends the job's updates."""

import asyncio
import copy
import itertools
import math
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, TypeVar

from almanac import _errors, api
from almanac._batch import Batcher
from almanac._errors import AlmanacError
from almanac._method import Method
from almanac._records import marking_limits
from almanac._resends import Resends
from almanac._retry import Effect, backoff, is_outage
from almanac._rotation import Rotation
from almanac._session import Session

_MAX_EXTENSION_INTERVAL = 10
# A handler is signalled up to this long before its deadline, so that it can stop in time.
_MAX_STOP_MARGIN = 1
# A response waits for its slowest range, so partitions do not share requests for extensions. This
# limit bounds the connections that a larger topic needs.
_EXTENSION_BATCHERS = 16
_UPDATE_TIMEOUT = 5
_MIN_UPDATE_ATTEMPT_TIMEOUT = 0.5
_MIN_HEDGE_DELAY = 1
# A larger result may itself be why its report has failed, on a slow link.
_MAX_OVERDUE_BYTES = 64 * 1024

T = TypeVar("T")
Update = api.DeliveryUpdate | api.RecordWrite


class Updater:
    """Sends the updates of one worker in batches."""

    def __init__(self, session: Session, topic: str, group: str, parent: "Updater | None" = None) -> None:
        self.ack_deadline = 0.0
        # A worker fails over on its own, because a node may have lost only its topic's leaders.
        self.nodes: Rotation = copy.copy(parent.nodes if parent else session.nodes)
        self._load_nodes = copy.copy(self.nodes)
        self._session = session
        self.topic = topic
        self.group = group
        self._patience = 2 if parent else 1  # A repeat allows for a slow commit.
        self._fallbacks: dict[int, Updater] = parent._fallbacks if parent else {}
        self.resends: Resends = parent.resends if parent else Resends()
        self._batchers: dict[tuple[type[Update], int | None], Batcher[Update, int]] = {}
        self.loader = Batcher(self._load, 2 * _UPDATE_TIMEOUT)

    def fallback(self, partition: int) -> "Updater":
        """Return the updater for the jobs of a partition after one of their calls has failed.

        Their range may be unavailable, so they must neither delay nor move any other calls.
        """
        if partition not in self._fallbacks:
            self._fallbacks[partition] = Updater(self._session, self.topic, self.group, self)
        return self._fallbacks[partition]

    def submit(self, update: Update, partition: int) -> asyncio.Future[int]:
        """Send an update. Extensions never wait behind results."""
        extends = isinstance(update, api.DeliveryUpdate) and update.action == api.DELIVERY_ACTION_EXTEND
        key = type(update), partition % _EXTENSION_BATCHERS if extends else None
        if key not in self._batchers:
            self._batchers[key] = Batcher(self._send, self._patience * _UPDATE_TIMEOUT)
        return self._batchers[key].submit(update)

    async def send_last(self, update: Update) -> None:
        """Try briefly to send an update, after the tasks of the batches have been cancelled."""
        with suppress(AlmanacError):
            await self._send([update], _UPDATE_TIMEOUT)

    async def _send(self, updates: Sequence[Update], timeout: float) -> list[int | AlmanacError]:
        response = await self._session.call(
            *self._request(updates),
            Effect.IDEMPOTENT_WRITE,
            timeout=timeout,
            # If a node hangs, the update must reach another one well before the job's deadline.
            first_attempt_timeout=max(self._patience * self.ack_deadline / 6, _MIN_UPDATE_ATTEMPT_TIMEOUT),
            patient=True,
            nodes=self.nodes,
        )
        return [_outcome(result) for result in response.results]

    def _request(self, updates: Sequence[Any]) -> tuple[Method[Any, Any], Any]:
        """Return the call for a batch, whose updates all have the same type."""
        if isinstance(updates[0], api.RecordWrite):
            return api.Records.Write, api.RecordsWriteRequest(topic=self.topic, group=self.group, writes=updates)
        request = api.UpdateDeliveriesRequest(topic=self.topic, group=self.group, updates=updates)
        return api.Events.UpdateDeliveries, request

    async def _load(self, events: Sequence[api.EventRef], timeout: float) -> list[api.JobRecord | AlmanacError]:
        request = api.RecordsLoadRequest(topic=self.topic, group=self.group, events=events)
        response = await self._session.call(
            api.Records.Load, request, timeout=timeout, patient=True, nodes=self._load_nodes
        )
        records = {record.index: record for record in response.records}
        return [records.get(i) or AlmanacError("busy", "the response omits the record") for i in range(len(events))]


def _outcome(result: api.Settled | api.RecordWritten) -> int | AlmanacError:
    if result.HasField("error"):
        return _errors.from_item(result.error)
    if isinstance(result, api.Settled) and result.outcome == api.ACK_OUTCOME_WINDOW_FULL:
        return AlmanacError("busy", "the group has too many unfinished events")
    return result.outcome


class Lease:
    """A worker's hold on one delivery, whose deadline began after the monotonic time `since`."""

    def __init__(self, updater: Updater, delivery: api.Delivery, since: float) -> None:
        self.delivery = delivery
        self._duration = delivery.deadline_ms / 1000
        self._confirmed_at = since
        self._checked_at = -math.inf  # when `confirm` last returned
        self._watcher: asyncio.TimerHandle | None = None
        self._watch_at = time.monotonic()
        self._lag = 0.0  # how late `_watch` has been in total, since the last confirmation
        self._failed_writes: set[str] = set()  # by name
        self._use(updater)

    def _use(self, updater: Updater) -> None:
        self.updater = updater
        updater.ack_deadline = self._duration

    @property
    def stale(self) -> bool:
        """Whether the job has waited for so long that it needs `confirm` before it starts.

        Directly after a slow confirmation, another would be no faster.
        """
        now = time.monotonic()
        return now - self._confirmed_at > self._duration / 3 and now - self._checked_at > self._duration / 10

    def lost_by_blocking(self) -> bool:
        """Report whether the time is up because a blocked event loop has delayed extensions."""
        return self._time_left() <= 0 and self._current_lag() > self._duration / 6

    async def confirm(self) -> bool:
        """Extend the deadline, and report whether the worker still holds the job."""
        extended = await self._extend()
        self._checked_at = time.monotonic()
        return extended is not False and self._time_left() > 0

    async def await_turn(self) -> bool:
        """Wait until the handler may start, and report whether the worker still holds the job."""
        while self.stale:  # The handlers before it may have blocked the event loop.
            if not await self.confirm():
                return False
            await asyncio.sleep(0)  # The other confirmations of the batch end before any handler starts.
        return self._time_left() > 0

    async def report_overdue(self, update: Update) -> None:
        """Repeat a result after its deadline. The next leader accepts it for a few seconds."""
        if update.ByteSize() > _MAX_OVERDUE_BYTES:
            return
        for failures in itertools.count():
            try:
                await self.send(update)
                return
            except AlmanacError as error:
                if not is_outage(error):
                    return
            await asyncio.sleep(backoff(failures))

    async def load(self) -> api.JobRecord:
        event = api.EventRef(partition=self.delivery.partition, handle=self.delivery.position)
        return await self._await_call(self.updater.loader.submit(event))

    async def send(self, update: Update) -> int:
        if isinstance(update, api.DeliveryUpdate):
            return await self._await_call(self.updater.submit(update, self.delivery.partition))
        resent_bytes = len(update.value) if update.name in self._failed_writes else 0
        try:
            with self.updater.resends.admit(resent_bytes), marking_limits():
                return await self._await_call(self.updater.submit(update, self.delivery.partition))
        except AlmanacError:
            self._failed_writes.add(update.name)
            raise

    async def _await_call(self, call: asyncio.Future[T]) -> T:
        node = self.updater.nodes.current
        try:
            return await call
        except AlmanacError:
            self._use(self.updater.fallback(self.delivery.partition))
            self.updater.nodes.fail_over(node)
            raise

    async def keep(self, lose: Callable[[], object]) -> None:
        """Extend the deadline until cancelled. Call `lose` if that is rejected or late."""
        interval = min(self._duration / 3, _MAX_EXTENSION_INTERVAL)
        self._watch(lose)
        next_attempt, failures = self._confirmed_at + interval, 0
        try:
            while True:
                await asyncio.sleep(next_attempt - time.monotonic())
                next_attempt = time.monotonic() + interval
                extended = await self._extend_hedged(max(interval / 3, _MIN_HEDGE_DELAY))
                if extended is None:
                    next_attempt = time.monotonic() + min(backoff(failures), interval)
                    failures += 1
                    continue
                failures = 0
                if not extended:  # The extensions continue, so that a cancelled job still blocks its ordering key.
                    lose()
        finally:
            if self._watcher:
                self._watcher.cancel()

    def _watch(self, lose: Callable[[], object]) -> None:
        """Call `lose` when the time is up. Wake before that too, to notice a blocked event loop."""
        delay = min(self._time_left(), self._duration / 6)
        if delay <= 0:
            lose()
            return
        self._lag = self._current_lag()
        self._watch_at = time.monotonic() + delay
        self._watcher = asyncio.get_running_loop().call_later(delay, self._watch, lose)

    def _current_lag(self) -> float:
        return self._lag + max(time.monotonic() - self._watch_at, 0)

    async def _extend_hedged(self, delay: float) -> bool | None:
        """Repeat an extension while it is slow, because a proxy may have chosen a frozen node."""
        attempts: list[asyncio.Task[bool | None]] = []
        done: set[asyncio.Task[bool | None]] = set()
        try:
            while not done:
                attempts.append(asyncio.create_task(self._extend()))
                done, _ = await asyncio.wait(attempts, timeout=delay, return_when=asyncio.FIRST_COMPLETED)
            return done.pop().result()
        finally:
            for attempt in attempts:
                attempt.cancel()

    async def _extend(self) -> bool | None:
        """Report whether the cluster has extended the deadline. None means no outcome."""
        sent, delivery = time.monotonic(), self.delivery
        update = api.DeliveryUpdate(id=delivery.id, action=api.DELIVERY_ACTION_EXTEND, duration_ms=delivery.deadline_ms)
        try:
            outcome = await self.send(update)
        except AlmanacError:
            return None
        if outcome == api.ACK_OUTCOME_EXTENDED:
            self._confirmed_at = max(self._confirmed_at, sent)
            self._lag = 0
            self._watch_at = max(self._watch_at, time.monotonic())
        return outcome == api.ACK_OUTCOME_EXTENDED

    def _time_left(self) -> float:
        return self._confirmed_at + self._duration - min(self._duration / 10, _MAX_STOP_MARGIN) - time.monotonic()

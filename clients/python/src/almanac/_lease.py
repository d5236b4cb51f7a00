"""Keeps a job by extending its ack deadline, and sends the job's updates."""

import asyncio
import copy
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from almanac import _errors, api
from almanac._batch import Batcher
from almanac._errors import AlmanacError
from almanac._method import Method
from almanac._retry import Effect, backoff
from almanac._session import Session

_MAX_EXTENSION_INTERVAL = 10
# A handler is signalled up to this long before its deadline, so that it can stop in time.
_MAX_STOP_MARGIN = 1
_UPDATE_TIMEOUT = 5
_MIN_UPDATE_ATTEMPT_TIMEOUT = 0.5

Update = api.DeliveryUpdate | api.RecordWrite


class Updater:
    """Sends the updates of one worker in batches."""

    def __init__(self, session: Session, topic: str, group: str) -> None:
        self.ack_deadline = 0.0
        # A worker fails over on its own, because a node may have lost only its topic's leaders.
        self.nodes = copy.copy(session.nodes)
        self._elsewhere = copy.copy(session.nodes)
        self._load_nodes = copy.copy(session.nodes)
        self._session = session
        self.topic = topic
        self.group = group
        self._batchers: dict[tuple[bool, type[Update], bool], Batcher[Update, int]] = {}
        self.loader = Batcher(self._load, 2 * _UPDATE_TIMEOUT)

    def submit(self, update: Update, *, elsewhere: bool) -> asyncio.Future[int]:
        """Send an update. Set `elsewhere` once an update of the same job has failed.

        That job's range may be unavailable, so its updates must neither delay those of other jobs,
        nor move the worker's polls. Extensions never wait behind results either.
        """
        extends = isinstance(update, api.DeliveryUpdate) and update.action == api.DELIVERY_ACTION_EXTEND
        key = elsewhere, type(update), extends
        if key not in self._batchers:
            patience = 2 if elsewhere else 1  # A repeat allows for a slow commit.
            send = partial(self._send, elsewhere=elsewhere, patience=patience)
            self._batchers[key] = Batcher(send, patience * _UPDATE_TIMEOUT)
        return self._batchers[key].submit(update)

    async def send_last(self, update: Update) -> None:
        """Try briefly to send an update, after the tasks of the batches have been cancelled."""
        with suppress(AlmanacError):
            await self._send([update], _UPDATE_TIMEOUT, elsewhere=False, patience=1)

    async def _send(
        self, updates: Sequence[Update], timeout: float, *, elsewhere: bool, patience: int
    ) -> list[int | AlmanacError]:
        nodes = self._elsewhere if elsewhere else self.nodes
        node = nodes.current
        try:
            response = await self._session.call(
                *self._request(updates),
                Effect.IDEMPOTENT_WRITE,
                timeout=timeout,
                # If a node hangs, the update must reach another one well before the job's deadline.
                first_attempt_timeout=max(patience * self.ack_deadline / 6, _MIN_UPDATE_ATTEMPT_TIMEOUT),
                patient=True,
                nodes=nodes,
            )
        except AlmanacError:
            self._elsewhere.current = nodes.current  # The call may have passed several nodes.
            self._elsewhere.fail_over(node)
            raise
        if any(result.HasField("error") for result in response.results):
            self._elsewhere.fail_over(node)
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
    """A worker's hold on one delivery, whose ack deadline began at the monotonic time `since`."""

    def __init__(self, updater: Updater, delivery: api.Delivery, since: float) -> None:
        self.updater = updater
        self.delivery = delivery
        self._duration = delivery.deadline_ms / 1000
        self._confirmed_at = since
        self._elsewhere = False

    @property
    def stale(self) -> bool:
        """Whether the job was in transit for so long that it needs `confirm` before it starts."""
        return time.monotonic() - self._confirmed_at > self._duration / 3

    async def confirm(self) -> bool:
        """Extend the deadline, and report whether the worker still holds the job."""
        return await self._extend() is not False and self._time_left() > 0

    async def load(self) -> api.JobRecord:
        event = api.EventRef(partition=self.delivery.partition, handle=self.delivery.position)
        return await self.updater.loader.submit(event)

    async def send(self, update: Update) -> int:
        try:
            return await self.updater.submit(update, elsewhere=self._elsewhere)
        except AlmanacError:
            self._elsewhere = True
            raise

    async def keep(self, lose: Callable[[], object]) -> None:
        """Extend the deadline until cancelled. Call `lose` if that is rejected or late."""
        loop = asyncio.get_running_loop()
        interval = min(self._duration / 3, _MAX_EXTENSION_INTERVAL)
        expiry = loop.call_later(self._time_left(), lose)
        next_attempt, failures = self._confirmed_at + interval, 0
        try:
            while True:
                await asyncio.sleep(next_attempt - time.monotonic())
                next_attempt = time.monotonic() + interval
                extended = await self._extend()
                if extended is None:
                    next_attempt = time.monotonic() + min(backoff(failures), interval)
                    failures += 1
                    continue
                failures = 0
                expiry.cancel()
                if extended:
                    expiry = loop.call_later(self._time_left(), lose)
                else:  # The extensions continue, so that a cancelled job still blocks its ordering key.
                    lose()
        finally:
            expiry.cancel()

    async def _extend(self) -> bool | None:
        """Report whether the cluster has extended the deadline. None means no outcome."""
        sent, delivery = time.monotonic(), self.delivery
        update = api.DeliveryUpdate(id=delivery.id, action=api.DELIVERY_ACTION_EXTEND, duration_ms=delivery.deadline_ms)
        try:
            outcome = await self.send(update)
        except AlmanacError:
            return None
        if outcome == api.ACK_OUTCOME_EXTENDED:
            self._confirmed_at = sent
        return outcome == api.ACK_OUTCOME_EXTENDED

    def _time_left(self) -> float:
        return self._confirmed_at + self._duration - min(self._duration / 10, _MAX_STOP_MARGIN) - time.monotonic()

"""Combines the acks, extensions and steps of a group's jobs into few requests."""

import asyncio
import copy
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from almanac import api
from almanac._core import errors
from almanac._core.errors import AlmanacError
from almanac._method import Method
from almanac._transport.batch import Batcher
from almanac._transport.retry import Effect
from almanac._transport.rotation import Rotation
from almanac._transport.session import Session
from almanac._worker.resend_limit import ResendLimit

# A response waits for its slowest range, so partitions do not share requests for extensions. This
# limit bounds the connections that a larger topic needs.
_EXTENSION_BATCHERS = 16
_UPDATE_TIMEOUT = 5
_MIN_UPDATE_ATTEMPT_TIMEOUT = 0.5

Update = api.DeliveryUpdate | api.RecordWrite


class Updater:
    """Sends the updates of one group in batches."""

    def __init__(
        self, session: Session, topic: str, group: str, nodes: Rotation, parent: "Updater | None" = None
    ) -> None:
        self.ack_deadline = 0.0
        self.nodes = nodes
        self._load_nodes = copy.copy(self.nodes)
        self.session = session
        self.topic = topic
        self.group = group
        self._patience = 2 if parent else 1  # A repeat allows for a slow commit.
        self._fallbacks: dict[int, Updater] = parent._fallbacks if parent else {}
        self.resend_limit: ResendLimit = parent.resend_limit if parent else ResendLimit()
        self._batchers: dict[tuple[type[Update], int | None], Batcher[Update, int]] = {}
        self.loader = Batcher(self._load, 2 * _UPDATE_TIMEOUT)
        self.summary_loader = Batcher(partial(self._load, summary=True), 2 * _UPDATE_TIMEOUT)

    def fallback(self, partition: int) -> "Updater":
        """Return the updater for the jobs of a partition after one of their calls has failed.

        Their range may be unavailable, so they must neither delay nor move any other calls.
        """
        if partition not in self._fallbacks:
            self._fallbacks[partition] = Updater(self.session, self.topic, self.group, copy.copy(self.nodes), self)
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
        response = await self.session.call(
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

    async def _load(
        self, events: Sequence[api.EventRef], timeout: float, summary: bool = False
    ) -> list[api.JobRecord | AlmanacError]:
        request = api.RecordsLoadRequest(topic=self.topic, group=self.group, events=events, summary=summary)
        response = await self.session.call(
            api.Records.Load, request, timeout=timeout, patient=True, nodes=self._load_nodes
        )
        records = {record.index: record for record in response.records}
        return [records.get(i) or AlmanacError("busy", "the response omits the record") for i in range(len(events))]


def _outcome(result: api.Settled | api.RecordWritten) -> int | AlmanacError:
    if result.HasField("error"):
        return errors.from_item(result.error)
    if isinstance(result, api.Settled) and result.outcome == api.ACK_OUTCOME_WINDOW_FULL:
        return AlmanacError("busy", "the group has too many unfinished events")
    return result.outcome

"""Sends a worker's polls, one at a time. The node chooses among the sources."""

import asyncio
from collections.abc import Sequence

from almanac import api
from almanac._core import errors
from almanac._core.errors import AlmanacError
from almanac._transport.rotation import Rotation
from almanac._transport.session import Session
from almanac._worker.feed import Feed

MAX_EVENTS = 1000
MAX_SOURCES = 10_000
# Abandoning a poll would strand the events of a response that is in transit, until their deadline.
# Polls are therefore short enough for a stop to wait for them.
POLL_WAIT = 1
_POLL_TIMEOUT = 15  # in addition to the wait; each attempt gets a third

Polled = dict[Feed, Sequence[api.Delivery] | AlmanacError]


class Poller:
    def __init__(self, session: Session, nodes: Rotation, member: str, stopping: asyncio.Future[None]) -> None:
        self._session = session
        self._nodes = nodes
        self._member = member
        self._stopping = stopping

    async def poll(self, feeds: Sequence[Feed], count: int, wait: int) -> Polled:
        """Return the events or the error of each source, in order."""
        sources = [
            api.ReceiveSource(topic=feed.source.topic, group=feed.source.group, must_exist=feed.polled)
            for feed in feeds
        ]
        request = api.ReceiveAnyRequest(sources=sources, max=count, wait_ms=wait * 1000, member=self._member)
        node = self._nodes.current
        try:
            response = await self._session.call(
                api.Events.ReceiveAny,
                request,
                timeout=_POLL_TIMEOUT,
                wait=wait,
                patient=True,
                nodes=self._nodes,
                on_failure=self._on_failure,
            )
        except AlmanacError as error:
            return dict.fromkeys(feeds, error)
        polled: Polled = dict.fromkeys(feeds, ())
        for result in response.results:
            polled[feeds[result.index]] = errors.from_item(result.error) if result.HasField("error") else result.events
            if result.error.detail.reason in ("unavailable", "busy"):
                self._nodes.fail_over(node)
        return polled

    def _on_failure(self, error: AlmanacError) -> None:
        if error.reason == "busy":  # Another node may have room for the poll.
            self._nodes.fail_over(self._nodes.current)
        if self._stopping.done():
            raise error

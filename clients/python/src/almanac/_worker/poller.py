"""Sends a worker's polls, one at a time. The node chooses among the sources."""

import asyncio
import math
import time
from collections.abc import Sequence

from almanac import api
from almanac._core import errors
from almanac._core.errors import AlmanacError
from almanac._core.warnings import warn_once
from almanac._method import Method, Request, Response
from almanac._transport.retry import is_outage
from almanac._transport.rotation import Rotation
from almanac._transport.session import Session
from almanac._worker.feed import Feed

MAX_EVENTS = 1000
# Abandoning a poll would strand the events of a response that is in transit, until their deadline.
# Polls are therefore short enough for a stop to wait for them.
POLL_WAIT = 1
_POLL_TIMEOUT = 15  # in addition to the wait; each attempt gets a third
_UPGRADE_CHECK_INTERVAL = 1

Polled = dict[Feed, Sequence[api.Delivery] | AlmanacError]


class Poller:
    def __init__(self, session: Session, nodes: Rotation, member: str, stopping: asyncio.Future[None]) -> None:
        self._session = session
        self._nodes = nodes
        self._member = member
        self._stopping = stopping
        self._fallback_until = -math.inf
        self._fallback_asked: set[Feed] = set()  # in the current round

    async def poll(self, feeds: Sequence[Feed], count: int, wait: int) -> Polled:
        """Return the events or the error of each source that the poll has asked, in order."""
        if time.monotonic() >= self._fallback_until:
            try:
                return await self._receive_any(feeds, count, wait)
            except AlmanacError as error:
                if error.reason != "unimplemented":
                    return dict.fromkeys(feeds, error)
            self._fallback_until = time.monotonic() + _UPGRADE_CHECK_INTERVAL
        return await self._receive_next(feeds, count, wait)

    async def _receive_any(self, feeds: Sequence[Feed], count: int, wait: int) -> Polled:
        sources = [
            api.ReceiveSource(topic=feed.source.topic, group=feed.source.group, must_exist=feed.polled)
            for feed in feeds
        ]
        request = api.ReceiveAnyRequest(sources=sources, max=count, wait_ms=wait * 1000, member=self._member)
        node = self._nodes.current
        response = await self._call(api.Events.ReceiveAny, request, wait, others_wait=False)
        polled: Polled = dict.fromkeys(feeds, ())
        for result in response.results:
            polled[feeds[result.index]] = errors.from_item(result.error) if result.HasField("error") else result.events
            if result.error.detail.reason in ("unavailable", "busy"):
                self._nodes.fail_over(node)
        return polled

    async def _receive_next(self, feeds: Sequence[Feed], count: int, max_wait: int) -> Polled:
        """Nodes up to 0.2.0 poll one group per request, so ask each in turn to fill the slots."""
        if self._fallback_asked.issuperset(feeds):
            self._fallback_asked.clear()
        feed = next(feed for feed in feeds if feed not in self._fallback_asked)
        self._fallback_asked.add(feed)
        others_wait = len(feeds) > 1
        wait = 0 if others_wait else max_wait
        request = api.ReceiveRequest(
            topic=feed.source.topic,
            group=feed.source.group,
            max=count,
            wait_ms=wait * 1000,
            member=self._member,
            must_exist=feed.polled,
        )
        try:
            response = await self._call(api.Events.Receive, request, wait, others_wait=others_wait)
        except AlmanacError as error:
            return {feed: error}
        if others_wait:
            warn_once("A node of 0.2.0 makes a worker poll its queues one at a time, which is slow; upgrade the nodes")
        if len(response.events) == count:
            self._fallback_asked.clear()
        return {feed: response.events}

    async def _call(
        self, method: Method[Request, Response], request: Request, wait: int, *, others_wait: bool
    ) -> Response:
        def on_failure(error: AlmanacError) -> None:
            if error.reason == "busy":  # Another node may have room for the poll.
                self._nodes.fail_over(self._nodes.current)
            if self._stopping.done() or (others_wait and is_outage(error)):
                raise error

        return await self._session.call(
            method, request, timeout=_POLL_TIMEOUT, wait=wait, patient=True, nodes=self._nodes, on_failure=on_failure
        )

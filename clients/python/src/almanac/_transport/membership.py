"""Keeps a client within one cluster, and learns of its nodes, as in clients/writing-a-client.md."""

import asyncio
import copy
import math
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import NamedTuple

import httpcore
import httpx

from almanac import api
from almanac._core.errors import AlmanacError, NotSentError, unknown_outcome
from almanac._transport.http import Connections, header, parse_endpoint

_PROBE_TIMEOUT = 5.0
# A client waits this long for its other endpoints once one has responded.
_SURVEY_PATIENCE = 0.5
# Another cluster replaces the client's only after this many surveys in a row, because a load
# balancer may lead to both.
_SUCCESSION_SURVEYS, _SUCCESSION_INTERVAL = 20, 0.15
# At this interval, the client asks for the nodes' addresses, with a request that it sends anyway.
_DISCOVERY_INTERVAL = 1.0
# After this time without a response, another program may be listening at a learned address.
_PROOF_LIFETIME = 5.0
# Learned addresses are used if all endpoints have failed within this time.
_FAILURE_MEMORY = 60.0
# While it uses a learned address, the client first probes its endpoints at this interval.
_FIRST_RETURN_INTERVAL = 1.0
_MISDIRECTED = 421  # A node has rejected a request for another cluster.
_REMEDY = (
    "correct the endpoints, or stop the node that has founded a second cluster; "
    "if you have replaced the cluster, restart the client"
)


class _Identity(NamedTuple):
    address: httpx.URL
    id: str | None
    """It is empty if the node does not show its cluster's ID, and None if it has not responded."""


class Membership:
    """`allows` reports whether the client's credentials may go to an address."""

    def __init__(
        self, endpoints: Sequence[httpx.URL], connections: Connections, allows: Callable[[httpx.URL], bool]
    ) -> None:
        self.endpoints = endpoints
        self._endpoint_objects = set(map(id, endpoints))  # Comparing or hashing URLs is slow.
        self._connections = connections
        self._allows = allows
        self._own: _Identity | None = None  # until an endpoint has responded
        self._seen_at = -math.inf  # when a node last showed the ID of that cluster
        self._succession: asyncio.Task[None] | None = None
        self._learned: list[httpx.URL] = []
        self._direct = False  # An endpoint has looked like a node.
        self._discover_at = -math.inf
        self._survey: asyncio.Task[AlmanacError | None] | None = None
        self._probes: dict[httpx.URL, asyncio.Task[_Identity]] = {}
        self._proven_at: dict[httpx.URL, float] = {}  # by learned address
        self._failed_at = dict.fromkeys(endpoints, -math.inf)
        self._recovered: httpx.URL | None = None  # an endpoint that has responded since it failed
        self._return_at = -math.inf
        # This doubles with each return, because a node that is cut off responds to probes too.
        self._return_interval = _FIRST_RETURN_INTERVAL

    @property
    def _own_id(self) -> str | None:
        return self._own.id if self._own else None

    def add_headers(self, headers: dict[str, str]) -> None:
        """Keep other clusters from executing a request, and ask for the nodes if that is due."""
        if id := self._own_id:
            headers["Almanac-Cluster"] = id
        if time.monotonic() >= self._discover_at:
            headers["Almanac-Discover"] = "true"

    def observe(self, address: httpx.URL, response: httpcore.Response, sent: dict[str, str]) -> None:
        """Learn from a response. Raise an error if its node is in another cluster."""
        may_have_id = "Almanac-Discover" in sent or response.status == _MISDIRECTED
        if may_have_id and (id := _text(response, b"almanac-cluster")):
            self._check_cluster(_Identity(address, id), executed=response.status != _MISDIRECTED)
            if nodes := _text(response, b"almanac-nodes"):
                self._learn(nodes)
        if self._proven_at and address in self._proven_at:
            self._proven_at[address] = time.monotonic()

    def is_admitted(self, address: httpx.URL) -> bool:
        """Report whether a request may go to an address without `admit`."""
        if id(address) in self._endpoint_objects:
            return self._own is not None or len(self.endpoints) == 1
        return self._is_proven(address)

    async def admit(self, address: httpx.URL, timeout: float) -> None:
        """Raise an error unless a request may go to an address."""
        if address in self.endpoints:
            survey = self._share_survey()
            await asyncio.wait([survey], timeout=timeout)
            if not survey.done() or survey.cancelled():
                raise NotSentError("unavailable", f"{address} did not respond in time")
            if conflict := survey.result():
                raise copy.copy(conflict)
            return
        await asyncio.wait([self._identify(address)], timeout=timeout)
        if not self._is_proven(address):
            message = f"{address} has not shown that it belongs to the cluster of the client's endpoints"
            raise NotSentError("unavailable", message, "check the nodes with `almanac cluster status`")

    def after(self, failed: httpx.URL) -> httpx.URL:
        """Return the next address. Never wait for a learned one, which may be unreachable."""
        now = time.monotonic()
        if failed in self._failed_at:
            self._failed_at[failed] = now
            self._recovered = None
            self._return_at = now + self._return_interval
        self._proven_at.pop(failed, None)
        spare = self._learned if now - min(self._failed_at.values()) < _FAILURE_MEMORY else []
        for address in spare:
            if not self._is_proven(address):
                self._identify(address)
        ring = [*self.endpoints, *(address for address in spare if address == failed or self._is_proven(address))]
        return ring[(ring.index(failed) + 1) % len(ring)] if failed in ring else ring[0]

    def preferred(self, address: httpx.URL) -> httpx.URL:
        """Replace a learned address once an endpoint works again, because that may be a proxy."""
        if id(address) in self._endpoint_objects:
            return address
        if not self._recovered and time.monotonic() >= self._return_at:
            self._return_at = time.monotonic() + self._return_interval
            for endpoint in self.endpoints:
                self._identify(endpoint).add_done_callback(self._check_recovery)
        return self._recovered or address

    def _check_recovery(self, probe: asyncio.Task[_Identity]) -> None:
        if not probe.cancelled() and probe.result().id == self._own_id and not self._recovered:
            self._recovered = probe.result().address
            self._return_interval = min(2 * self._return_interval, _FAILURE_MEMORY)

    async def close(self) -> None:
        self._learned = []
        tasks = [task for task in (self._survey, self._succession, *self._probes.values()) if task]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    def _check_cluster(self, shown: _Identity, *, executed: bool) -> None:
        if not self._own or not self._own.id:
            self._own = shown
        if shown.id != self._own.id:
            if shown.address in self.endpoints and (not self._succession or self._succession.done()):
                self._succession = asyncio.create_task(self._seek_successor())
            message = _two_clusters(shown, self._own)
            raise unknown_outcome(message) if executed else NotSentError("unavailable", message, _REMEDY)
        self._seen_at = time.monotonic()
        if not executed:
            raise NotSentError("unavailable", f"another cluster has replaced that of {shown.address}")

    def _learn(self, nodes: str) -> None:
        self._discover_at = time.monotonic() + _DISCOVERY_INTERVAL
        encrypted = any(endpoint.scheme == "https" for endpoint in self.endpoints)
        addresses = []
        for node in nodes.split(","):
            with suppress(ValueError):
                addresses.append(parse_endpoint(node, encrypted=encrypted))
        # An endpoint with a path, or with a port that no node has, is a proxy or a tunnel. The
        # client must not bypass it.
        ports = {address.port for address in addresses}
        self._direct |= any(endpoint.path == "/" and endpoint.port in ports for endpoint in self.endpoints)
        if self._direct:
            self._learned = [each for each in addresses if each not in self.endpoints and self._allows(each)]

    def _is_proven(self, address: httpx.URL) -> bool:
        return time.monotonic() - self._proven_at.get(address, -math.inf) < _PROOF_LIFETIME

    def _identify(self, address: httpx.URL) -> asyncio.Task[_Identity]:
        if address not in self._probes or self._probes[address].done():
            self._probes[address] = asyncio.create_task(self._probe(address))
        return self._probes[address]

    async def _probe(self, address: httpx.URL) -> _Identity:
        """Send a request for no cluster, which a node rejects with the ID of its own."""
        # A load balancer can choose another node only for a new connection.
        headers = {"Content-Type": "application/proto", "Almanac-Cluster": "none", "Connection": "close"}
        try:
            async with self._connections.post(address, api.Cluster.Level.path, headers, b"", _PROBE_TIMEOUT) as reply:
                await reply.aread()
        except AlmanacError:
            return _Identity(address, None)
        id = _text(reply, b"almanac-cluster")
        if id and id == self._own_id:
            self._seen_at = time.monotonic()
            if address not in self.endpoints:
                self._proven_at[address] = self._seen_at
        return _Identity(address, id)

    def _share_survey(self) -> asyncio.Task[AlmanacError | None]:
        async def survey() -> AlmanacError | None:
            return self._choose(await self._collect())

        if not self._survey or self._survey.done():
            self._survey = asyncio.create_task(survey())
        return self._survey

    async def _collect(self) -> list[_Identity]:
        """Return what the endpoints that respond have shown."""
        shown: list[_Identity] = []
        pending = set(map(self._identify, self.endpoints))
        while pending:
            if shown:
                done, _ = await asyncio.wait(pending, timeout=_SURVEY_PATIENCE)
                pending = set()
            else:
                done, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
            shown += [probe.result() for probe in done if probe.result().id is not None]
        return shown

    def _choose(self, responses: list[_Identity]) -> AlmanacError | None:
        """Adopt the client's first cluster."""
        shown = [identity for identity in responses if identity.id]
        if rivals := [identity for identity in shown if identity.id != shown[0].id]:
            return AlmanacError("invalid_argument", _two_clusters(shown[0], rivals[0]), _REMEDY)
        self._own = self._own or next(iter(shown or responses), None)
        return None

    async def _seek_successor(self) -> None:
        """Adopt another cluster if the endpoints keep showing it.

        It takes a majority of them, because a single node may have lost its disk while the others
        are down.
        """
        began = time.monotonic()
        for address in self._learned:
            self._identify(address)
        ids: set[str | None] = set()
        for _ in range(_SUCCESSION_SURVEYS):
            await asyncio.sleep(_SUCCESSION_INTERVAL)
            shown = [identity for identity in await self._collect() if identity.id]
            ids |= {identity.id for identity in shown}
            agreed = len(ids) == 1 and 2 * len(shown) > len(self.endpoints)
            if not agreed or self._seen_at >= began:
                return
        self._own = shown[0]
        self._learned = []
        self._proven_at.clear()


def _text(response: httpcore.Response, name: bytes) -> str:
    return header(response, name).decode("ascii", "ignore")


def _two_clusters(a: _Identity, b: _Identity) -> str:
    shown = f"{a.address} has shown the ID {a.id}, and {b.address} the ID {b.id}"
    return f"the endpoints belong to different clusters: {shown}"

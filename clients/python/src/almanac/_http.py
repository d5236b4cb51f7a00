"""HTTP connections to nodes."""

import functools
import ipaddress
import math
import os
import ssl
import time
from collections import defaultdict
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import NamedTuple

import httpx

from almanac._errors import AlmanacError, EndpointError, NotSentError, ProxyError, causes_of, from_json, unknown_outcome

TLS = str | os.PathLike[str] | ssl.SSLContext

_DEFAULT_PORT = 7402
ADDRESS_REMEDY = f"check that a node is running, and that this is its HTTP address, by default port {_DEFAULT_PORT}"
_CONNECT_TIMEOUT = 3.0
_MAX_IDLE_CONNECTIONS = 128
# Some proxies, and nodes up to 0.1.0, close a connection that has been idle for 30 s.
_LIMITS = httpx.Limits(max_connections=1, keepalive_expiry=20)
_PROXY_REASONS = {401: "unauthenticated", 403: "permission_denied", 413: "too_large", 429: "busy"}


def parse_endpoint(endpoint: str, *, encrypted: bool) -> httpx.URL:
    """Parse `host`, `host:port` or a URL."""
    scheme = "https" if encrypted else "http"
    try:
        url = httpx.URL(endpoint if "://" in endpoint else f"{scheme}://{endpoint}")
    except httpx.InvalidURL as error:
        raise ValueError(f"the endpoint {endpoint!r} is invalid: {error}") from None
    if not url.host or url.scheme not in {scheme, "https"} or (url.port or 0) > 65535:
        raise ValueError(f"the endpoint {endpoint!r} must be host:port, or a URL that starts with {scheme}://")
    if "://" not in endpoint and not endpoint.rpartition(":")[2].isdigit():
        return url.copy_with(port=_DEFAULT_PORT)
    return url


def is_private(url: httpx.URL) -> bool:
    """Report whether other machines are unable to read the requests to a URL."""
    try:
        return url.scheme == "https" or url.host == "localhost" or ipaddress.ip_address(url.host).is_loopback
    except ValueError:
        return False


def tls_context(tls: TLS, *, needs_certificate: bool = False) -> ssl.SSLContext:
    if isinstance(tls, ssl.SSLContext):
        return tls
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    authority, certificate, key = (Path(tls, name) for name in ("ca.crt", "tls.crt", "tls.key"))
    try:
        context.load_verify_locations(authority)
        if needs_certificate or certificate.exists() or key.exists():
            context.load_cert_chain(certificate, key)
    except OSError as error:
        remedy = "pass a directory that contains ca.crt, and optionally tls.crt and tls.key"
        raise AlmanacError("misconfigured", f"the certificates in {tls} cannot be used: {error}", remedy) from error
    return context


class _Idle(NamedTuple):
    connection: httpx.AsyncHTTPTransport
    since: float


class Connections:
    """A pool of connections, each in a transport of its own.

    The pool of httpx spends time on every request that is quadratic in its size, and its client
    logs every request.
    """

    def __init__(self, tls: TLS | None) -> None:
        self._tls = tls
        self._context: ssl.SSLContext | None = None
        self._has_certificate = False
        self._idle: defaultdict[httpx.URL, list[_Idle]] = defaultdict(list)
        self._closed = False

    @asynccontextmanager
    async def post(
        self, node: httpx.URL, path: str, headers: dict[str, str], body: bytes, timeout: float
    ) -> AsyncIterator[httpx.Response]:
        """Make one request. It fails if the node is silent for `timeout` seconds."""
        timeouts = httpx.Timeout(timeout, connect=min(timeout, _CONNECT_TIMEOUT)).as_dict()
        request = httpx.Request(
            "POST", _url(node, path), headers=headers, content=body, extensions={"timeout": timeouts}
        )
        idle = self._idle[node]
        connection = idle.pop().connection if idle else self._connect(node)
        began = time.monotonic()
        reusable = False
        try:
            response = await connection.handle_async_request(request)
            yield response
            reusable = response.is_closed
        except (httpx.RequestError, ssl.SSLError) as error:
            # The others may be dead too, as after a NAT has lost its state. Behind a load balancer,
            # though, one that has worked meanwhile is a better choice than a new one.
            halfway = (began + time.monotonic()) / 2
            await _close_idle(idle, before=halfway)
            raise _explain(error, node) from error
        finally:
            if reusable and len(idle) < _MAX_IDLE_CONNECTIONS and not self._closed:
                idle.append(_Idle(connection, time.monotonic()))
            else:
                await connection.aclose()

    def _connect(self, node: httpx.URL) -> httpx.AsyncHTTPTransport:
        if self._tls is not None:
            context = self._reload(self._tls)
        elif node.scheme == "https":
            context = self._tls = ssl.create_default_context()
        else:  # This context is never used, but keeps httpx from loading its list of authorities.
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        return httpx.AsyncHTTPTransport(verify=context, limits=_LIMITS)

    def _reload(self, tls: TLS) -> ssl.SSLContext:
        """Read renewed certificates. While their files are incomplete, keep the previous ones."""
        self._has_certificate |= not isinstance(tls, ssl.SSLContext) and Path(tls, "tls.crt").exists()
        try:
            self._context = tls_context(tls, needs_certificate=self._has_certificate)
        except AlmanacError:
            if self._context is None:
                raise
        return self._context

    async def close(self) -> None:
        self._closed = True
        for idle in list(self._idle.values()):
            await _close_idle(idle)


async def _close_idle(idle: list[_Idle], before: float = math.inf) -> None:
    while idle and idle[0].since <= before:
        await idle.pop(0).connection.aclose()


async def read_error(response: httpx.Response, node: httpx.URL) -> AlmanacError:
    """Return the error in a response whose status is not 200."""
    await response.aread()
    try:
        return from_json(response.json())
    except (ValueError, KeyError, TypeError):  # The response is not from a current node.
        status = response.status_code
    message = f"{node} responded with HTTP {status}: {response.text[:200].strip()}"
    if status >= 499 or status == 408:
        return unknown_outcome(message)
    remedy = "check that the endpoint is the HTTP address of an up-to-date node, and whether it needs TLS"
    kind = AlmanacError if status == 413 else ProxyError  # The size is the fault of the request.
    return kind(_PROXY_REASONS.get(status, "unimplemented"), message, remedy)


async def read_lines(response: httpx.Response) -> AsyncIterator[bytes]:
    """Split a body at line feeds. httpx would also split it at Unicode's line separators."""
    partial = bytearray()
    async for chunk in response.aiter_bytes():
        *ends, rest = chunk.split(b"\n")
        for end in ends:
            yield bytes(partial + end)
            partial.clear()
        partial += rest


async def read_frames(response: httpx.Response) -> AsyncIterator[bytes]:
    """Split a body into messages, each of which follows its length in four big-endian bytes."""
    rest = bytearray()
    async for chunk in response.aiter_bytes():
        rest += chunk
        while len(rest) >= (end := 4 + int.from_bytes(rest[:4], "big")):
            yield bytes(rest[4:end])
            del rest[:end]


@functools.lru_cache(1024)
def _url(node: httpx.URL, path: str) -> httpx.URL:
    return httpx.URL(str(node).rstrip("/") + path)


def _explain(error: Exception, node: httpx.URL) -> AlmanacError:
    causes = causes_of(error)
    cause = next((str(cause) for cause in reversed(causes) if str(cause) and isinstance(cause, OSError)), "")
    cause = "timed out" if isinstance(error, httpx.TimeoutException) else cause or str(error) or "the connection broke"
    if not isinstance(error, httpx.ConnectError | httpx.ConnectTimeout):
        return unknown_outcome(f"{node} did not respond: {cause}")
    # The other subclasses of SSLError mean that the connection broke, or has to wait.
    if any(type(cause) in {ssl.SSLError, ssl.SSLCertVerificationError} for cause in causes):
        remedy = "check that the node uses TLS, and that `tls` has the certificates of its cluster"
        return EndpointError("unavailable", f"cannot connect to {node}: {cause}", remedy)
    return NotSentError("unavailable", f"cannot connect to {node}: {cause}", ADDRESS_REMEDY)

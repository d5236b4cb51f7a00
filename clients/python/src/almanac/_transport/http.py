"""HTTP connections to nodes."""

import functools
import ipaddress
import json
import math
import os
import ssl
import time
from collections import defaultdict
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import NamedTuple

import httpcore
import httpx

from almanac._core.errors import (
    AlmanacError,
    EndpointError,
    NotSentError,
    ProxyError,
    causes_of,
    from_json,
    unknown_outcome,
)
from almanac._transport.sockets import CoalescingBackend

TLS = str | os.PathLike[str] | ssl.SSLContext

_DEFAULT_PORT = 7402
ADDRESS_REMEDY = f"check that a node is running, and that this is its HTTP address, by default port {_DEFAULT_PORT}"
_CONNECT_TIMEOUT = 3.0
_MAX_IDLE_CONNECTIONS = 128
# Some proxies close a connection that has been idle for 30 s.
_KEEPALIVE_TIMEOUT = 20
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
    connection: httpcore.AsyncHTTPConnection
    since: float


class Connections:
    """A pool of the connections of httpcore, on which httpx is built.

    Their own pool spends time on every request that is quadratic in its size. With the models of
    httpx, it also adds about a fifth to the CPU time of a small request. aiohttp needs less CPU
    time, but it cannot drop the idle connections of a silent node, and its timeouts for silence do
    not cover an upload.
    """

    def __init__(self, tls: TLS | None) -> None:
        self._tls = tls
        self._context: ssl.SSLContext | None = None
        self._has_certificate = False
        self._idle: defaultdict[tuple[bytes, str], list[_Idle]] = defaultdict(list)
        self._closed = False

    @asynccontextmanager
    async def post(
        self, node: httpx.URL, path: str, headers: dict[str, str], body: bytes, timeout: float
    ) -> AsyncIterator[httpcore.Response]:
        """Make one request. It fails if the node is silent for `timeout` seconds."""
        url, host = _target(node, path)
        timeouts = {"connect": min(timeout, _CONNECT_TIMEOUT), "write": timeout, "read": timeout}
        fields = [("Host", host), ("Content-Length", str(len(body))), *headers.items()]
        request = httpcore.Request("POST", url, headers=fields, content=body, extensions={"timeout": timeouts})
        idle = self._idle[url.scheme, host]
        connection = await _take_idle(idle) or self._connect(url.origin)
        began = time.monotonic()
        reusable = False
        try:
            response = await connection.handle_async_request(request)
            yield response
            await response.aclose()
            reusable = connection.is_available()
        except (httpcore.TimeoutException, httpcore.NetworkError, httpcore.ProtocolError, ssl.SSLError) as error:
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

    def _connect(self, origin: httpcore.Origin) -> httpcore.AsyncHTTPConnection:
        if self._tls is None and origin.scheme == b"https":
            self._tls = ssl.create_default_context()
        context = None if self._tls is None else self._reload(self._tls)
        return httpcore.AsyncHTTPConnection(
            origin, context, keepalive_expiry=_KEEPALIVE_TIMEOUT, network_backend=CoalescingBackend()
        )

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


async def _take_idle(idle: list[_Idle]) -> httpcore.AsyncHTTPConnection | None:
    while idle:
        connection = idle.pop().connection
        if not connection.has_expired():  # That includes a connection that the node has closed.
            return connection
        await connection.aclose()
    return None


async def _close_idle(idle: list[_Idle], before: float = math.inf) -> None:
    while idle and idle[0].since <= before:
        await idle.pop(0).connection.aclose()


def header(response: httpcore.Response, lower_case_name: bytes) -> bytes:
    return next((value for name, value in response.headers if name.lower() == lower_case_name), b"")


def media_type(response: httpcore.Response) -> str:
    """Omit the parameters, because a proxy may add a charset."""
    return header(response, b"content-type").partition(b";")[0].decode("ascii", "replace")


async def read_error(response: httpcore.Response, node: httpx.URL) -> AlmanacError:
    """Return the error in a response whose status is not 200."""
    body = await response.aread()
    try:
        return from_json(json.loads(body))
    except (ValueError, KeyError, TypeError):  # The response is not from a current node.
        status = response.status
    message = f"{node} responded with HTTP {status}: {body.decode(errors='replace')[:200].strip()}"
    if status >= 499 or status == 408:
        return unknown_outcome(message)
    remedy = "check that the endpoint is the HTTP address of an up-to-date node, and whether it needs TLS"
    kind = AlmanacError if status == 413 else ProxyError  # The size is the fault of the request.
    return kind(_PROXY_REASONS.get(status, "unimplemented"), message, remedy)


@functools.lru_cache(1024)
def _target(node: httpx.URL, path: str) -> tuple[httpcore.URL, str]:
    """Return a method's URL, and the value of the header Host."""
    target = node.raw_path.rstrip(b"/") + path.encode()
    return httpcore.URL(scheme=node.raw_scheme, host=node.raw_host, port=node.port, target=target), node.netloc.decode()


def _explain(error: Exception, node: httpx.URL) -> AlmanacError:
    causes = causes_of(error)
    cause = next((str(cause) for cause in reversed(causes) if str(cause) and isinstance(cause, OSError)), "")
    cause = (
        "timed out" if isinstance(error, httpcore.TimeoutException) else cause or str(error) or "the connection broke"
    )
    if not isinstance(error, httpcore.ConnectError | httpcore.ConnectTimeout):
        return unknown_outcome(f"{node} did not respond: {cause}")
    # The other subclasses of SSLError mean that the connection broke, or has to wait.
    if any(type(cause) in {ssl.SSLError, ssl.SSLCertVerificationError} for cause in causes):
        remedy = "check that the node uses TLS, and that `tls` has the certificates of its cluster"
        return EndpointError("unavailable", f"cannot connect to {node}: {cause}", remedy)
    return NotSentError("unavailable", f"cannot connect to {node}: {cause}", ADDRESS_REMEDY)

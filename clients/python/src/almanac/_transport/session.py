"""Makes calls: failover, retries, request IDs and logins."""

import asyncio
import copy
import math
import secrets
import time
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Sequence
from contextlib import aclosing, asynccontextmanager, nullcontext, suppress
from dataclasses import dataclass, field

import httpcore
import httpx
from google.protobuf.message import DecodeError, Message

from almanac import api
from almanac._core import errors, tracing
from almanac._core.errors import AlmanacError, NotSentError, ProxyError, UnknownOutcomeError
from almanac._core.semaphores import briefly
from almanac._method import Method, Request, Response, StreamMethod
from almanac._transport import levels, streams
from almanac._transport.http import ADDRESS_REMEDY, TLS, Connections, header, is_private, media_type, read_error
from almanac._transport.membership import Membership
from almanac._transport.multiplexer import Multiplexer
from almanac._transport.retry import FAIL_OVER, TRANSIENT, Effect, Retry
from almanac._transport.rotation import Rotation
from almanac._transport.window import Window

_BATCH_PATH = "/almanac.v1.KV/Stream"
# A burst of calls shares this many connections. A call that the cluster keeps waiting gives up its
# slot after a while, because it may be waiting for one of the calls behind it.
_SLOTS, _MAX_SLOT_TIME = 128, 0.25
# These calls wait for long, or must not wait behind others, so they need no slot.
_UNLIMITED = {
    api.Events.Receive.path,
    api.Events.ReceiveAny.path,
    api.Events.UpdateDeliveries.path,
    api.Transactions.Turn.path,
    api.Records.Write.path,
    api.Records.Await.path,
}
# Calls that wait on purpose, that a worker needs to keep its jobs, or that administer the cluster
# take no place in a window.
_WINDOWED = {
    api.KV.Get.path,
    api.KV.Put.path,
    api.KV.Delete.path,
    api.KV.Txn.path,
    api.Transactions.Begin.path,
    api.Transactions.Commit.path,
    api.Events.Get.path,
    api.Events.Publish.path,
    api.Events.Cancel.path,
    api.Events.Reschedule.path,
    api.Records.Describe.path,
    api.Records.Signal.path,
    api.Schedules.Get.path,
    api.Schedules.Put.path,
    api.Schedules.SetPaused.path,
    api.Schedules.Delete.path,
}
_MIN_ATTEMPT_TIMEOUT = 1.0
# A node rejects a Connect-Timeout-Ms of more than ten digits.
_MAX_ATTEMPT_TIMEOUT = 3600.0
_MAX_SETUP_TIMEOUT = 5.0
# A node reports the progress of an idle watch at this interval.
_PROGRESS_INTERVAL = 5.0
_MAX_SILENCE = 15.0
# The client waits up to this much longer than it allows the node, to learn a definite outcome.
_RESPONSE_DELAY = 0.5
# A client that has never reached a node is probably misconfigured, and gives up after about 3 s.
_MAX_INITIAL_FAILURES = 8


@dataclass(frozen=True)
class Settings:
    endpoints: Sequence[httpx.URL]
    timeout: float
    tls: TLS | None
    token: str | None = field(repr=False)
    user: str | None
    password: str | None = field(repr=False)
    insecure: bool

    def allows(self, node: httpx.URL) -> bool:
        """Report whether the credentials, if there are any, may go to a node."""
        return not (self.token or self.user) or self.insecure or is_private(node)


class RequestIds:
    """Generates request IDs from a random client ID, the cluster's time and a counter."""

    _COUNTER_BITS = 20
    _MAX_AGE = 60

    def __init__(self) -> None:
        self._client = self._number = self._cluster_ms = 0
        self._observed_at = self._observed_at_wall = -math.inf

    @property
    def ready(self) -> bool:
        # The monotonic clock stops while the machine is suspended, so the wall clock counts too.
        return max(time.monotonic() - self._observed_at, time.time() - self._observed_at_wall) < self._MAX_AGE

    def observe(self, cluster_ms: int) -> None:
        self._cluster_ms, self._observed_at, self._observed_at_wall = cluster_ms, time.monotonic(), time.time()
        if not self._client or cluster_ms < self._number >> self._COUNTER_BITS:
            self._client, self._number = 1 + secrets.randbelow(2**64 - 1), 0

    def assign(self, request_id: api.RequestId) -> None:
        if request_id.number:
            return
        # The time must not be ahead of the cluster's, even if the local clock runs 0.2 % fast.
        now_ms = self._cluster_ms + int((time.monotonic() - self._observed_at) * 998)
        self._number = max(self._number + 1, now_ms << self._COUNTER_BITS)
        request_id.client_id, request_id.number = self._client, self._number


class Session:
    """The connections and the identity of a client within one event loop."""

    def __init__(self, settings: Settings) -> None:
        self.timeout = settings.timeout
        self._settings = settings
        self._connections = Connections(settings.tls)
        self._membership = Membership(settings.endpoints, self._connections, settings.allows)
        self.nodes = Rotation(self._membership)
        self._slots = asyncio.Semaphore(_SLOTS)
        self._reads, self.writes = Window(), Window()
        self._ids = RequestIds()
        self._preparing = asyncio.Lock()
        self._multiplexer = Multiplexer(self._send_batch)
        self._level = 0
        self._rejected_level: AlmanacError | None = None
        self.reached = self._closed = False
        self._token = settings.token
        self._renew_at = -math.inf if settings.user else math.inf
        self._rejected_login: tuple[float, AlmanacError] | None = None

    async def call(
        self,
        method: Method[Request, Response],
        request: Request,
        effect: Effect = Effect.READ,
        *,
        timeout: float | None = None,
        first_attempt_timeout: float | None = None,
        wait: float = 0,
        patient: bool = False,
        urgent: bool = False,
        waited: float | None = None,
        nodes: Rotation | None = None,
        on_response: Callable[[Response], AlmanacError | None] = lambda _: None,
        on_failure: Callable[[AlmanacError], None] = lambda _: None,
    ) -> Response:
        """Make a call, with retries. A write receives its request ID in `request`.

        `wait` is how long the node may hold a long poll. `first_attempt_timeout` grows with each
        retry, in case the cluster is merely slow. The callbacks see the result of each attempt. If
        `on_response` returns an error, the attempt counts as failed. `nodes` replaces the
        session's rotation. An `urgent` call takes no place in a window. Nor does a batch whose
        callers have their places already; `waited` is then the used part of the timeout.
        """
        await self.check_features(request)
        timeout = timeout or self.timeout
        retry = Retry(effect, timeout + wait - (waited or 0), patient=patient)
        window = None
        if not urgent and method.path in _WINDOWED:
            window = self._reads if effect is Effect.READ else self.writes
        place, size = None, request.ByteSize()
        if window and waited is None:
            place = window.try_enter(size, retry.deadline)
            place = place or await window.wait(size, retry.deadline, _kind_of(method.path, request))
        # A node that hangs must not cost a whole attempt on top of the time in the window.
        stalled_for = window.stalled_for if window else 0
        request_id = None if effect is Effect.READ else getattr(request, "request_id", None)
        failure: BaseException | None = None
        try:
            while True:
                share = _share(timeout, effect, first_attempt_timeout, retry.failures, stalled_for)
                needs_id = request_id is not None and not request_id.number
                try:
                    await self._prepare(retry, share, needs_time=needs_id)
                    if request_id is not None:
                        self._ids.assign(request_id)
                        request_id.again |= retry.ambiguous is not None
                    response = await self._attempt_shared(method, request, size, min(retry.remaining, share + wait))
                    if response is None:
                        async with nullcontext() if method.path in _UNLIMITED else briefly(self._slots, _MAX_SLOT_TIME):
                            response = await self._attempt(method, request, min(retry.remaining, share + wait), nodes)
                except AlmanacError as error:
                    if request_id is not None and needs_id and isinstance(error, NotSentError):
                        request_id.Clear()  # No node has seen this ID, and it could expire during the outage.
                    on_failure(error)
                    await self._recover(retry, error)
                else:
                    if (rejection := on_response(response)) is None:
                        return response
                    await self._recover(retry, rejection)
        except BaseException as error:
            failure = error
            raise
        finally:
            if window and place:
                window.leave(place, failure)

    async def stream(
        self,
        method: StreamMethod[Request, Response],
        request: Request,
        effect: Effect = Effect.READ,
        *,
        endless: bool = False,
        patient: bool = False,
    ) -> AsyncGenerator[Response, None]:
        """Yield the responses of a stream.

        A read resumes after a failure, so the caller must update `request` after each response. An
        endless stream sends a response every few seconds, and outlasts outages once it has started.
        """
        await self.check_features(request)
        share, wait = _share(self.timeout, effect), _PROGRESS_INTERVAL if endless else 0
        silence = min(share + wait, _MAX_SILENCE) if endless else share
        retry = Retry(effect, self.timeout + wait, patient=patient)
        started = False
        while True:
            try:
                await self._prepare(retry, share)
                async with aclosing(self._attempt_stream(method, request, silence, endless=endless)) as responses:
                    async for response in responses:
                        yield response
                        retry = Retry(effect, math.inf if endless else self.timeout, patient=True)
                        started = True
                return
            except AlmanacError as error:
                if started and effect is not Effect.READ:
                    raise
                await self._recover(retry, error)

    async def stream_once(
        self,
        method: StreamMethod[Request, Response],
        request: Request,
        silence: float,
        receive: Callable[[Response], None],
    ) -> None:
        """Read a stream without retries. It fails if the node is silent for `silence` seconds."""
        await self.check_features(request)
        await self._prepare(Retry(Effect.READ, silence), silence)
        async with aclosing(self._attempt_stream(method, request, silence, endless=False)) as responses:
            async for response in responses:
                receive(response)

    async def check_features(self, message: Message) -> None:
        """Raise an error if a node could ignore a part of a request or an event."""
        for feature, needed in levels.newer_features(message, self._level):
            if self._level < needed:
                response = await self.call(api.Cluster.Level, api.LevelRequest(at_least=needed))
                self._level = max(self._level, response.level)
            if self._level < needed:
                raise levels.unsupported(feature, needed, self._level)

    async def close(self) -> None:
        self._closed = True
        await self._membership.close()
        await self._connections.close()

    def _check_open(self) -> None:
        if self._closed:
            raise AlmanacError("closed", "the client is closed")

    async def _recover(self, retry: Retry, error: AlmanacError) -> None:
        login_expired = error.reason == "unauthenticated" and self._settings.user and not self._rejected_login
        if login_expired and not retry.logged_in_again:
            retry.logged_in_again = True
        elif not self.reached and retry.failures >= _MAX_INITIAL_FAILURES + len(self._settings.endpoints):
            raise error
        else:
            await retry.after(error)

    async def _prepare(self, retry: Retry, share: float, *, needs_time: bool = False) -> None:
        """Obtain what a request needs: a login, the cluster's feature level and its time."""
        self._check_open()

        def must_ask() -> bool:
            return not self._level or (needs_time and not self._ids.ready)

        # While one call renews a login that is still valid, the others do not wait for it.
        renewing = self._preparing.locked() and self._renew_at > -math.inf
        if must_ask() or (time.monotonic() >= self._renew_at and not renewing):
            earlier_rejection = self._rejected_level
            async with self._preparing:
                # A node takes two seconds to report a low level, so concurrent calls share that.
                if self._rejected_level and self._rejected_level is not earlier_rejection:
                    raise copy.copy(self._rejected_level)
                try:
                    if time.monotonic() >= self._renew_at:
                        await self._log_in(min(retry.remaining, share, _MAX_SETUP_TIMEOUT))
                    timeout = min(retry.remaining, share, _MAX_SETUP_TIMEOUT)
                    if not self._level:
                        await self._check_level(timeout)
                    elif must_ask():  # Every response has the cluster's time.
                        await self._attempt(api.Cluster.Level, api.LevelRequest(), timeout)
                except AlmanacError as error:
                    if error.reason not in TRANSIENT or isinstance(error, NotSentError):
                        raise
                    remedy = ADDRESS_REMEDY if isinstance(error, UnknownOutcomeError) else error.remedy
                    raise NotSentError("unavailable", error.message, remedy) from error
            if must_ask():
                self.nodes.fail_over(self.nodes.current)
                remedy = "check that a majority of the nodes is running: `almanac cluster status`"
                raise NotSentError("unavailable", "the node does not know the cluster's time", remedy)

    async def _check_level(self, timeout: float) -> None:
        node = self.nodes.current
        response = await self._attempt(api.Cluster.Level, api.LevelRequest(at_least=levels.MIN_LEVEL), timeout)
        if response.level < levels.MIN_LEVEL:
            self.nodes.fail_over(node)  # An isolated node may not know the current level.
            self._rejected_level = levels.old_cluster(response.level)
            raise self._rejected_level
        self._level = response.level

    async def _log_in(self, timeout: float) -> None:
        began = time.monotonic()
        if self._rejected_login and began < self._rejected_login[0]:
            raise copy.copy(self._rejected_login[1])
        request = api.LoginRequest(user=self._settings.user, password=self._settings.password)
        try:
            login = await self._attempt(api.Access.Login, request, timeout)
        except AlmanacError as error:
            if error.reason == "unauthenticated":  # Other calls share it, as nodes throttle guessing.
                self._rejected_login = time.monotonic() + 1, error
            raise
        self._rejected_login = None
        self._token, self._renew_at = login.token, began + 0.8 * login.lasts_ms / 1000

    async def _attempt_shared(
        self, method: Method[Request, Response], request: Request, size: int, timeout: float
    ) -> Response | None:
        """Make an attempt with concurrent ones. Return None if it needs its own request."""
        if timeout <= 0:
            return None
        node, token = self.nodes.current, self._token
        try:
            response: Response | None = await self._multiplexer.send(
                method.path, request, size, min(timeout, _MAX_ATTEMPT_TIMEOUT)
            )
        except AlmanacError as error:
            self._learn(error, self.nodes, node, token)
            raise
        return response

    async def _send_batch(self, request: api.StreamRequest, timeout: float) -> AsyncGenerator[api.StreamResponse, None]:
        async with (
            briefly(self._slots, _MAX_SLOT_TIME),
            self._post(_BATCH_PATH, request, {"Accept": streams.FRAMES_TYPE}, _silence(timeout)) as response,
        ):
            async for frame in streams.split_frames(response.aiter_stream()):
                yield streams.decode(frame, api.StreamResponse)

    async def _attempt(
        self, method: Method[Request, Response], request: Request, timeout: float, nodes: Rotation | None = None
    ) -> Response:
        if timeout <= 0:
            raise NotSentError("deadline_exceeded", "the call timed out before it was sent")
        timeout = min(timeout, _MAX_ATTEMPT_TIMEOUT)
        headers = {"Connect-Timeout-Ms": str(math.ceil(timeout * 1000))}
        async with self._post(method.path, request, headers, _silence(timeout), nodes) as response:
            body = await response.aread()
            if media_type(response) == "application/proto":
                with suppress(DecodeError):
                    return method.response.FromString(body)
            raise errors.unknown_outcome(f"the response is not from a node: {body[:200]!r}")

    async def _attempt_stream(
        self, method: StreamMethod[Request, Response], request: Request, silence: float, *, endless: bool
    ) -> AsyncGenerator[Response, None]:
        complete = False
        try:
            async with self._post(method.path, request, {"Accept": streams.STREAM_TYPES}, silence) as response:
                is_binary = media_type(response) == streams.FRAMES_TYPE
                split = streams.split_frames if is_binary else streams.split_lines
                async for part in split(response.aiter_stream()):
                    self._check_open()
                    if part == streams.END_MARKER:  # Reading on to the end keeps the connection usable.
                        complete = not endless
                    else:
                        yield streams.decode(part, method.response)
                if not complete:
                    raise errors.unknown_outcome("the stream ended before it was complete")
        except AlmanacError:
            if not complete:
                raise

    @asynccontextmanager
    async def _post(
        self, path: str, request: Message, headers: dict[str, str], timeout: float, nodes: Rotation | None = None
    ) -> AsyncIterator[httpcore.Response]:
        """Send a request to the current node, and learn from the response or the failure."""
        nodes = nodes or self.nodes
        node, token = nodes.choose(), None if path == api.Access.Login.path else self._token
        headers["Content-Type"] = "application/proto"
        if token:
            headers["Authorization"] = f"Bearer {token}"
        if traceparent := tracing.traceparent():
            headers["traceparent"] = traceparent
        try:
            if not self._membership.is_admitted(node):
                await self._membership.admit(node, timeout)
            self._membership.add_headers(headers)
            async with self._connections.post(node, path, headers, request.SerializeToString(), timeout) as response:
                self.reached = True
                self._membership.observe(node, response, headers)
                if cluster_ms := header(response, b"almanac-time"):
                    self._ids.observe(int(cluster_ms))
                if response.status != httpx.codes.OK:
                    raise await read_error(response, node)
                yield response
        except AlmanacError as error:
            self._learn(error, nodes, node, token)
            raise

    def _learn(self, error: AlmanacError, nodes: Rotation, node: httpx.URL, token: str | None) -> None:
        """Leave the node or renew the login with which an attempt has failed, if that may help."""
        worker_timed_out = nodes is not self.nodes and error.reason == "deadline_exceeded"
        if error.reason in FAIL_OVER or isinstance(error, ProxyError) or worker_timed_out:
            nodes.fail_over(node)
        if error.reason == "unauthenticated" and self._settings.user and token == self._token:
            self._renew_at = -math.inf


def _kind_of(path: str, request: Message) -> tuple[str, str]:
    """Return a value that is equal for requests that probably wait for the same thing."""
    if isinstance(request, (api.PutRequest, api.DeleteRequest, api.TxnRequest)):
        return "write", request.keyspace  # The writes of a key thus stay in order.
    if isinstance(request, api.CommitRequest):
        return path, next((item.publish.topic for item in request.items if item.HasField("publish")), "")
    return path, getattr(request, "topic", "") or getattr(request, "keyspace", "")


def _silence(timeout: float) -> float:
    return timeout + min(timeout / 5, _RESPONSE_DELAY)


def _share(
    timeout: float, effect: Effect, first: float | None = None, failures: int = 0, stalled_for: float = 0
) -> float:
    """Return an attempt's timeout. If its node hangs, a repeatable call has time to try others."""
    if first:
        return first * (1 + failures / 2)
    if effect is Effect.WRITE:
        return timeout
    return min(timeout, max(timeout / 3 - (0 if failures else stalled_for), _MIN_ATTEMPT_TIMEOUT))

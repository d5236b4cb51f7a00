import asyncio
import json
import pickle
import socket
import threading
import time
from datetime import timedelta
from unittest import mock

import pytest

from almanac import Almanac, AlmanacError, AsyncAlmanac, NewEvent, UnknownOutcomeError, api
from almanac._core.errors import NotSentError
from almanac._transport.batch import Batcher
from almanac._transport.http import Connections


def lose_response(_, forward):
    forward()


def reject(reason, **fields):
    return lambda *_: (400, json.dumps({"error": "rejected", "reason": reason, "remedy": "fix it", **fields}).encode())


@pytest.fixture
def closed_port():
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{unused.getsockname()[1]}"


def test_retried_write_takes_effect_once(proxy, proxied, name):
    proxy.script("Put", reject("busy"), lose_response, lambda *_: (502, b"Bad Gateway"))
    proxied.put(name, "x", if_absent=True)
    ids = [api.PutRequest.FromString(body).request_id for body in proxy.bodies("Put")]
    assert [id.again for id in ids] == [False, False, True, True]
    assert len({(id.client_id, id.number) for id in ids}) == proxied.get(name).version == 1


@pytest.mark.parametrize(
    ("faults", "reason"),
    [
        ([reject("permission_denied")], "permission_denied"),
        ([reject("rate_limited", retry_after_ms=5)], "rate_limited"),
        ([lose_response, reject("permission_denied")], "unknown_outcome"),
        ([lose_response, lambda *_: (404, b"no such route")], "unknown_outcome"),
        ([lose_response, reject("rate_limited", retry_after_ms=5), reject("compare_failed")], "compare_failed"),
    ],
)
def test_error_claims_only_what_is_known(proxy, proxied, name, faults, reason):
    proxy.script("Put", *faults)
    with pytest.raises(AlmanacError) as failure:
        proxied.put(name, "x")
    error = pickle.loads(pickle.dumps(failure.value))
    assert (error.reason, isinstance(error, UnknownOutcomeError)) == (reason, reason == "unknown_outcome")
    assert error.remedy
    assert error.retry_after == (timedelta(milliseconds=5) if reason == "rate_limited" else None)


def test_write_gets_a_new_request_id_only_until_it_is_sent(monkeypatch, proxy, proxied, name):
    post, numbers = Connections.post, []

    def refuse_first_and_third(self, node, path, headers, body, timeout):
        if path == api.KV.Put.path:
            numbers.append(api.PutRequest.FromString(body).request_id.number)
            if len(numbers) in {1, 3}:
                raise NotSentError("unavailable", "cannot connect")
        return post(self, node, path, headers, body, timeout)

    monkeypatch.setattr(Connections, "post", refuse_first_and_third)
    proxy.script("Put", lose_response)
    proxied.put(name, "x", if_absent=True)
    assert [numbers.index(number) for number in numbers] == [0, 1, 1, 1]


def test_timeout_may_be_very_long(node, name):
    with Almanac(node.endpoint, timeout=timedelta(days=365)) as almanac:
        almanac.put(name, "x")


def test_administrative_change_is_not_repeated(proxy, proxied, topic):
    proxy.script("DeleteTopic", reject("busy"), lose_response)
    with pytest.raises(UnknownOutcomeError):
        proxied.call(api.Events.DeleteTopic, api.DeleteTopicRequest(name=topic))
    assert len(proxy.bodies("DeleteTopic")) == 2


def test_each_event_has_its_own_outcome(proxy, proxied, topic):
    def fail_two(_, forward):
        response = api.PublishResponse.FromString(forward()[1])
        for result, reason in zip(response.results[1:], ["unknown_outcome", "unavailable"], strict=True):
            result.CopyFrom(api.Published(error=api.Error(detail=api.ErrorDetail(reason=reason))))
        return 200, response.SerializeToString()

    proxy.script("Publish", fail_two, reject("permission_denied"))
    with pytest.raises(UnknownOutcomeError) as failure:
        proxied.publish_many(topic, [NewEvent()] * 3)
    published, unknown, rejected = failure.value.results
    assert (published.outcome, unknown.reason, rejected.reason) == ("published", "unknown_outcome", "permission_denied")


def test_client_fails_over(node, closed_port, proxy, name):
    proxy.faults["Put"] = lambda *_: None
    for _ in range(5):  # The first endpoint is chosen at random.
        with Almanac([closed_port, proxy.endpoint, node.endpoint]) as almanac:
            almanac.put(name, "x")


def cut(size):
    """End a stream early but cleanly, as a proxy does that uses HTTP/1.0."""
    return lambda _, forward: (200, (body := forward()[1])[: size(body)])


CUTS = [cut(lambda _: 0), cut(lambda _: 5), cut(lambda body: 4 + int.from_bytes(body[:4], "big"))]


def test_truncated_stream_resumes(proxy, proxied, topic):
    for n in range(4):
        proxied.put(f"{topic}/{n}", bytes(500_000))
        proxied.publish(topic, bytes(500_000), delay=3600)
    proxy.script("Scan", *CUTS)
    assert len(list(proxied.scan(prefix=f"{topic}/"))) == 4
    proxy.script("Scan", *CUTS)
    assert proxied.transaction(lambda tx: len(list(tx.scan(prefix=f"{topic}/")))) == 4
    proxy.script("List", *CUTS)
    assert len(list(proxied.list_events(topic))) == 4
    for fault in CUTS:
        proxy.script("List", fault)
        with pytest.raises(UnknownOutcomeError):
            list(proxied.stream(api.Events.List, api.EventsListRequest(topic=topic)))


@pytest.mark.parametrize("page", [b"<html>\n", b"\xff\n", b"[]\n"])
def test_stream_from_a_proxy_is_repeated(proxy, proxied, name, page):
    proxy.script("Scan", lambda *_: (200, page))
    assert not list(proxied.scan(prefix=name))


def test_scan_in_a_transaction_waits_for_a_rate_limit(proxy, proxied, name):
    proxy.script("Scan", reject("rate_limited", retry_after_ms=5))
    assert proxied.transaction(lambda tx: list(tx.scan(prefix=name))) == []


def test_request_ends_when_all_its_callers_have_given_up():
    async def main():
        requests = asyncio.Queue()

        async def send(items, _):
            if len(items) == 4:
                raise AlmanacError("too_large", "split it")
            requests.put_nowait(response := asyncio.Future())
            return await response

        batcher = Batcher(send, 600)
        calls = [batcher.submit(api.NewEvent()) for _ in range(4)]
        first = await requests.get()
        calls[0].cancel()
        calls[1].cancel()
        second = await requests.get()
        assert first.cancelled()
        calls[2].cancel()
        await asyncio.sleep(0)
        second.set_result(["unused", "result"])
        assert await calls[3] == "result"

    asyncio.run(asyncio.wait_for(main(), 60))


def test_timeout_includes_the_time_in_the_queue(node, topic):
    async def main():
        async with AsyncAlmanac(node.endpoint, timeout=0.5) as almanac:
            publish = asyncio.create_task(almanac.publish(topic))
            asyncio.get_running_loop().call_soon(threading.Event().wait, 0.6)  # stalls the queue
            with pytest.raises(AlmanacError, match="timed out before it was sent"):
                await publish

    asyncio.run(main())


def test_truncated_response_is_repeated(proxy, proxied, name):
    proxied.put(name, "x")
    proxy.script("Get", lambda _, forward: (200, b"", len(forward()[1])))
    assert proxied.get(name).text() == "x"


def test_scan_leaves_a_hung_node(proxy, name):
    finished = threading.Event()
    proxy.script("Scan", lambda *_: finished.wait(60) and None)
    with Almanac(proxy.endpoint, timeout=9) as almanac:
        assert not list(almanac.scan(prefix=name))
    finished.set()


def test_unreachable_node_is_a_definite_failure(closed_port):
    with Almanac(closed_port, timeout=0.2) as almanac, pytest.raises(AlmanacError, match=closed_port) as failure:
        almanac.put("key", "x")
    assert not isinstance(failure.value, UnknownOutcomeError)


def test_backoff_that_overruns_the_deadline_keeps_the_cause(closed_port):
    async def put():
        async with AsyncAlmanac(closed_port, timeout=1) as almanac:
            await almanac.put("key", "x")

    async def late_sleep(_):
        time.sleep(1)  # noqa: ASYNC251 - the event loop is starved

    with mock.patch("asyncio.sleep", late_sleep), pytest.raises(AlmanacError, match=closed_port):
        asyncio.run(put())


def test_closed_client_fails(almanac):
    almanac.close()
    with pytest.raises(AlmanacError, match=r"^closed"):
        almanac.get("key")


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"endpoints": []}, "at least one"),
        ({"endpoints": "localhost,"}, "must be host:port"),
        ({"endpoints": "localhost:port"}, "is invalid"),
        ({"endpoints": "http://localhost", "tls": "certs"}, "https://"),
        ({"endpoints": "node.invalid", "token": "secret"}, "clear text"),
        ({"token": ""}, "the token must be"),
        ({"user": "ada"}, "`password`"),
        ({"tls": "no such directory"}, "ca.crt"),
    ],
)
def test_bad_settings_fail_before_any_call(options, message):
    with pytest.raises((ValueError, AlmanacError), match=message):
        Almanac(**options)

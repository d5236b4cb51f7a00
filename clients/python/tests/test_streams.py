import asyncio
import random
from contextlib import suppress

import pytest

from almanac import AlmanacError, UnknownOutcomeError, api
from almanac._transport import streams


def frame(content, last=False):
    return (len(content) + (last << 31)).to_bytes(4, "big") + content


def test_stream_that_is_cut_at_any_byte_fails(proxy, proxied, name):
    proxied.put(name, "x")
    request, bodies = api.ScanRequest(start=name.encode(), end=name.encode() + b"\0"), []

    def record(_, forward):
        bodies.append(forward()[1])
        return 200, bodies[0]

    proxy.script("Scan", record)
    assert [kv.value for chunk in proxied.stream(api.KV.Scan, request) for kv in chunk.kvs] == [b"x"]
    assert bodies[0].endswith(frame(b'{"@end":true}\n', last=True))
    for size in range(len(bodies[0])):
        proxy.script("Scan", lambda _, forward, size=size: (forward()[0], bodies[0][:size]))
        with pytest.raises(UnknownOutcomeError):
            list(proxied.stream(api.KV.Scan, request))


def test_proxy_may_add_a_charset(proxy, proxied, name):
    proxy.type_parameters = "; charset=utf-8"
    proxied.put(name, "x")
    assert [entry.text() for entry in proxied.scan(start=name, end=f"{name}\0")] == ["x"]


def test_error_of_an_open_stream_keeps_its_reason(almanac, name):
    almanac.call(api.Keyspaces.Create, api.KeyspacesCreateRequest(name=name))
    almanac.put("key", "x", keyspace=name)
    responses = almanac.stream(api.KV.Watch, api.WatchRequest(keyspace=name))
    next(responses)
    almanac.call(api.Keyspaces.Delete, api.KeyspacesDeleteRequest(name=name))
    with pytest.raises(AlmanacError, match=r"^not_found"):
        list(responses)


def test_scan_resumes_between_old_and_new_nodes(proxy, proxied, name):
    keys = [f"{name}/{n}".encode() for n in range(8)]
    for key in keys:
        proxied.put(key, bytes(500_000))

    def old_node(size):
        def respond(_, forward):
            _, headers, _ = proxy.requests[-1]
            headers.replace_header("Accept", headers["Accept"].removeprefix(f"{streams.FRAMES_TYPE}, "))
            body = forward()[1]
            assert body.startswith(b"{")
            return 200, body[:size]

        return respond

    proxy.script("Scan", old_node(2_500_000), lambda _, forward: (200, forward()[1][:1_700_000]), old_node(None))
    assert [entry.key for entry in proxied.scan(prefix=f"{name}/")] == keys
    assert len({api.ScanRequest.FromString(body).start for body in proxy.bodies("Scan")}) == 3


def split_randomly(split, body, chance):
    async def chunks():
        rest = body
        while rest:
            size = chance.choice([1, 2, 3, 50, 1000])
            yield rest[:size]
            rest = rest[size:]

    async def collect():
        return [part async for part in split(chunks())]

    return asyncio.run(collect())


def test_frames_do_not_depend_on_the_chunks():
    chance = random.Random(1)
    for _ in range(200):
        messages = [chance.randbytes(chance.choice([0, 1, 4, 300])) for _ in range(5)]
        body = b"".join(map(frame, messages)) + frame('"é"\n'.encode(), last=True)
        assert split_randomly(streams.split_frames, body, chance) == [*messages, '"é"']


@pytest.mark.parametrize("split", [streams.split_frames, streams.split_lines])
def test_random_body_causes_only_errors_of_the_client(split):
    chance = random.Random(1)
    pieces = [b"\n", b"\xff", b"\x12\x01", b"[]", b"{}", b'{"kvs":1}', b'{"error":"","reason":"busy"}']
    for _ in range(500):
        contents = [b"".join(chance.choices(pieces, k=chance.randrange(3))) for _ in range(4)]
        body = b"".join(chance.choice([each, frame(each), frame(each, last=True)]) for each in contents)
        for part in split_randomly(split, body, chance):
            with suppress(AlmanacError):
                streams.decode(part, api.ScanResponse)

import asyncio
import itertools
import threading
from concurrent.futures import CancelledError
from contextlib import closing

import pytest
from google.protobuf.json_format import MessageToJson

from almanac import AlmanacError, NewEvent, api
from almanac._blocking import bridge


@pytest.fixture
def thread_changes(monkeypatch):
    calls, run = [], bridge.run
    monkeypatch.setattr(bridge, "run", lambda coroutine: calls.append(None) or run(coroutine))
    return calls


async def let_other_tasks_run():
    for _ in range(100):
        await asyncio.sleep(0)


def test_iterators_change_threads_once_for_many_items(almanac, topic, thread_changes):
    keys = [f"{topic}/{n:04}".encode() for n in range(1000)]
    first = almanac.revision() + 1
    almanac.transaction(lambda tx: [tx.put(key, "x") for key in keys])
    almanac.publish_many(topic, [NewEvent(key, key="same", delay=3600) for key in keys])
    prefix = f"{topic}/"
    for read in [
        lambda: [entry.key for entry in almanac.scan(prefix=prefix)],
        lambda: almanac.transaction(lambda tx: [entry.key for entry in tx.scan(prefix=prefix)]),
        lambda: [change.key for change in itertools.islice(almanac.watch(prefix=prefix, from_revision=first), 1000)],
        lambda: [event.payload for event in almanac.list_events(topic)],
    ]:
        thread_changes.clear()
        assert read() == keys
        assert 4 <= len(thread_changes) < 30


def test_iterator_does_not_wait_for_a_full_batch(almanac, name):
    with closing(almanac.watch(name, from_revision=almanac.revision() + 1)) as changes:
        for value in "abc":
            almanac.put(name, value)
            assert next(changes).text() == value


@pytest.mark.parametrize("count", [0, 1, 256, 257])
@pytest.mark.parametrize("waits", [False, True])
@pytest.mark.parametrize(("raised", "seen"), [(KeyError, KeyError), (asyncio.CancelledError, CancelledError)])
def test_error_follows_all_earlier_items(count, waits, raised, seen):
    async def source():
        for item in range(count):
            yield item
        if waits:
            await let_other_tasks_run()
        raise raised

    items = bridge.iterate(source())
    assert list(itertools.islice(items, count)) == list(range(count))
    with pytest.raises(seen):
        next(items)


@pytest.mark.parametrize(("waits", "read"), [(False, 256), (True, 2)])
def test_slow_caller_stops_the_source_and_closing_ends_it(waits, read):
    produced, closed = [], threading.Event()

    async def source():
        try:
            for item in range(10_000):
                if waits:
                    for _ in range(5):
                        await asyncio.sleep(0)
                produced.append(item)
                yield item
        finally:
            closed.set()

    items = bridge.iterate(source())
    next(items)
    bridge.run(let_other_tasks_run())
    assert len(produced) == read
    items.close()
    assert closed.wait(60)


def test_abandoned_iterator_ends_its_wait():
    closed = threading.Event()

    async def source():
        try:
            yield 1
            await asyncio.sleep(3600)
        finally:
            closed.set()

    assert next(bridge.iterate(source())) == 1
    assert closed.wait(60)


def test_closing_ends_a_source_that_is_still_referenced():
    closed = threading.Event()

    async def source():
        try:
            for item in range(10_000):
                yield item
        finally:
            closed.set()

    referenced = source()
    with closing(bridge.iterate(referenced)) as items:
        next(items)
    assert closed.wait(60)


def test_watch_resumes_behind_the_changes_that_its_caller_has_yet_to_take(proxy, proxied, name):
    first = 100
    keys = [f"{name}/{n:03}".encode() for n in range(600)]
    changes = [{"kv": {"key": key, "mod_revision": first + n // 200}} for n, key in enumerate(keys)]

    def respond(start, end, revision):
        response = api.WatchResponse(changes=changes[start:end], revision=revision)
        return lambda *_: (200, MessageToJson(response, indent=None).encode() + b"\n")

    compacted = (400, b'{"reason": "compacted"}')
    proxy.script("Watch", respond(0, 300, first), respond(200, 600, first + 2), lambda *_: compacted)
    watch = proxied.watch(prefix=name, from_revision=first)
    assert [change.key for change in itertools.islice(watch, 600)] == keys
    with pytest.raises(AlmanacError, match=r"^compacted"):
        next(watch)
    assert [api.WatchRequest.FromString(body).from_revision - first for body in proxy.bodies("Watch")] == [0, 1, 3]


def test_scan_in_a_transaction_sees_writes_to_keys_of_the_same_batch(almanac, name):
    a, b, c = (f"{name}/{letter}" for letter in "abc")
    almanac.transaction(lambda tx: [tx.put(key, "old") for key in (a, b, c)])

    def read(tx):
        entries = tx.scan(prefix=f"{name}/")
        next(entries)
        tx.delete(b)
        tx.put(c, "new")
        return [entry.text() for entry in entries]

    assert almanac.transaction(read) == ["new"]


def test_scan_in_a_transaction_has_read_only_the_keys_that_its_caller_has_seen(almanac, proxy, proxied, name):
    almanac.transaction(lambda tx: [tx.put(f"{name}/{letter}", "x") for letter in "abc"])
    proxied.transaction(lambda tx: tx.delete(next(tx.scan(prefix=f"{name}/")).key))
    assert [span.end for span in api.CommitRequest.FromString(proxy.bodies("Commit")[0]).reads] == [
        f"{name}/a\0".encode()
    ]

import asyncio
import json
import multiprocessing
import sys
import threading
import time
from importlib import resources

import pytest

from almanac import Almanac, AlmanacError, AsyncAlmanac, api
from almanac._blocking import bridge


def keys(entries):
    return [entry.key for entry in entries]


def test_values_survive(almanac, name):
    for value, stored in (
        (b"\0\xff", b"\0\xff"),
        ("🗓\u2028", "🗓\u2028".encode()),
        ({"a": None}, b'{"a":null}'),
        ("", b""),
    ):
        revision = almanac.put(name, value)
        assert (almanac.get(name).value, almanac.get(name).revision) == (stored, revision)
        assert list(almanac.scan(start=name, end=name + "\0")) == [almanac.get(name)]


def test_conditions_are_checked(almanac, name):
    revision = almanac.put(name, "a", if_revision=0)
    for write in (
        lambda: almanac.put(name, "b", if_absent=True),
        lambda: almanac.put(name, "b", if_revision=0),
        lambda: almanac.put(name, "b", if_revision=revision - 1),
        lambda: almanac.delete(name, if_revision=revision - 1),
        lambda: almanac.delete(name, if_revision=0),
    ):
        with pytest.raises(AlmanacError, match=r"^compare_failed"):
            write()
    assert almanac.delete(name, if_revision=revision)
    assert not almanac.delete(name)
    assert almanac.get(name, revision=revision).text() == "a"


def test_scan_selects_spans_of_a_keyspace(almanac, node, name):
    almanac.call(api.Keyspaces.Create, api.KeyspacesCreateRequest(name=name))
    stored = [b"a", b"a\xff", b"a\xff\xff", b"b", b"\xff\x01"]
    for key in stored:
        almanac.put(key, "x", keyspace=name)
    with Almanac(node.endpoint, keyspace=name) as other:
        assert keys(other.scan(prefix="")) == stored
        assert keys(other.scan(prefix=b"a\xff")) == stored[1:3]
        assert keys(other.scan(prefix=b"\xff")) == stored[4:]
        assert keys(other.scan(end="b", reverse=True)) == stored[2::-1]


@pytest.mark.parametrize("reverse", [False, True])
def test_scan_resumes_in_its_snapshot(almanac, proxy, proxied, name, reverse):
    stored = [f"{name}/{n}".encode() for n in range(4)]
    for key in stored:
        almanac.put(key, bytes(200_000))

    def fail_midway(_, forward):
        lines = forward()[1].splitlines(keepends=True)
        almanac.delete(stored[0])
        almanac.delete(stored[-1])
        return 200, b"".join(lines[:2]) + json.dumps({"error": "", "reason": "stopped"}).encode() + b"\n"

    proxy.script("Scan", fail_midway)
    assert keys(proxied.scan(prefix=f"{name}/", reverse=reverse)) == sorted(stored, reverse=reverse)
    assert len(proxy.bodies("Scan")) == 2


@pytest.mark.parametrize("span", [{}, {"prefix": "a", "start": "a"}, {"start": "a", "end": ""}])
def test_scan_rejects_unclear_spans(almanac, span):
    with pytest.raises(ValueError, match=r"prefix|end"):
        next(almanac.scan(**span))


def test_watch_skips_changes_that_are_repeated(proxy, proxied):
    def lines(revision, *changed):
        changes = [{"kv": {"key": key, "modRevision": "8"}} for key in changed]
        return lambda *_: (200, json.dumps({"revision": revision, "startedAt": 5, "changes": changes}).encode() + b"\n")

    proxy.script("Watch", lines(7, "YQ=="), lines(8, "YQ==", "Yg=="))
    changes = proxied.watch(prefix="")
    assert keys([next(changes), next(changes)]) == [b"a", b"b"]
    assert api.WatchRequest.FromString(proxy.bodies("Watch")[1]) == api.WatchRequest(
        keyspace="default", from_revision=8, started_at=5
    )


@pytest.mark.filterwarnings("ignore:.*multi-threaded:DeprecationWarning")
def test_forked_processes_have_their_own_request_ids(proxy, proxied, name):
    proxied.put(name, "parent")
    children = [multiprocessing.get_context("fork").Process(target=proxied.put, args=[name, n]) for n in range(2)]
    for child in children:
        child.start()
    for child in children:
        child.join()
    proxied.put(name, "parent")
    assert proxied.get(name).version == 4
    clients = [api.PutRequest.FromString(body).request_id.client_id for body in proxy.bodies("Put")]
    assert clients[0] not in clients[1:3]
    assert clients[1] != clients[2]


@pytest.mark.filterwarnings("ignore:.*multi-threaded:DeprecationWarning")
def test_child_inherits_no_lock_of_the_io_thread():
    lock, held = threading.Lock(), threading.Event()

    def slow_import():
        with lock:
            held.set()
            time.sleep(0.3)

    bridge._loop().call_soon_threadsafe(slow_import)
    held.wait()
    child = multiprocessing.get_context("fork").Process(target=lambda: sys.exit(lock.locked()))
    child.start()
    child.join()
    assert child.exitcode == 0


def test_closing_the_client_ends_its_watches(almanac, node, name):
    changes = almanac.watch(name, from_revision=almanac.put(name, "a"))
    next(changes)
    almanac.close()
    node.client.put(name, "b")
    with pytest.raises(AlmanacError, match=r"^closed"):
        next(changes)


def test_async_client_works_in_successive_event_loops(node, name):
    client = AsyncAlmanac(node.endpoint)
    asyncio.run(client.put(name, "x"))
    assert asyncio.run(client.get(name)).text() == "x"


def test_clients_have_the_same_methods():
    assert {name for name in dir(Almanac) if name[0] != "_"} == {name for name in dir(AsyncAlmanac) if name[0] != "_"}


def test_wheel_has_types():
    assert {"py.typed", "api.pyi"} <= {file.name for file in resources.files("almanac").iterdir()}

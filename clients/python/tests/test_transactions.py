import asyncio
import threading

import pytest

from almanac import AlmanacError, AsyncAlmanac, Refusal, api


def test_transaction_sees_its_own_writes(almanac, name):
    for key in "bdf":
        almanac.put(f"{name}/{key}", "old")

    def read(tx):
        for key in "acdg":
            tx.put(f"{name}/{key}", "new")
        tx.delete(f"{name}/b")
        assert tx.get(f"{name}/b", keyspace="") is None
        assert threading.current_thread() is threading.main_thread()
        return [
            [e.key[-1:] + e.value for e in tx.scan(prefix=f"{name}/", reverse=reverse)] for reverse in (False, True)
        ]

    expected = [b"anew", b"cnew", b"dnew", b"fold", b"gnew"]
    assert almanac.transaction(read) == [expected, expected[::-1]]
    assert [entry.key[-1:] + entry.value for entry in almanac.scan(prefix=f"{name}/")] == expected


@pytest.mark.parametrize(
    ("read", "changed", "runs"),
    [
        (lambda tx, prefix: tx.get(prefix + "a"), "a", 2),
        (lambda tx, prefix: tx.get(prefix + "a"), "b", 1),
        (lambda tx, prefix: list(tx.scan(prefix=prefix)), "z", 2),
        (lambda tx, prefix: next(tx.scan(prefix=prefix)), "z", 1),
        (lambda tx, prefix: next(tx.scan(prefix=prefix)), "a", 2),
        (lambda tx, prefix: next(tx.scan(prefix=prefix)), "m", 2),
        (lambda tx, prefix: next(tx.scan(prefix=prefix, reverse=True)), "z", 2),
        (lambda tx, prefix: next(tx.scan(prefix=prefix, reverse=True)), "a", 1),
    ],
)
def test_transaction_runs_again_if_its_read_set_changes(almanac, name, read, changed, runs):
    almanac.put(f"{name}/m", "x")
    attempts = []

    def function(tx):
        read(tx, f"{name}/")
        if not attempts:
            almanac.put(f"{name}/{changed}", "y")
        attempts.append(tx)
        tx.put(name, "done")

    almanac.transaction(function)
    assert len(attempts) == runs
    with pytest.raises(AlmanacError, match="has ended"):
        attempts[-1].put(name, "late")


def test_transaction_reserves_keys_after_two_conflicts(almanac, proxy, proxied, name):
    def function(tx):
        tx.get(name)
        if len(proxy.bodies("Commit")) < 2:
            almanac.put(name, "other")
        tx.put(name, "mine")

    proxied.transaction(function)
    commits = [api.CommitRequest.FromString(body).request_id for body in proxy.bodies("Commit")]
    reserve, release = map(api.TurnRequest.FromString, proxy.bodies("Turn"))
    assert len({commit.number for commit in commits}) == 3
    assert (reserve.first, reserve.request_id, reserve.spans[0].key) == (commits[0], commits[2], name.encode())
    assert (release.request_id, release.end) == (commits[2], True)


@pytest.mark.parametrize("reverse", [False, True])
def test_transaction_reserves_whole_scans_after_three_conflicts(almanac, proxy, proxied, name, reverse):
    start, key, end = (f"{name}/{letter}".encode() for letter in "amz")
    almanac.put(key, "x")
    proxy.script("Commit", *[lambda *_: (400, b'{"reason": "conflict"}')] * 3)
    proxied.transaction(lambda tx: tx.delete(next(tx.scan(start=start, end=end, reverse=reverse)).key))
    turns = [turn for turn in map(api.TurnRequest.FromString, proxy.bodies("Turn")) if not turn.end]
    part = (key, end) if reverse else (start, key + b"\0")
    assert [(span.key, span.end) for turn in turns for span in turn.spans if span.end] == [part, (start, end)]
    assert [(span.key, span.end) for span in api.CommitRequest.FromString(proxy.bodies("Commit")[-1]).reads] == [part]


def test_transaction_runs_again_if_it_catches_an_outdated_read(proxy, proxied, name):
    def function(tx):
        try:
            tx.get(name)
        except AlmanacError:
            return "outdated"
        return "current"

    proxy.script("Txn", lambda *_: (400, b'{"reason": "compacted"}'))
    assert proxied.transaction(function) == "current"


@pytest.mark.parametrize(
    ("error", "raised"),
    [
        (AlmanacError("conflict", "of another call"), AlmanacError),
        (StopIteration, RuntimeError),
        (SystemExit, SystemExit),
    ],
)
def test_exception_ends_transaction(almanac, name, error, raised):
    def function(tx):
        tx.put(name, "x")
        raise error

    with pytest.raises(raised):
        almanac.transaction(function)
    assert almanac.get(name) is None


def test_blocking_transaction_rejects_a_coroutine_function(almanac):
    async def function(tx):
        pass

    with pytest.raises(TypeError, match="AsyncAlmanac"):
        almanac.transaction(function)


def test_transaction_reports_on_its_events(almanac, topic):
    almanac.publish(topic, id="a", delay=3600)
    publishes = almanac.transaction(lambda tx: [tx.publish(topic, id=id, delay=3600) for id in "ab"])
    assert [publish.outcome for publish in publishes] == ["duplicate", "published"]

    def function(tx):
        tx.put(topic, "x")
        tx.reschedule(topic, id="a", delay=60)
        tx.cancel(topic, id="missing")

    with pytest.raises(AlmanacError, match=r"^item_refused") as failure:
        almanac.transaction(function)
    assert failure.value.refused == Refusal(1, "not_found", "")
    assert almanac.get(topic) is None


def test_calls_that_wait_for_a_transaction_do_not_block_it(proxy, name):
    committed = threading.Event()
    proxy.faults["Put"] = lambda _, forward: committed.wait() and forward()

    async def main():
        async with AsyncAlmanac(proxy.endpoint, timeout=3600) as almanac:
            puts = asyncio.gather(*(almanac.put(name, n) for n in range(200)))
            await asyncio.sleep(0)  # The puts are now ahead of the commit.
            try:
                await asyncio.wait_for(almanac.transaction(lambda tx: tx.put(name, "first")), 60)
            finally:
                committed.set()
            await puts

    asyncio.run(main())


def test_rejected_read_does_not_fail_the_commit(almanac, name):
    def write(tx):
        tx.get(name)
        with pytest.raises(AlmanacError, match="not_found"):
            tx.get(name, keyspace="missing")
        with pytest.raises(AlmanacError, match="not_found"):
            list(tx.scan(prefix=name, keyspace="missing"))
        tx.put(name, "x")

    almanac.transaction(write)
    assert almanac.get(name).text() == "x"

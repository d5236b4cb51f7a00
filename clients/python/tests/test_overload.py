import asyncio
import threading
import time
from functools import partial

import pytest

from almanac import AlmanacError, AsyncAlmanac, api
from almanac._transport.session import _kind_of
from almanac._transport.window import Window


def fill(almanac, name, puts):
    return asyncio.gather(*(almanac.put(f"{name}/{n}", bytes(900_000)) for n in range(puts)))


async def run(window, size, deadline, call):
    place = window.try_enter(size, deadline) or await window.wait(size, deadline)
    try:
        await call()
    finally:
        window.leave(place)


async def most_in_flight(callers, duration, serve):
    """Run a closed loop through a window. Return the most calls in flight in its second half."""
    window, began = Window(), time.monotonic()
    in_flight = most = 0

    async def call():
        nonlocal in_flight, most
        in_flight += 1
        elapsed = time.monotonic() - began
        if elapsed > duration / 2:
            most = max(most, in_flight)
        if elapsed < duration:
            await asyncio.sleep(serve(elapsed))
        in_flight -= 1

    async def caller():
        while time.monotonic() - began < duration:
            await run(window, 10_000, time.monotonic() + 60, call)

    await asyncio.gather(*(caller() for _ in range(callers)))
    return most


def test_window_limits_the_calls_to_an_overloaded_cluster_but_not_to_a_slow_one():
    free_at = 0

    def overloaded(elapsed):
        nonlocal free_at
        free_at = max(free_at, elapsed) + 0.02
        return free_at - elapsed

    async def main():
        clusters = overloaded, lambda _: 0.6, lambda elapsed: 0.02 if elapsed < 0.3 else 1
        return await asyncio.gather(*(most_in_flight(300, 8, serve) for serve in clusters))

    queued, distant, suddenly_slow = asyncio.run(main())
    assert queued < 150
    assert distant == suddenly_slow == 300


def test_window_reports_that_a_call_was_not_sent_and_forgets_cancelled_ones():
    async def main():
        window, release = Window(), asyncio.Event()
        holder = asyncio.create_task(run(window, 2**30, time.monotonic() + 60, release.wait))
        cancelled = asyncio.create_task(run(window, 2**30, time.monotonic() + 60, asyncio.Event().wait))
        await asyncio.sleep(0)
        with pytest.raises(AlmanacError, match=r"deadline_exceeded: the call was not sent.*fewer calls"):
            await run(window, 1, time.monotonic() + 0.2, pytest.fail)
        release.set()
        await holder  # This admits the other call, which is cancelled before or after it resumes.
        cancelled.cancel()
        await run(window, 1, time.monotonic() + 10, release.wait)

    asyncio.run(main())


def test_window_grows_while_its_calls_wait_for_an_unavailable_range_although_others_complete():
    async def main():
        window, deadline = Window(), time.monotonic() + 10
        healthy = [window.try_enter(0, deadline) for _ in range(60)]
        window.try_enter(1 << 20, deadline)
        unavailable = asyncio.gather(*(window.wait(1 << 20, deadline) for _ in range(2)))
        while not unavailable.done():
            size, _, _, ahead, _ = healthy.pop()
            window.leave((size, deadline, time.monotonic(), ahead, 0))
            await asyncio.sleep(0.2)
        await unavailable

    asyncio.run(main())


def test_window_does_not_take_the_stragglers_of_a_burst_for_a_slow_cluster():
    window, deadline = Window(), time.monotonic() + 600

    def fill():
        return list(iter(lambda: window.try_enter(10_000, deadline), None))

    burst = fill()
    time.sleep(0.5)
    for place in burst[25:] + burst[:25]:  # Connections share a full link unevenly.
        window.leave(place)
    assert len(fill()) <= len(burst) / 4


def test_new_call_does_not_overtake_one_that_has_just_been_admitted():
    async def main():
        window, deadline, order = Window(), time.monotonic() + 10, []

        async def start(name):
            order.append(name)

        full = window.try_enter(2**30, deadline)
        first = asyncio.create_task(run(window, 1, deadline, partial(start, "first")))
        await asyncio.sleep(0)
        window.leave(full)
        await run(window, 1, deadline, partial(start, "second"))
        await first
        assert order == ["first", "second"]

    asyncio.run(main())


def test_reads_and_a_workers_calls_pass_a_full_window(almanac, proxy, topic, until, monkeypatch):
    monkeypatch.setattr("almanac._transport.window._MAX_PASSING", 0)
    release = threading.Event()
    proxy.faults["Put"] = lambda _, forward: release.wait(60) and forward()
    almanac.publish(topic, "with a step")
    almanac.publish(topic, "without")
    stepped = threading.Event()

    async def read(tx):
        await tx.get("missing")

    async def handle(job):
        if not stepped.is_set():  # Only a job without steps is acked by UpdateDeliveries.
            await job.transaction("step", read)
            stepped.set()

    async def main():
        async with AsyncAlmanac(proxy.endpoint, timeout=120) as client:
            filling = fill(client, topic, 40)  # The window cannot grow that far.
            waiting = asyncio.create_task(client.publish(topic, "waits"))
            worker = asyncio.create_task(client.work(topic, "g", handle))
            assert await client.get("missing") is None
            await client.transaction(read)
            await asyncio.to_thread(until, lambda: stepped.is_set() and proxy.bodies("UpdateDeliveries"))
            assert not proxy.bodies("Publish")
            release.set()
            await asyncio.gather(filling, waiting)
            worker.cancel()

    asyncio.run(main())


def test_frozen_node_costs_the_calls_in_the_window_no_more_than_those_in_flight(proxy, second_proxy, name):
    thaw, frozen = threading.Event(), []

    def put(at, _, forward):
        frozen.append(at)
        if frozen[0] is not at:
            return forward()
        thaw.wait(60)
        return None

    for each in proxy, second_proxy:
        each.faults["Put"] = partial(put, each)

    async def main():
        async with AsyncAlmanac([proxy.endpoint, second_proxy.endpoint], timeout=15) as almanac:
            await fill(almanac, name, 12)

    asyncio.run(main())
    thaw.set()
    timeouts = [int(headers["Connect-Timeout-Ms"]) for method, headers, _ in frozen[0].requests if method == "Put"]
    assert max(timeouts) == 5000
    assert min(timeouts) < 4200  # Such a call has waited in the window for a second or more.


@pytest.mark.parametrize(("overtaken", "waited", "shrinks"), [(False, 0, True), (True, 0, False), (True, 10, True)])
def test_window_shrinks_for_an_overtaken_call_only_if_that_has_starved(overtaken, waited, shrinks):
    window, now = Window(), time.monotonic()
    slow, fast = ([window.try_enter(10_000, now + 30) for _ in range(count)] for count in (50, 1))
    size, deadline, _, ahead, _ = fast[0]
    window.leave((size, deadline, time.monotonic(), ahead, 0), None if overtaken else OSError())
    for size, _, _, ahead, _ in slow[25:]:
        window.leave((size, now + 15, now - 5, ahead, waited))
    assert (window.try_enter(10_000, now + 30) is None) == shrinks


def test_one_call_of_each_kind_passes_the_queue_at_a_time():
    async def main():
        window, deadline = Window(), time.monotonic() + 30
        window.try_enter(2**30, deadline)
        calls = [asyncio.create_task(window.wait(0, deadline, kind)) for kind in ("slow", "slow", "put", "put", "put")]
        window.leave(await calls[2])
        await calls[3]
        assert [call.done() for call in calls] == [True, False, True, True, False]

    asyncio.run(main())


def test_delete_does_not_pass_an_earlier_put():
    put = _kind_of("Put", api.PutRequest(keyspace="a"))
    assert _kind_of("Delete", api.DeleteRequest(keyspace="a")) == put
    assert _kind_of("Txn", api.TxnRequest(keyspace="a")) == put
    assert _kind_of("Put", api.PutRequest(keyspace="b")) != put

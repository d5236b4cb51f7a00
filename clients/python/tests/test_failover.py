import asyncio
import threading
import time
from datetime import timedelta

import pytest

from almanac import Almanac, AlmanacError, AsyncAlmanac, api
from almanac._transport.http import Connections, parse_endpoint
from almanac._worker.lease import Lease
from almanac._worker.updater import Updater


def test_rotation_passes_a_repeated_endpoint(proxy, node):
    proxy.faults["Level"] = lambda *_: None
    for _ in range(8):  # The first endpoint is chosen at random.
        with Almanac([proxy.endpoint, proxy.endpoint, node.endpoint]) as almanac:
            assert almanac.get("missing") is None


def test_failed_update_moves_but_the_polls_stay(proxy, second_proxy, topic):
    failed = api.UpdateDeliveriesResponse(results=[{"error": {"message": "no quorum"}}]).SerializeToString()
    acked = threading.Event()
    for each in proxy, second_proxy:

        def update(_, forward, each=each):
            if each.bodies("ReceiveAny"):
                return 200, failed
            acked.set()
            return forward()

        each.faults["UpdateDeliveries"] = update
    with Almanac([proxy.endpoint, second_proxy.endpoint]) as almanac:
        almanac.publish(topic, "")
        with almanac.start_worker(topic, "g", lambda _: None):
            assert acked.wait(60)
    assert not (proxy.bodies("ReceiveAny") and second_proxy.bodies("ReceiveAny"))


def test_unavailable_partition_does_not_move_the_updates_of_another(proxy, second_proxy):
    failed = api.UpdateDeliveriesResponse(results=[{"error": {"message": "no quorum"}}]).SerializeToString()
    for each in proxy, second_proxy:
        each.faults["UpdateDeliveries"] = lambda *_: (200, failed)

    async def main():
        async with AsyncAlmanac([proxy.endpoint, second_proxy.endpoint]) as almanac:
            updater = Updater(almanac._session, "t", "g", almanac._session.nodes)
            healthy, dead = (Lease(updater, api.Delivery(partition=p, deadline_ms=60_000), 0) for p in (0, 1))
            positions = set()
            for lease in healthy, dead, dead, dead:
                with pytest.raises(AlmanacError):
                    await lease.send(api.DeliveryUpdate())
                positions.add(healthy.updater.nodes.current)
            assert len(positions) == 1

    asyncio.run(main())


def extend_together(proxy, partitions):
    """Extend one job of each partition, and return the partitions of each request."""

    def confirm(body, _):
        results = [{"outcome": api.ACK_OUTCOME_EXTENDED} for _ in api.UpdateDeliveriesRequest.FromString(body).updates]
        return 200, api.UpdateDeliveriesResponse(results=results).SerializeToString()

    proxy.faults["UpdateDeliveries"] = confirm

    async def main():
        async with AsyncAlmanac([proxy.endpoint]) as almanac:
            updater = Updater(almanac._session, "t", "g", almanac._session.nodes)
            leases = [Lease(updater, api.Delivery(id=str(p), partition=p, deadline_ms=60_000), 0) for p in partitions]
            await asyncio.gather(*(lease.confirm() for lease in leases))

    asyncio.run(main())
    requests = map(api.UpdateDeliveriesRequest.FromString, proxy.bodies("UpdateDeliveries"))
    return {frozenset(int(update.id) for update in request.updates) for request in requests}


def test_extensions_of_different_partitions_share_no_request(proxy):
    assert extend_together(proxy, [0, 1, 0, 1]) == {frozenset([0]), frozenset([1])}


def test_extensions_of_many_partitions_need_few_requests(proxy):
    assert len(extend_together(proxy, range(500))) < 200


def test_large_results_are_sent_again_one_at_a_time(almanac, proxy, proxied, topic):
    ids, uploads = "abcd", []
    together = threading.Barrier(len(ids))
    timed_out = {"error": {"message": "too slow", "detail": {"reason": "unavailable"}}}
    tried, resending = set(), []

    def write(body, forward):
        jobs = [each.delivery_id for each in api.RecordsWriteRequest.FromString(body).writes]
        if not tried.issuperset(jobs):
            tried.update(jobs)
            return 200, api.RecordsWriteResponse(results=[timed_out] * len(jobs)).SerializeToString()
        resending.extend(jobs)
        uploads.append(len(set(resending)))
        time.sleep(0.3)  # The link is slow.
        resending.clear()
        return forward()

    def handle(_):
        together.wait(60)
        return "x" * 200_000

    proxy.faults["Write"] = write
    almanac.create_group(topic, "g")
    for id in ids:
        almanac.publish(topic, id=id)
    with proxied.start_worker(topic, "g", handle, results=True, concurrency=len(ids)):
        for id in ids:
            almanac.result(topic, "g", id=id, timeout=60)
    assert set(uploads) == {1}


def test_update_passes_each_frozen_node_once(almanac, node, proxy, second_proxy, topic, until, monkeypatch):
    almanac.create_group(topic, "g", ack_deadline=15)
    almanac.publish(topic, id="j")
    thawed = threading.Event()

    def freeze(*_):
        thawed.wait(60)

    proxy.faults["UpdateDeliveries"] = second_proxy.faults["UpdateDeliveries"] = freeze
    monkeypatch.setattr("random.choice", lambda nodes: nodes[0])
    ran = []
    with Almanac([proxy.endpoint, second_proxy.endpoint, node.endpoint]) as client:
        worker = client.start_worker(topic, "g", ran.append)
        with worker:  # Its exit waits for the ack.
            until(lambda: ran)
    thawed.set()
    requests = map(api.UpdateDeliveriesRequest.FromString, second_proxy.bodies("UpdateDeliveries"))
    assert sum(request.updates[0].action == api.DELIVERY_ACTION_ACK for request in requests) <= 1


def test_polls_start_at_the_node_that_the_setup_has_reached(almanac, node, proxy, topic, until, monkeypatch):
    almanac.queue(topic).reference("t").enqueue()
    proxy.faults["Level"] = lambda *_: None
    monkeypatch.setattr("random.choice", lambda nodes: nodes[0])
    ran = []
    with Almanac([proxy.endpoint, node.endpoint]) as client:
        queue = client.queue(topic)
        queue.task(name="t")(lambda: ran.append(1))
        client.start_serving([queue])
        until(lambda: ran)
    assert not proxy.bodies("ReceiveAny")


def test_job_whose_deadline_passes_in_transit_does_not_start(almanac, proxy, proxied, topic, until, logged):
    almanac.create_group(topic, "g", ack_deadline=timedelta(seconds=1))
    almanac.publish(topic, "the payload")
    started, taken = [], threading.Event()

    def delay(_, forward):
        response = forward()
        if b"the payload" in response[1]:
            with almanac.start_worker(topic, "g", lambda _: taken.set()):
                time.sleep(2)
                taken.wait(60)
        return response

    proxy.faults["ReceiveAny"] = delay
    with proxied.start_worker(topic, "g", started.append):
        until(lambda: started or "before it could start" in logged() or len(proxy.bodies("ReceiveAny")) > 5)
    assert not started


def test_deadline_counts_from_the_start_of_the_poll(almanac, proxy, proxied, topic, until):
    almanac.create_group(topic, "g", ack_deadline=2)
    almanac.publish(topic)
    extended_first = []

    def delay(_, forward):
        response = forward()
        time.sleep(0.8)  # That is less than a poll's wait, but more than a third of the deadline.
        return response

    proxy.faults["ReceiveAny"] = delay
    with proxied.start_worker(topic, "g", lambda _: extended_first.append(bool(proxy.bodies("UpdateDeliveries")))):
        until(lambda: extended_first)
    assert extended_first[0]


def test_job_is_extended_before_it_starts_if_other_handlers_have_blocked(almanac, proxy, topic, until):
    almanac.create_group(topic, "g", ack_deadline=3)
    for _ in range(3):
        almanac.publish(topic, key="one partition")
    turns, seen = [], []

    def handle(_):
        seen.append(len(turns))
        asyncio.get_running_loop().call_soon(turns.append, None)
        if len(seen) < 3:
            time.sleep(1.1)

    async def main():
        async with AsyncAlmanac(proxy.endpoint) as client, client.start_worker(topic, "g", handle, concurrency=3):
            await asyncio.to_thread(until, lambda: len(seen) >= 3)

    asyncio.run(main())
    assert seen[:3] == [0, 1, 2]


async def block_and_check(job):
    for _ in range(400):
        threading.Event().wait(0.01)
        job.raise_if_lost()


async def block_and_wait(_):
    threading.Event().wait(1.82)
    await asyncio.sleep(5)


@pytest.mark.parametrize("block", [block_and_check, block_and_wait])
def test_handler_that_blocks_the_event_loop_is_signalled_and_fails(almanac, node, topic, until, block):
    almanac.create_group(topic, "g", ack_deadline=2)
    almanac.publish(topic)
    seen = []

    async def handle(job):
        if job.attempt == 1:
            await block(job)
        seen.append(job.failures)

    async def main():
        async with AsyncAlmanac(node.endpoint) as client, client.start_worker(topic, "g", handle):
            await asyncio.to_thread(until, lambda: seen)

    asyncio.run(main())
    assert seen == [1]


def test_ack_is_repeated_after_its_deadline(almanac, proxy, topic, until, logged):
    almanac.create_group(topic, "g", ack_deadline=2)
    almanac.publish(topic)
    timed_out = {"error": {"message": "no quorum", "detail": {"reason": "unavailable"}}}
    actions = []

    def fail(body, _):
        updates = api.UpdateDeliveriesRequest.FromString(body).updates
        actions.extend(update.action for update in updates)
        return 200, api.UpdateDeliveriesResponse(results=[timed_out] * len(updates)).SerializeToString()

    def handle(_):
        proxy.faults["ReceiveAny"] = lambda *_: None
        proxy.faults["UpdateDeliveries"] = fail

    with Almanac(proxy.endpoint, timeout=1) as client, client.start_worker(topic, "g", handle, concurrency=1):
        until(lambda: "was not recorded" in logged())
        actions.clear()
        until(lambda: api.DELIVERY_ACTION_ACK in actions)


def test_worker_runs_tasks_while_its_cron_rules_and_earlier_results_wait(proxy, proxied, topic, until):
    queue, runs = proxied.queue(topic, ack_deadline=3600), []

    @queue.task(name="count")
    def count():
        runs.append(1)
        return len(runs)

    for _ in range(5):
        count.enqueue()
    proxy.faults["List"] = proxy.faults["Write"] = lambda *_: None
    with proxied.start_serving([queue], concurrency=1):
        try:
            until(lambda: len(runs) >= 5)
        finally:
            proxy.faults.clear()


def test_blocked_event_loop_does_not_lose_a_response(node, topic):
    async def main():
        attempts = asyncio.Queue()

        async def handle(job):
            await attempts.put(job.attempt)

        async with AsyncAlmanac(node.endpoint) as almanac, almanac.start_worker(topic, "g", handle):
            await almanac.publish(topic, "restarts the poll")
            await attempts.get()
            await almanac.publish(topic, "arrives meanwhile", delay=timedelta(seconds=0.5))
            await asyncio.sleep(0.2)
            threading.Event().wait(7)
            assert await attempts.get() == 1

    asyncio.run(main())


@pytest.mark.parametrize("one_works", [False, True])
def test_request_after_a_silent_connection_uses_a_new_or_a_proven_one(one_works):
    accepted, silent = [], set()

    async def serve(reader, writer):
        accepted.append(writer)
        while line := await reader.readline():
            if line == b"\r\n" and writer not in silent:
                writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n")
        writer.close()

    async def main():
        connections = Connections(None)

        async def post(seconds):
            async with connections.post(url, "/", {}, b"", seconds) as response:
                await response.aread()

        async with await asyncio.start_server(serve, "127.0.0.1") as server:
            url = parse_endpoint(f"127.0.0.1:{server.sockets[0].getsockname()[1]}", encrypted=False)
            try:
                await asyncio.gather(post(5), post(5), post(5))
                silent.update(accepted)
                silent_request = asyncio.create_task(post(5))
                await asyncio.sleep(2.6)
                if one_works:
                    silent.clear()
                    await post(5)
                with pytest.raises(AlmanacError):
                    await silent_request
                await post(5)
            finally:
                await connections.close()

    asyncio.run(main())
    assert len(accepted) == (3 if one_works else 4)


def test_job_survives_a_proxy_that_swallows_three_extensions(almanac, proxy, proxied, topic, until):
    almanac.create_group(topic, "g", ack_deadline=12)
    almanac.publish(topic)
    extended, lost = threading.Event(), []

    def swallow(_, forward):
        if len(proxy.bodies("UpdateDeliveries")) > 3:
            extended.set()
            return forward()
        extended.wait(60)
        return None

    def handle(job):
        extended.wait(60)
        lost.append(job.lost)

    proxy.faults["UpdateDeliveries"] = swallow
    with proxied.start_worker(topic, "g", handle, concurrency=1):
        until(lambda: lost)
    assert not lost[0]


def test_queue_whose_setup_fails_does_not_block_a_later_one(proxy, proxied, topic, until):
    queues, runs = [proxied.queue(f"{topic}-down"), proxied.queue(topic)], []

    def count():
        runs.append(1)

    tasks = [queue.task(name="count")(count) for queue in queues]
    tasks[1].enqueue()
    proxy.faults["DescribeTopic"] = lambda body, forward: None if b"-down" in body else forward()
    with proxied.start_serving(queues, concurrency=1):
        until(lambda: runs)

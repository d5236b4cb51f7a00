"""A worker keeps one poll open for all its queues."""

import asyncio
import threading

import pytest

from almanac import Almanac, AlmanacError, AsyncAlmanac, api

TIMEOUT = 60
LARGE_JOB = 200_000


def declare(almanac, name, count):
    queues = [almanac.queue(f"{name}-{rank}") for rank in range(count)]
    return queues, [queue.task(name="t")(lambda: 7) for queue in queues]


def polls(proxy):
    return [api.ReceiveAnyRequest.FromString(body) for body in proxy.bodies("ReceiveAny")]


def run_behind_a_long_job(almanac, queues, ranks, until):
    """Enqueues a job for each rank while the only slot is taken, and returns their order."""
    order = []
    tasks = [queue.task(name="t")(lambda rank=rank: order.append(rank)) for rank, queue in enumerate(queues)]
    started, finish = threading.Event(), threading.Event()
    queues[-1].task(name="holds")(lambda: (started.set(), finish.wait(TIMEOUT))).enqueue()
    almanac.start_serving(queues, concurrency=1)
    assert started.wait(TIMEOUT)
    for rank in ranks:
        tasks[rank].enqueue()
    finish.set()
    until(lambda: len(order) == len(ranks))
    return order


def test_busy_worker_does_not_spend_the_rate_of_a_queue(almanac, name, until):
    # At this rate, a job that the busy worker fetched and returned would not come again.
    queues = [almanac.queue(name, rate="1/h"), almanac.queue(f"{name}-1")]
    assert run_behind_a_long_job(almanac, queues, [0], until) == [0]


def test_free_slot_takes_a_job_of_the_first_queue(almanac, name, until):
    queues = [almanac.queue(f"{name}-{rank}") for rank in range(3)]
    # A leader confirms a job just before it offers it, so a second job proves the first offer.
    order = run_behind_a_long_job(almanac, queues, [2, 1, 1, 0, 0], until)
    assert order == [0, 0, 1, 1, 2]


@pytest.mark.parametrize(("count", "size", "concurrency"), [(100, 0, 3), (40, LARGE_JOB, 40)], ids=["small", "large"])
def test_backlog_of_the_first_queue_goes_before_that_of_the_second(node, name, until, count, size, concurrency):
    order = []

    async def record(rank, _):  # Unlike threads, coroutines start in the order of their jobs.
        order.append(rank)

    async def main():
        async with AsyncAlmanac(node.endpoint) as almanac:
            queues = [almanac.queue(f"{name}-{rank}") for rank in range(2)]
            first, second = (queue.task()(record) for queue in queues)
            for _ in range(count):
                await first.enqueue(0, "x" * size)
                await second.enqueue(1, "")
            almanac.start_serving(queues, concurrency=concurrency)
            await asyncio.to_thread(until, lambda: len(order) == 2 * count)

    asyncio.run(main())
    assert order == [0] * count + [1] * count


def test_worker_polls_all_queues_at_once_and_only_for_free_slots(proxy, proxied, name, until):
    queues, tasks = declare(proxied, name, 3)
    finish = threading.Event()
    queues[0].task(name="holds")(lambda: finish.wait(TIMEOUT)).enqueue()
    proxied.start_serving(queues, concurrency=2)
    try:
        until(lambda: any(poll.max == 1 and len(poll.sources) == 3 for poll in polls(proxy)))
        assert tasks[2].enqueue().result(TIMEOUT) == 7
        assert [source.topic for source in polls(proxy)[-1].sources] == [queue.name for queue in queues]
    finally:
        finish.set()
    assert not proxy.bodies("Receive")


def test_worker_ends_only_when_all_its_queues_are_deleted(almanac, name, until, logged):
    queues, tasks = declare(almanac, name, 2)
    worker = almanac.start_serving(queues)
    tasks[0].enqueue().result(TIMEOUT)
    almanac.call(api.Events.DeleteTopic, api.DeleteTopicRequest(name=queues[0].name))
    until(lambda: f"{name}-0/workers retries a failed poll: not_found" in logged())
    assert tasks[1].enqueue().result(TIMEOUT) == 7
    almanac.call(api.Events.DeleteTopic, api.DeleteTopicRequest(name=queues[1].name))
    with pytest.raises(AlmanacError, match=r"^not_found"):
        worker.wait()


UNAVAILABLE_QUEUE = api.ReceiveAnyResponse(results=[{"error": {"detail": {"reason": "unavailable"}}}])


@pytest.mark.parametrize(
    "response",
    [(429, b'{"reason": "busy"}'), (200, UNAVAILABLE_QUEUE.SerializeToString())],
    ids=["busy", "unavailable"],
)
def test_refused_poll_moves_the_worker(node, proxy, name, monkeypatch, response):
    proxy.faults["ReceiveAny"] = lambda *_: response
    monkeypatch.setattr("random.choice", lambda nodes: nodes[0])
    with Almanac([proxy.endpoint, node.endpoint]) as almanac:
        queues, tasks = declare(almanac, name, 2)
        almanac.start_serving(queues)
        assert tasks[0].enqueue().result(TIMEOUT) == 7
    assert polls(proxy)


def test_unstored_results_pause_the_polls_of_their_queue_only_if_they_are_large(proxy, proxied, name, until):
    jobs = 20  # too few for the limits on the number of results
    runs = []
    stored = threading.Event()
    proxy.faults["Write"] = lambda _, forward: stored.wait(TIMEOUT) and forward()

    def produce(size):
        runs.append(size)
        return "x" * size

    queues = [proxied.queue(f"{name}-{rank}") for rank in range(2)]
    small, large = (queue.task(name="t")(produce) for queue in queues)
    proxied.start_serving(queues, concurrency=15)
    try:
        for _ in range(jobs):
            small.enqueue(10)
        until(lambda: len(runs) == jobs)
        for _ in range(jobs):
            large.enqueue(250_000)
        until(lambda: len(runs) > jobs and [source.topic for source in polls(proxy)[-1].sources] == [queues[0].name])
    finally:
        stored.set()
    assert large.enqueue(1).result(TIMEOUT) == "x"


def test_refused_queue_stops_its_worker_only_if_that_has_no_other(proxy, proxied, name, until, logged, monkeypatch):
    refusal = 413, b'{"reason": "too_large"}'
    proxy.faults["CreateTopic"] = lambda body, forward: refusal if b"refused" in body else forward()
    refused, _ = declare(proxied, f"{name}-refused", 3)
    queues, tasks = declare(proxied, name, 1)
    monkeypatch.setattr("almanac._worker.worker.RANGE_PATIENCE", 0)
    monkeypatch.setattr("almanac._worker.worker._MAX_CONCURRENT_SETUPS", 1)
    monkeypatch.setattr("almanac._worker.worker._SETUP_PATIENCE", 3600)
    with proxied.start_serving([refused[0], *queues]):
        until(lambda: "retries a failed setup: too_large" in logged())
        assert tasks[0].enqueue().result(TIMEOUT) == 7
    with pytest.raises(AlmanacError, match=r"^too_large"):
        proxied.start_serving(refused[1:]).wait()

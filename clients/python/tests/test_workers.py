import asyncio
import logging
import multiprocessing
import os
import signal
import sys
import threading
import time
from queue import Queue

import pytest
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider

from almanac import Almanac, AlmanacError, AsyncAlmanac, GiveUp, NewEvent, Snooze, api
from almanac._blocking import bridge

TIMEOUT = 60


def states(almanac, topic):
    return [almanac.get_event(topic, event.ref).groups["g"] for event in almanac.list_events(topic, state="due")]


def updates(proxy):
    requests = map(api.UpdateDeliveriesRequest.FromString, proxy.bodies("UpdateDeliveries"))
    return [update for request in requests for update in request.updates]


def respond(outcome):
    return lambda *_: (200, api.UpdateDeliveriesResponse(results=[api.Settled(outcome=outcome)]).SerializeToString())


def test_handler_decides_the_result(proxy, proxied, topic, until):
    proxied.create_group(topic, "g", backoff=0.001)
    proxied.publish(topic)
    errors, seen = [Snooze(0), ValueError("bad \udc80"), StopIteration(), SystemExit(), GiveUp("hopeless")], []

    def handle(job):
        seen.append(job.failures)
        raise errors.pop(0)

    with proxied.start_worker(topic, "g", handle):
        until(lambda: states(proxied, topic) == ["dead"])
    assert seen == [0, 0, 1, 2, 3]
    assert {"ValueError: bad ?", "hopeless"} <= {update.error.partition("\n")[0] for update in updates(proxy)}


def test_worker_takes_only_what_it_can_start_and_stops_gracefully(almanac, topic):
    almanac.publish_many(topic, [NewEvent()] * 5)
    started, finish = Queue(), threading.Event()

    def handle(job):
        started.put(job)
        finish.wait(TIMEOUT)

    worker = almanac.start_worker(topic, "g", handle, concurrency=3)
    jobs = [started.get(timeout=TIMEOUT) for _ in range(3)]
    assert states(almanac, topic) == ["in_flight"] * 3 + ["unsettled"] * 2

    stopper = threading.Thread(target=worker.stop, args=[0])
    stopper.start()
    while not all(job.lost for job in jobs):
        stopper.join(0.01)
    assert stopper.is_alive()
    finish.set()
    stopper.join()
    assert states(almanac, topic) == ["acked"] * 3 + ["unsettled"] * 2


def test_stop_releases_the_jobs_of_an_idle_poll(proxy, proxied, topic):
    polled, jobs = threading.Event(), []

    def delay(_, forward):
        response = forward()
        polled.set()
        time.sleep(1)
        return response

    proxied.create_group(topic, "g")
    proxied.publish(topic)
    proxy.script("ReceiveAny", lambda *_: (200, b""), delay)
    with proxied.start_worker(topic, "g", jobs.append):
        assert polled.wait(TIMEOUT)
    assert updates(proxy)
    assert states(proxied, topic) != ["in_flight"]


def test_stopping_worker_does_not_repeat_a_failed_poll(proxy, topic):
    async def main():
        loop = asyncio.get_running_loop()
        proxy.faults["ReceiveAny"] = lambda *_: loop.call_soon_threadsafe(worker._request_stop) and None
        async with AsyncAlmanac(proxy.endpoint) as almanac:
            worker = almanac.start_worker(topic, "g", print)
            await worker.wait()

    asyncio.run(main())
    assert len(proxy.bodies("ReceiveAny")) == 1


def test_proxy_ends_a_worker_only_before_its_first_successful_poll(proxy, proxied, topic, until):
    def answer(status):
        return lambda *_: (status, b"<html>")

    proxied.publish(topic)
    proxy.script("ReceiveAny", answer(403), lambda _, forward: forward(), answer(401), answer(200), answer(403))
    proxy.script("UpdateDeliveries", answer(404), answer(401), answer(403))
    with pytest.raises(AlmanacError, match=r"^permission_denied"):
        proxied.work(topic, "g", print)
    with proxied.start_worker(topic, "g", lambda _: None):
        until(lambda: len(proxy.bodies("ReceiveAny")) > 5)
    assert states(proxied, topic) == ["acked"]


@pytest.mark.parametrize(("error", "action"), [(OSError, "RELEASE"), (GiveUp, "GIVE_UP"), (Snooze, "SNOOZE")])
def test_lost_job_does_not_fail(proxy, proxied, topic, until, error, action):
    def handle(job):
        worker.stop(timeout=0)
        until(lambda: job.lost)
        raise error(1)

    worker = proxied.start_worker(topic, "g", handle)
    proxied.publish(topic)
    worker.wait()
    assert updates(proxy)[-1].action == getattr(api, f"DELIVERY_ACTION_{action}")


def test_stop_with_timeout_cancels_a_coroutine_without_a_failure(node, topic):
    async def main():
        jobs = asyncio.Queue()

        async def hang(job):
            jobs.put_nowait(job)
            await asyncio.Event().wait()

        async with AsyncAlmanac(node.endpoint) as almanac:
            await almanac.publish(topic)
            for _ in range(2):
                worker = almanac.start_worker(topic, "g", hang)
                assert (await jobs.get()).failures == 0
                await worker.stop(timeout=0)

    asyncio.run(main())


def test_signal_stops_all_workers(node, topic):
    async def main():
        started = asyncio.Queue()
        handle = started.put
        async with AsyncAlmanac(node.endpoint) as almanac:
            published = await almanac.publish(topic)
            background = almanac.start_worker(topic, "a", handle)
            working = asyncio.gather(*(almanac.work(topic, group, handle) for group in "bc"))
            for _ in "abc":
                await started.get()
            os.kill(os.getpid(), signal.SIGTERM)
            await working
            assert background._task.done()
            assert set((await almanac.get_event(topic, published.ref)).groups.values()) == {"acked"}

    before = signal.getsignal(signal.SIGTERM)
    asyncio.run(main())
    assert signal.getsignal(signal.SIGTERM) == before


def shorten_deadlines(_, forward):
    """Make the worker extend early, without the risk that a slow test misses the real deadline."""
    response = api.ReceiveAnyResponse.FromString(forward()[1])
    for result in response.results:
        for event in result.events:
            event.deadline_ms = 1000
    return 200, response.SerializeToString()


@pytest.mark.parametrize("extension", [respond(api.ACK_OUTCOME_EXPIRED), lambda *_: None])
def test_job_is_lost_if_it_cannot_be_extended(proxy, proxied, topic, until, extension):
    proxy.faults["ReceiveAny"] = shorten_deadlines
    proxied.publish(topic)
    started = threading.Event()

    def handle(job):
        started.set()
        proxy.faults["UpdateDeliveries"] = extension
        until(lambda: job.lost and updates(proxy))
        del proxy.faults["UpdateDeliveries"]
        job.raise_if_lost()

    with proxied.start_worker(topic, "g", lambda job: started.is_set() or handle(job)):
        until(lambda: states(proxied, topic) == ["acked"])
    actions = [update.action for update in updates(proxy)]
    assert actions[0] == api.DELIVERY_ACTION_EXTEND
    assert api.DELIVERY_ACTION_NACK not in actions


def test_ack_is_repeated_while_the_window_is_full(proxy, proxied, topic, until):
    proxy.script("UpdateDeliveries", *[respond(api.ACK_OUTCOME_WINDOW_FULL)] * 2)
    proxied.publish(topic)
    jobs = []
    with proxied.start_worker(topic, "g", jobs.append):
        until(lambda: jobs)
    assert (len(jobs), states(proxied, topic)) == (1, ["acked"])


def test_transactional_handler_writes_nothing_for_a_lost_job(almanac, topic, until):
    almanac.publish(topic)
    jobs = []

    @almanac.transactional
    def handle(job, tx):
        tx.put(topic, "x")
        ack = api.DeliveryUpdate(id=job._delivery.id, action=api.DELIVERY_ACTION_ACK)
        almanac.call(api.Events.UpdateDeliveries, api.UpdateDeliveriesRequest(topic=topic, group="g", updates=[ack]))
        jobs.append(job)

    with almanac.start_worker(topic, "g", handle):
        until(lambda: jobs)
    assert jobs[0].lost
    assert almanac.get(topic) is None


@pytest.mark.parametrize("response", [(429, b'{"reason": "disk_full"}'), (404, b"<html>")])
def test_outage_is_not_a_failure_of_a_transactional_job(proxy, proxied, topic, until, response):
    proxy.script("Commit", lambda *_: response)
    proxied.publish(topic)
    with proxied.start_worker(topic, "g", proxied.transactional(lambda job, tx: tx.put(topic, job.failures))):
        assert until(lambda: proxied.get(topic)).json() == 0


def test_worker_survives_errors_until_its_topic_is_missing(proxy, proxied):
    proxy.script("ReceiveAny", lambda *_: (500, b'{"reason": "internal"}'))
    with pytest.raises(AlmanacError, match=r"^not_found"):
        proxied.work("missing", "g", sys.exit)


@pytest.mark.filterwarnings("ignore:.*multi-threaded:DeprecationWarning")
def test_worker_stays_in_the_parent_of_a_fork(almanac, topic):
    jobs = Queue()
    with almanac.start_worker(topic, "g", jobs.put) as worker:
        child = multiprocessing.get_context("fork").Process(target=lambda: (almanac.publish(topic), worker.stop()))
        child.start()
        child.join()
        assert jobs.get(timeout=TIMEOUT).ref == next(almanac.list_events(topic, state="due")).ref


def test_blocking_worker_never_acks_a_coroutine(almanac, topic, until):
    async def handle(job):
        pass

    with pytest.raises(TypeError, match="AsyncAlmanac"):
        almanac.start_worker(topic, "g", handle)
    almanac.create_group(topic, "g", max_attempts=1)
    almanac.publish(topic)
    with almanac.start_worker(topic, "g", lambda job: handle(job)):
        until(lambda: states(almanac, topic) == ["dead"])


def test_rejected_batch_of_acks_is_split(node, proxy, topic):
    def one_at_a_time(body, forward):
        return (413, b"") if len(api.UpdateDeliveriesRequest.FromString(body).updates) > 1 else forward()

    async def main():
        barrier, jobs = asyncio.Event(), []

        async def handle(job):
            jobs.append(job)
            if len(jobs) == 5:
                barrier.set()
            await barrier.wait()

        async with AsyncAlmanac(proxy.endpoint) as almanac:
            await almanac.publish_many(topic, [NewEvent()] * 5)
            async with almanac.start_worker(topic, "g", handle, concurrency=5):
                await barrier.wait()

    proxy.faults["UpdateDeliveries"] = one_at_a_time
    asyncio.run(main())
    assert states(node.client, topic) == ["acked"] * 5


def test_update_leaves_time_for_another_node(proxy, proxied, topic, until):
    proxied.create_group(topic, "g", ack_deadline=6)
    proxied.publish(topic)
    with proxied.start_worker(topic, "g", lambda _: until(lambda: updates(proxy))):
        headers = until(lambda: [headers for method, headers, _ in proxy.requests if method == "UpdateDeliveries"])
    assert int(headers[0]["Connect-Timeout-Ms"]) <= 1000


def test_logging_handler_can_use_the_client(proxy, proxied, almanac, topic, until):
    class Store(logging.Handler):
        def emit(self, record):
            almanac.put(f"{topic}/{record.levelname}", record.getMessage())

    proxy.script("ReceiveAny", lambda *_: (500, b'{"reason": "internal"}'))
    proxied.publish(topic)
    root, handler = logging.getLogger(), Store()
    root.addHandler(handler)
    logging.getLogger("httpcore").setLevel(logging.DEBUG)
    try:
        with proxied.start_worker(topic, "g", lambda _: 1 / 0):
            until(lambda: almanac.get(f"{topic}/WARNING") and almanac.get(f"{topic}/ERROR"))
    finally:
        logging.getLogger("httpcore").setLevel(logging.NOTSET)
        root.removeHandler(handler)


def test_only_the_io_thread_rejects_blocking_calls(almanac, topic):
    async def misplaced():
        almanac.get(topic)

    with pytest.raises(RuntimeError, match="I/O thread"):
        bridge.run(misplaced())
    assert almanac.publish_many(topic, (NewEvent(almanac.revision()) for _ in range(2)))


@pytest.mark.parametrize("closes", [False, True])
def test_handler_can_stop_its_worker(proxied, almanac, topic, closes):
    def handle(_):
        with pytest.raises(RuntimeError, match="its own worker"):
            worker.wait()
        proxied.close() if closes else worker.stop(timeout=3600)

    worker = proxied.start_worker(topic, "g", handle)
    almanac.publish(topic)
    worker.wait()
    assert states(almanac, topic) == ["acked"]


def test_coroutine_can_stop_its_worker(node, topic):
    async def main():
        async with AsyncAlmanac(node.endpoint) as almanac:
            await almanac.publish(topic)
            worker = almanac.start_worker(topic, "g", lambda _: worker.stop())
            await worker.wait()

    asyncio.run(main())
    assert states(node.client, topic) == ["acked"]


def test_worker_never_acks_a_generator(almanac, topic, until):
    def handle(job):
        yield

    with pytest.raises(TypeError, match="generator"):
        almanac.start_worker(topic, "g", handle)
    almanac.create_group(topic, "g", max_attempts=1)
    almanac.publish(topic)
    with almanac.start_worker(topic, "g", lambda job: handle(job)):
        until(lambda: states(almanac, topic) == ["dead"])


def test_async_worker_acks_a_plain_function_and_runs_it_outside_any_span(node, topic):
    async def main():
        spans = asyncio.Queue()
        async with AsyncAlmanac(node.endpoint) as almanac:
            with TracerProvider().get_tracer("test").start_as_current_span("startup"):
                await almanac.publish(topic)
                almanac.start_worker(topic, "g", lambda _: spans.put_nowait(trace.get_current_span()))
            assert not (await spans.get()).get_span_context().is_valid

    asyncio.run(main())
    assert states(node.client, topic) == ["acked"]


def test_snooze_has_a_limit():
    Snooze(365 * 86400)
    with pytest.raises(ValueError, match="365 days"):
        Snooze(365 * 86400 + 1)


def test_deleting_a_group_ends_its_worker(almanac, topic, until):
    almanac.publish(topic, id="a")
    jobs = []
    worker = almanac.start_worker(topic, "g", jobs.append)
    until(lambda: almanac.get_event(topic, id="a").groups.get("g") == "acked")
    almanac.call(api.Groups.Delete, api.GroupsDeleteRequest(topic=topic, group="g"))
    until(lambda: worker._async._task.done() or len(jobs) > 1)
    with pytest.raises(AlmanacError, match="not_found"):
        worker.stop()
    assert len(jobs) == 1


@pytest.mark.parametrize("scheme", ["http", "https"])
def test_worker_ends_at_a_wrong_endpoint(node, proxy, until, scheme):
    proxy.faults["Level"] = lambda *_: (404, b"not found")
    with Almanac(f"https://{node.endpoint}" if scheme == "https" else proxy.endpoint) as almanac:
        worker = almanac.start_worker("t", "g", print)
        until(worker._async._task.done)
        with pytest.raises(AlmanacError, match="TLS"):
            worker.wait()


@pytest.mark.parametrize("before", [False, True])
def test_work_raises_the_error_of_a_background_worker(node, topic, before):
    async def main():
        async with AsyncAlmanac(node.endpoint) as almanac:
            with pytest.raises(AlmanacError, match="noticed"):
                await almanac.start_worker("noticed", "g", print).wait()
            worker = almanac.start_worker("missing", "g", print)
            if before:
                await asyncio.wait([worker._task])
            with pytest.raises(AlmanacError, match="missing"):
                await asyncio.wait_for(almanac.work(topic, "g", print), TIMEOUT)

    asyncio.run(main())


def test_group_limits_deliveries(proxy, proxied, topic):
    proxied.create_group(topic, "g", max_deliveries=7)
    assert api.GroupsCreateRequest.FromString(proxy.bodies("Create")[0]).policy.max_deliveries == 7

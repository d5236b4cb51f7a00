import asyncio
import subprocess
import sys
import threading

import pytest

from almanac import AsyncAlmanac, NewEvent, api
from almanac._core import warnings
from almanac._worker import suspects as _suspects

TIMEOUT = 60


@pytest.fixture(autouse=True)
def forget_suspects(monkeypatch):
    """A process that has seen a suspect uses short polls, which would change other tests."""
    monkeypatch.setattr(_suspects, "_by_process", {})


def update_all(almanac, topic, count, **update):
    """Receive `count` jobs, and apply the same update to each."""
    updates = []
    while len(updates) < count:
        # With spare credit, the node would later prefetch one job without the others.
        request = api.ReceiveRequest(topic=topic, group="g", max=count - len(updates), wait_ms=1000)
        events = almanac.call(api.Events.Receive, request).events
        updates += [api.DeliveryUpdate(id=event.id, **update) for event in events]
    almanac.call(api.Events.UpdateDeliveries, api.UpdateDeliveriesRequest(topic=topic, group="g", updates=updates))


def prepare(almanac, topic, count, unanswered):
    almanac.create_topic(topic, partitions=1)
    almanac.create_group(topic, "g", backoff=0.001, ack_deadline=3600)
    almanac.publish_many(topic, [NewEvent()] * count)
    for _ in range(unanswered):
        update_all(almanac, topic, count, action=api.DELIVERY_ACTION_EXTEND, duration_ms=1)
    update_all(almanac, topic, count, action=api.DELIVERY_ACTION_RELEASE)  # They now return together.
    return topic


def dead_errors(almanac, topic):
    select = api.DeadLetterSelection(topic=topic, group="g")
    pages = almanac.stream(api.DeadLetters.List, api.DeadLettersListRequest(select=select))
    return [letter.error for page in pages for letter in page.letters]


def test_process_runs_one_suspect_at_a_time_beside_other_jobs(
    almanac, proxy, proxied, name, until, logged, monkeypatch
):
    monkeypatch.setattr(warnings, "_warned", set())
    first = prepare(almanac, f"{name}-first", 2, unanswered=2)
    second = prepare(almanac, f"{name}-second", 1, unanswered=2)
    once = prepare(almanac, f"{name}-once", 2, unanswered=1)
    confirmed, confirmed_at_start, started = [], [], []
    finish = threading.Event()

    def record(_, forward):
        response = forward()
        confirmed.append(response)
        return response

    def handle(job):
        confirmed_at_start.append(len(confirmed))
        started.append(job)
        finish.wait(TIMEOUT)

    proxy.faults["UpdateDeliveries"] = record
    proxied.start_worker(first, "g", handle, concurrency=2)
    until(lambda: started)
    assert confirmed_at_start[0] > 0
    proxied.start_worker(second, "g", handle)
    proxied.start_worker(once, "g", handle, concurrency=2)
    until(lambda: len(started) >= 3 and len(confirmed) >= 4)
    assert [job.unanswered for job in started] == [2, 1, 1]
    finish.set()
    until(lambda: len(started) == 5)
    assert [job.failures for job in started] == [2, 1, 1, 2, 2]
    assert logged().count("set stop_timeout") == 1


def test_suspect_that_blocks_the_event_loop_has_no_open_poll(almanac, proxy, topic, monkeypatch, until):
    monkeypatch.setattr(_suspects, "_CONFIRMATION_TIMEOUT", TIMEOUT)
    monkeypatch.setattr(_suspects, "_MAX_PAUSE", TIMEOUT)
    suspects = prepare(almanac, f"{topic}-suspects", 1, unanswered=2)
    returned, open_polls = [], []

    def record(_, forward):
        response = forward()
        returned.append(response)
        return response

    async def block(_):
        await asyncio.sleep(0.1)
        open_polls.append(len(proxy.bodies("ReceiveAny")) - len(returned))
        almanac.publish(topic, id="healthy")
        # The job is briefly "running" if the node prefetches it with the credit of an ended poll.
        until(lambda: almanac.get_job(topic, "g", id="healthy").status == "ready")

    async def main():
        async with AsyncAlmanac(proxy.endpoint) as client:
            client.start_worker(topic, "g", lambda job: job.attempt, results=True)
            # That worker must have created its group before the suspect blocks the event loop.
            await asyncio.to_thread(until, lambda: proxy.bodies("ReceiveAny"))
            client.start_worker(suspects, "g", block, concurrency=2, results=True)
            ref = next(almanac.list_events(suspects, state="due")).ref
            await client.result(suspects, "g", ref, timeout=TIMEOUT)
            assert await client.result(topic, "g", id="healthy", timeout=TIMEOUT) == 1

    proxy.faults["ReceiveAny"] = record
    asyncio.run(main())
    assert open_polls == [0]
    assert api.ReceiveAnyRequest.FromString(proxy.bodies("ReceiveAny")[-1]).wait_ms == 0


def test_job_fails_at_its_time_limit_without_committing(almanac, topic, until):
    almanac.create_group(topic, "g", max_attempts=1)
    almanac.publish(topic)

    def handle(job, tx):
        until(lambda: job.lost)
        tx.put(topic, "late")

    with almanac.start_worker(topic, "g", almanac.transactional(handle), timeout=0.05, concurrency=2):
        assert until(lambda: dead_errors(almanac, topic)) == ["the job exceeded its time limit of 0.05 s"]
    assert almanac.get(topic) is None


def test_abandoned_handler_frees_its_slot_when_it_ends_and_never_delays_a_stop(almanac, topic, until):
    almanac.create_group(topic, "g", max_attempts=1)
    ends = {"late": threading.Event(), "hangs": threading.Event()}
    with almanac.start_worker(topic, "g", lambda job: ends[job.id].wait(), timeout=0.05, concurrency=2):
        almanac.publish(topic, id="late")
        until(lambda: dead_errors(almanac, topic))
        ends["late"].set()
        almanac.publish(topic, id="hangs")
        until(lambda: len(dead_errors(almanac, topic)) == 2)
    ends["hangs"].set()


HANGS_IN_A_THREAD = """
import sys, threading
from almanac import Almanac
Almanac(sys.argv[1]).work(sys.argv[2], "g", lambda _: threading.Event().wait(), timeout=0.05)
"""

IGNORES_CANCELLATION = """
import asyncio, contextlib, sys
from almanac import AsyncAlmanac
async def handle(job):
    while True:
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.sleep(3600)
asyncio.run(AsyncAlmanac(sys.argv[1]).work(sys.argv[2], "g", handle, timeout=0.05))
"""


@pytest.mark.parametrize("script", [HANGS_IN_A_THREAD, IGNORES_CANCELLATION], ids=["blocking", "asyncio"])
def test_process_ends_when_all_slots_are_stuck(node, almanac, topic, script):
    almanac.create_group(topic, "g", max_attempts=1)
    almanac.publish(topic)
    command = [sys.executable, "-c", script, node.endpoint, topic]
    result = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT)
    assert result.returncode == 1
    assert "AlmanacError: worker_stuck" in result.stderr
    assert dead_errors(almanac, topic) == ["the job exceeded its time limit of 0.05 s"]


@pytest.mark.parametrize("timeout", [0, -1])
def test_worker_rejects_an_unusable_time_limit(almanac, topic, timeout):
    with pytest.raises(ValueError, match=r"positive|negative"):
        almanac.start_worker(topic, "g", print, timeout=timeout)

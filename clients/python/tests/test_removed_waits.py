"""A worker postpones the jobs in which a task of 0.5.0 or earlier has stored a wait."""

import asyncio
import json
from contextlib import suppress
from datetime import datetime, timedelta, timezone

import pytest

from almanac import AsyncAlmanac, api

TIMEOUT = 60
PREFIX = "0123456789abcdef" * 2
ERROR = "which a worker of 0.5.0 must finish"


def step(value):
    return {"action": api.RECORD_ACTION_STEP, "value": json.dumps(value).encode()}


SLEEP = {"action": api.RECORD_ACTION_SLEEP, "duration_ms": 86_400_000}
WAITS = {
    "sleep": SLEEP,
    "elapsed sleep": {"action": api.RECORD_ACTION_SLEEP, "duration_ms": 0},
    "wait": {"action": api.RECORD_ACTION_WAIT},
    "elapsed wait": {"action": api.RECORD_ACTION_WAIT, "duration_ms": 0},
    "Go": step({"topic": "t", "prefix": PREFIX, "count": 1, "keys": {"0": "aw=="}, "hashes": ["abcdefgh"]}),
    "Go 0.2.0": step({"topic": "t", "prefix": PREFIX, "count": 1}),
    "TypeScript": step({"originalTopic": "t", "idPrefix": PREFIX, "keys": [""], "hashes": "abcdefgh"}),
    "TypeScript 0.2.0": step({"originalTopic": "t", "idPrefix": PREFIX, "keys": [""]}),
    "Python": step({"original_topic": "t", "prefix": PREFIX, "keys": [""], "hashes": ["abcdefgh"]}),
    "Python 0.2.0": step({"original_topic": "t", "prefix": PREFIX, "keys": [""]}),
}
ORDINARY_STEPS = [
    step({"topic": "t", "prefix": "logs/", "count": 1}),
    step({"topic": "t", "prefix": PREFIX, "count": 1, "size": 2}),
    step([{"topic": "t", "prefix": PREFIX, "count": 1}]),
    {"action": api.RECORD_ACTION_STEP, "value": b'\xff"prefix":"%b"' % PREFIX.encode()},
]


@pytest.fixture
def leave(almanac, topic):
    """Leaves the job `j` with one entry in its record, as a worker of an earlier release would."""

    def leave(entry, end=api.DELIVERY_ACTION_SNOOZE):
        group = {"topic": topic, "group": "workers"}
        almanac.create_group(topic, "workers", max_attempts=1)
        almanac.publish(topic, id="j", headers={"task": "t"})
        [delivery] = almanac.call(api.Events.Receive, api.ReceiveRequest(**group)).events
        write = api.RecordWrite(delivery_id=delivery.id, name="old", **entry)
        [result] = almanac.call(api.Records.Write, api.RecordsWriteRequest(**group, writes=[write])).results
        assert not result.HasField("error")
        update = api.DeliveryUpdate(id=delivery.id, action=end)
        if end == api.DELIVERY_ACTION_SNOOZE:
            update.duration_ms = 0
        almanac.call(api.Events.UpdateDeliveries, api.UpdateDeliveriesRequest(**group, updates=[update]))

    return leave


@pytest.fixture
def check_postponed(almanac, topic, until, logged):
    start = datetime.now(timezone.utc)

    def check():
        until(lambda: ERROR in logged())
        until(lambda: almanac.get_job(topic, "workers", id="j").status == "snoozed")
        job = almanac.get_job(topic, "workers", id="j")
        assert job.failures == 0
        assert job.next_run > start + timedelta(seconds=50)
        [line] = [line for line in logged().splitlines() if ERROR in line]
        assert line.startswith("ERROR")
        assert f"<Job 'j' (t) of {topic}/workers" in line

    return check


@pytest.mark.parametrize("wait", WAITS)
def test_task_with_a_stored_wait_is_postponed(almanac, topic, leave, check_postponed, wait):
    leave(WAITS[wait])
    calls = []
    queue = almanac.queue(topic)
    queue.task(name="t", attempts=1)(lambda: calls.append(1))
    with almanac.start_serving([queue]):
        check_postponed()
    assert not calls


def test_asyncio_handler_does_not_get_a_stored_wait(node, topic, leave, check_postponed):
    leave(SLEEP)
    calls = []

    async def handle(job):
        calls.append(job)

    async def main():
        async with AsyncAlmanac(node.endpoint) as client:
            client.start_worker(topic, "workers", handle)
            await asyncio.to_thread(check_postponed)

    asyncio.run(main())
    assert not calls


def test_retried_dead_job_with_a_stored_wait_is_postponed(almanac, topic, leave, check_postponed):
    leave(SLEEP, end=api.DELIVERY_ACTION_GIVE_UP)
    selector = api.JobSelector(states=[api.JOB_STATE_DEAD])
    change = api.JobsChangeRequest(topic=topic, group="workers", selector=selector, action=api.JOB_ACTION_RETRY)
    almanac.call(api.Jobs.Change, change)
    calls = []
    with almanac.start_worker(topic, "workers", calls.append):
        check_postponed()
    assert not calls


def test_first_step_finds_the_wait_if_the_attempt_number_repeats(almanac, topic, check_postponed):
    almanac.publish(topic, id="j", headers={"task": "t"})
    calls = []

    def handle(job):
        write = api.RecordWrite(delivery_id=job._delivery.id, name="old", **SLEEP)
        almanac.call(api.Records.Write, api.RecordsWriteRequest(topic=topic, group="workers", writes=[write]))
        for name in "ab":
            with suppress(BaseException):
                job.step(name, calls.append, name)

    with almanac.start_worker(topic, "workers", handle):
        check_postponed()
    assert not calls


@pytest.mark.parametrize("reason", ["unavailable", "internal"])
def test_failed_load_neither_starts_nor_fails_the_job(proxy, proxied, topic, leave, check_postponed, reason):
    leave(SLEEP)
    proxy.script("Load", lambda *_: (500, json.dumps({"reason": reason, "error": ""}).encode()))
    calls = []
    with proxied.start_worker(topic, "workers", calls.append):
        check_postponed()
    assert not calls


@pytest.mark.parametrize("entry", ORDINARY_STEPS)
def test_job_with_a_step_and_a_signal_runs_with_one_load(proxy, proxied, topic, leave, entry):
    leave(entry)
    assert proxied.send_signal(topic, "go", id="j") == "sent"
    proxied.start_worker(topic, "workers", lambda job: job.step("new", int, "7"), results=True)
    assert proxied.result(topic, "workers", id="j", timeout=TIMEOUT) == 7
    assert len(proxy.bodies("Load")) == 1

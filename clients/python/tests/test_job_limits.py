"""A job's own `attempts`, and `expires`."""

import asyncio
import time
from datetime import datetime, timedelta, timezone

import pytest
from workflows import TIMEOUT, error_of, fail

from almanac import AsyncAlmanac, JobError, Retry, StepError, api
from almanac._core.job_headers import decode_attempts

HOUR = timedelta(hours=1)


def test_attempts_of_a_job_replace_those_of_its_task(almanac, name):
    queue = almanac.queue(name, backoff=0.001)
    seen = []
    task = queue.task(name="t", attempts=2)(lambda: fail(seen.append(almanac.current_job().last_attempt)))
    with almanac.start_serving([queue]):
        for own, expected in (1, [True]), (3, [False, False, True]), (None, [False, True]):
            seen.clear()
            error_of(task.using(attempts=9).using(attempts=own).enqueue())
            assert seen == expected


def test_job_may_have_more_attempts_than_its_group(almanac, name):
    queue = almanac.queue(name)
    task = queue.task(name="t")(lambda: almanac.current_job().attempt == 60 or fail(Retry(0)))
    with almanac.start_serving([queue]):
        assert task.using(attempts=60).enqueue().result(TIMEOUT)


def test_worker_ignores_invalid_attempts():
    for value in b"", b"0", b"-1", b"+1", b"1.5", b" 1", b"1000001", b"9" * 5000, "٣".encode():
        assert decode_attempts({"almanac-attempts": value}) is None
    assert decode_attempts({"almanac-attempts": b"1000000"}) == 1_000_000


def test_attempts_of_a_job_apply_to_its_steps(almanac, name):
    queue = almanac.queue(name, backoff=0.001, attempts=2)
    calls = []

    @queue.workflow
    def order(flow, of_step):
        try:
            flow.step("ship", lambda: fail(calls.append(1)), attempts=of_step)
        except StepError:
            return len(calls)

    with almanac.start_serving([queue]):
        for own, of_step, runs in (3, None, 3), (1, 2, 1), (4, 3, 3):
            calls.clear()
            assert order.using(attempts=own).enqueue(of_step).result(TIMEOUT) == runs


def test_limits_reach_only_the_jobs_that_state_them(almanac, name):
    queue = almanac.queue(name)

    @queue.task(cron="@yearly", expires=HOUR)
    def limits():
        headers = almanac.current_job().headers
        return [headers.get(name, b"").decode() for name in ("almanac-attempts", "almanac-expires-ms")]

    @queue.workflow
    def parent(flow):
        forwarded = {name: value for name, value in almanac.current_job().headers.items() if name != "task"}
        children = [
            limits,
            limits.using(attempts=2, expires=600),
            limits.using(headers=forwarded),
        ]
        return flow.run_all("children", [child.prepare() for child in children])

    with almanac.start_serving([queue]):
        results = parent.using(attempts=7, expires=900).enqueue().result(TIMEOUT)
    assert results == [["", ""], ["2", "600000"], ["", ""]]
    assert almanac.get_schedule(name, "task.limits").headers["almanac-expires-ms"] == b"3600000"


def test_late_job_expires_without_running(almanac_node, until):
    almanac = almanac_node.client
    parents, queue = almanac.queue("parents"), almanac.queue("codes")
    ran = []
    send = queue.task(name="send")(lambda name: ran.append(name)).using(expires=HOUR)

    @parents.workflow
    def parent(flow):
        [error] = flow.run_all("send", [send.prepare("child")])
        return [error.status, error.expired, error.message]

    almanac_node.serve([parents])
    waiting = parent.enqueue()
    late, patient = send.enqueue("late"), send.using(expires=3 * HOUR).enqueue("patient")
    until(lambda: queue.jobs.count(state="ready") == 3)
    almanac_node.advance(2 * HOUR)

    with pytest.raises(JobError, match="has expired") as raised:  # It needs no worker.
        late.result(TIMEOUT)
    assert (raised.value.status, raised.value.expired) == ("cancelled", True)
    assert (late.info().status, late.info().expired) == ("cancelled", True)
    almanac_node.serve([queue])
    patient.result(TIMEOUT)
    almanac_node.advance(HOUR)  # The parent checks its children at intervals.
    assert waiting.result(TIMEOUT) == ["cancelled", True, raised.value.message]
    assert ran == ["patient"]
    assert sorted(job.json()["args"] for job in queue.jobs.list(state="expired")) == [["child"], ["late"]]


def test_job_that_has_failed_is_dead_if_its_next_attempt_would_be_too_late(almanac, name):
    queue = almanac.queue(name)

    @queue.task
    def send():
        raise Retry(2 * HOUR) from LookupError("broken")

    with almanac.start_serving([queue]):
        handle = send.using(expires=HOUR).enqueue()
        with pytest.raises(JobError, match=r"dead: expired before its next attempt: .*broken") as raised:
            handle.result(TIMEOUT)
    assert not raised.value.expired


def test_expires_of_a_task_needs_a_cron_rule(almanac, name):
    with pytest.raises(ValueError, match="needs `cron`; state it on the enqueue"):
        almanac.queue(name).task(print, expires=HOUR)


def test_worker_does_not_start_a_job_that_has_expired_behind_another(proxy, name):
    runs = []

    def expire_soon(_, forward):
        events = []
        while len(events) < 2:  # Both jobs must arrive in one poll.
            results = api.ReceiveAnyResponse.FromString(forward()[1]).results
            events += [event for result in results for event in result.events]
        events[1].expires_in_ms = 1
        return 200, api.ReceiveAnyResponse(results=[api.ReceiveResult(events=events)]).SerializeToString()

    async def main():
        async with AsyncAlmanac(proxy.endpoint) as client:
            queue = client.queue(name, partitions=1)

            @queue.task
            async def block():
                runs.append((client.current_job().id, client.current_job().attempt))
                time.sleep(0.01)  # noqa: ASYNC251

            _, late = await queue.enqueue_many(block.using(id=id).prepare() for id in ("first", "late"))
            async with client.start_serving([queue]):
                await late.result(TIMEOUT)

    proxy.script("ReceiveAny", expire_soon)
    asyncio.run(main())
    assert runs == [("first", 1), ("late", 2)]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"attempts": 0}, "from 1 to 1,000,000"),
        ({"attempts": 1_000_001}, "from 1 to 1,000,000"),
        ({"expires": 0}, "must be positive"),
        ({"expires": -1}, "must not be negative"),
        ({"expires": datetime.now(timezone.utc)}, "subtract the due time"),
    ],
)
def test_invalid_limits_are_refused(almanac, name, options, message):
    queue = almanac.queue(name)
    for call in queue.reference("t").using, lambda **options: queue.task(lambda: None, cron="@daily", **options):
        with pytest.raises((TypeError, ValueError), match=message):
            call(**options)

import asyncio
import inspect
import json
import runpy
import threading
from concurrent.futures import Future, ThreadPoolExecutor
from concurrent.futures import TimeoutError as FutureTimeoutError
from contextlib import suppress
from copy import deepcopy
from datetime import timedelta

import pytest

from almanac import AlmanacError, AsyncAlmanac, EventRef, GiveUp, JobError, JobLost, NewEvent, Snooze, StepError, api

TIMEOUT = 60


@pytest.fixture
def run(proxy, proxied, topic):
    """Run one job with the ID `j`, on the client that suits its handler, and return the result."""

    async def run_async(handler):
        async with AsyncAlmanac(proxy.endpoint) as client:

            async def handle(job):
                return await handler(job, client)

            client.start_worker(topic, "g", handle, results=True)
            return await client.result(topic, "g", id="j", timeout=TIMEOUT)

    def run(handler, attempts=1):
        proxied.create_group(topic, "g", max_attempts=attempts, backoff=0.001)
        proxied.publish(topic, id="j")
        if asyncio.iscoroutinefunction(handler):
            return asyncio.run(run_async(handler))
        proxied.start_worker(topic, "g", handler, results=True)
        return proxied.result(topic, "g", id="j", timeout=TIMEOUT)

    return run


def writes(proxy, action):
    requests = map(api.RecordsWriteRequest.FromString, proxy.bodies("Write"))
    return [write for request in requests for write in request.writes if write.action == action]


def lose_response(_, forward):
    forward()


def test_steps_outlast_a_snooze_and_a_job_keeps_one_signal_of_each_name(almanac_node):
    almanac, created = almanac_node.client, []

    def onboard(job):
        job.step("create", created.append, job.id)
        if job.attempt == 1:
            raise Snooze(timedelta(days=3))
        job.transaction("activate", lambda tx: tx.put(job.id, "active"))
        return "done"

    almanac.create_topic("t")
    almanac.publish("t", id="a")
    assert [almanac.send_signal("t", "first", id="a") for _ in "12"] == ["sent", "duplicate"]
    almanac.transaction(lambda tx: tx.send_signal("t", "second", id="a"))
    assert almanac.send_signal("t", "second", id="a") == "duplicate"
    almanac.start_worker("t", "g", onboard, results=True)
    assert almanac_node.advance_job("t", "g", id="a").result == "done"
    assert almanac.get("a").text() == "active"
    with pytest.raises(AlmanacError, match="has ended") as late:
        almanac.send_signal("t", "more", id="a")
    assert late.value.reason == "invalid_argument"
    assert created == ["a"]


def test_worker_without_results_stores_none_after_a_step(almanac, topic):
    almanac.publish(topic, id="j")
    almanac.start_worker(topic, "g", lambda job: job.step("a", int))
    with pytest.raises(JobError, match="no stored outcome"):
        almanac.result(topic, "g", id="j", timeout=TIMEOUT)


def test_step_keeps_its_key_and_its_decoded_value(run):
    keys, values = [], []

    def handle(job):
        values.append(job.step("pair", lambda: (job.attempt, None)))
        job.step("fails once", lambda: keys.append(job.step_key) or 1 / (job.attempt - 1))
        return job.step("other", lambda: job.step_key)

    assert run(handle, attempts=2) != keys[0] == keys[1]
    assert values == [[1, None]] * 2


MISUSES = {
    "used twice": lambda job: [job.step("once", int) for _ in "12"],
    "as JSON": lambda job: job.step("set", set),
    "the limit is 262144": lambda job: job.step("large", lambda: "x" * 300_000),
    "the limit is 4096": lambda job: job.progress("x" * 5000),
    "must not use steps": lambda job: job.step("outer", job.step, "inner", int),
    "1 to 256": lambda job: job.step("", int),
    "too_large": lambda job: [job.step(f"fill {n}", lambda: "x" * 250_000) for n in range(20)],
}


@pytest.mark.parametrize("message", MISUSES, ids=range(len(MISUSES)))
def test_misuse_gets_a_clear_error(run, message):
    with pytest.raises(JobError, match=message):
        run(MISUSES[message], attempts=2)


INVALID_CALLS = {
    "used twice": lambda job: job.step("first", int),
    "must not use steps": lambda job: job.step("outer", job.step, "inner", int),
    "surrogates": lambda job: job.step("\ud800", int),
    "must be callable": lambda job: job.step("a", 1),
    "missing 1 required": lambda job: job.step("a", lambda _: 1),
    "takes 0 positional": lambda job: job.transaction("a", lambda: 1),
    "generator": lambda job: job.step("a", lambda: (yield)),
    "step_key exists only": lambda job: job.step("a", str, job.step_key),
    "as JSON": lambda job: job.progress(object()),
}


@pytest.mark.parametrize("blocking", [True, False])
@pytest.mark.parametrize("message", INVALID_CALLS, ids=range(len(INVALID_CALLS)))
def test_misuse_that_escapes_makes_the_job_dead_at_once(run, message, blocking):
    attempts = []

    def handle(job):
        attempts.append(job.attempt)
        job.step("first", int)
        INVALID_CALLS[message](job)

    async def handle_async(job, _):
        attempts.append(job.attempt)
        await job.step("first", int)
        try:
            await INVALID_CALLS[message](job)
        except Exception as error:
            raise LookupError(str(error)) from error

    with pytest.raises(JobError, match=message):
        run(handle if blocking else handle_async, attempts=2)
    assert attempts == [1]


def test_caught_misuse_and_a_type_error_in_a_step_are_retried(run):
    def handle(job):
        if job.attempt == 2:
            job.step("b", len, None)
        job.step("a", int)
        with pytest.raises(ValueError, match="used twice"):
            job.step("a", int)
        return fail() if job.attempt == 1 else job.attempt

    assert run(handle, attempts=3) == 3


def test_workflow_can_compensate_for_a_failed_step_that_would_be_misuse_in_a_task(almanac, name):
    queue = almanac.queue(name, attempts=2, backoff=0.001)

    @queue.workflow(name="w")
    def workflow(flow):
        job = almanac.current_job()
        with ThreadPoolExecutor() as pool, pytest.raises(StepError, match="step_key"):
            flow.step("a", lambda: pool.submit(lambda: job.step_key).result())
        return "undone"

    almanac.start_serving([queue])
    assert workflow.enqueue().result(TIMEOUT) == "undone"


def test_transactional_handler_has_no_results(run, almanac, topic):
    with pytest.raises(JobError, match="transactional handler"):
        run(lambda job: almanac.transactional(print)(job))
    with pytest.raises(TypeError, match="transactional"):
        almanac.start_worker(topic, "g", almanac.transactional(print), results=True)


def test_step_in_a_thread_of_a_step_does_not_hang(run):
    with ThreadPoolExecutor() as pool:
        assert run(lambda job: job.step("outer", lambda: pool.submit(job.step, "inner", int).result())) == 0


def test_failure_is_reported_after_the_steps_in_flight_are_stored(run):
    async def handle(job, _):
        slow = job.step("slow", asyncio.sleep, 0.3 if job.attempt == 1 else 0, job.attempt)
        return await asyncio.gather(slow, job.step("fails once", lambda: 1 // (job.attempt - 1)))

    assert run(handle, attempts=2) == [1, 1]


def test_outages_and_lost_responses_do_not_fail_a_job(run, proxy, almanac, topic):
    failed = api.RecordsWriteResponse(results=[{"error": {"detail": {"reason": "unavailable"}}}]).SerializeToString()
    proxy.script("Load", lambda *_: (200, b""))
    proxy.script("Write", lambda *_: (200, failed), lose_response)
    proxy.script("Commit", lose_response, lambda *_: (507, json.dumps({"reason": "disk_full", "error": ""}).encode()))
    proxy.script("Await", lose_response)

    async def create(tx):
        assert not await tx.get(topic)
        tx.put(topic, "created")
        return 2

    async def handle(job, _):
        return await job.step("a", lambda: 1), await job.transaction("b", create), job.attempt

    assert run(handle) == [1, 2, 1]


def test_transaction_yields_to_the_step_of_another_attempt(run, almanac, topic):
    def handle(job):
        def write(tx):
            rival = api.RecordWrite(delivery_id=job._delivery.id, action=api.RECORD_ACTION_STEP, name="a", value=b"7")
            almanac.call(api.Records.Write, api.RecordsWriteRequest(topic=topic, group="g", writes=[rival]))
            tx.put(topic, "twice")

        return job.transaction("a", write)

    assert run(handle) == 7
    assert almanac.get(topic) is None


def test_cancelled_job_is_lost_at_its_step(run, almanac, topic, until):
    jobs = []
    with pytest.raises(JobError) as raised:
        run(lambda job: (jobs.append(job), job.step("a", almanac.cancel, topic, id="j")))
    assert raised.value.status == "cancelled"
    until(lambda: jobs[0].lost)


def test_progress_is_throttled_and_the_last_is_kept(run, proxy, almanac, topic, until):
    def handle(job):
        job.progress("started")
        until(lambda: almanac.get_job(topic, "g", id="j").progress == "started")
        for done in range(200):
            job.progress(done)

    run(handle)
    assert almanac.get_job(topic, "g", id="j").progress == 199
    assert len(writes(proxy, api.RECORD_ACTION_PROGRESS)) < 100


def test_plain_handler_stores_nothing(proxy, proxied, topic):
    proxied.publish(topic, id="finished")
    proxied.start_worker(topic, "g", lambda _: object())
    for status in "finished", "unknown":
        with pytest.raises(JobError) as raised:
            proxied.result(topic, "g", id=status, timeout=TIMEOUT)
        assert raised.value.status == status
    assert not proxy.bodies("Load") + proxy.bodies("Write")


def test_concurrent_jobs_and_callers_share_requests(proxy, topic):
    async def main():
        async with AsyncAlmanac(proxy.endpoint) as client:
            await client.publish_many(topic, [NewEvent(n, id=n) for n in range(1200)])
            client.start_worker(topic, "g", lambda job: job.step("a", job.json), concurrency=300, results=True)
            return await asyncio.gather(*(client.result(topic, "g", id=n, timeout=TIMEOUT) for n in range(1200)))

    assert asyncio.run(main()) == list(range(1200))
    assert len(proxy.requests) < 600


def test_new_waiter_passes_open_polls_and_closing_ends_them(proxy, almanac, topic, until):
    almanac.create_group(topic, "g")
    almanac.publish(topic, id="held", delay=3600)
    release = threading.Event()
    proxy.script("Await", *[lambda *_: release.wait(TIMEOUT) and None] * 8)

    async def main():
        waiters = []
        async with AsyncAlmanac(proxy.endpoint) as client:
            for _ in range(8):
                waiters.append(asyncio.create_task(client.result(topic, "g", id="held")))
                await asyncio.to_thread(until, lambda: len(proxy.bodies("Await")) >= len(waiters))
            assert len(client._state.pollers[topic, "g"]._polls) == 8
            errors = await asyncio.gather(
                client.result(topic, "g", id="missing"),
                client.result(topic, "g", EventRef(99, 1, 1)),
                client.result(topic, "g", id="held", timeout=0.01),
                return_exceptions=True,
            )
            assert [error.reason for error in errors] == ["no_result", "invalid_argument", "deadline_exceeded"]
        for waiter in waiters:
            with pytest.raises(AlmanacError, match=r"^closed"):
                await waiter

    asyncio.run(main())
    release.set()


def fail():
    raise OSError("smtp")


def test_failure_refuses_later_calls_so_that_one_branch_runs(run, logged, until):
    log = []

    def handle(job):
        try:
            job.step("charge", lambda: job.attempt > 1 or fail())
        except OSError:
            with suppress(OSError):
                job.step("cancel", log.append, "cancel")
        else:
            job.step("ship", log.append, "ship")

    run(handle, attempts=2)
    assert log == ["ship"]
    until(lambda: "catch it inside the step" in logged())


def test_caught_failure_of_the_last_call_is_only_logged(run, logged, until):
    def handle(job):
        with suppress(OSError):
            job.step("optional", fail)
        return "caught"

    assert run(handle) == "caught"
    until(lambda: "OSError: smtp" in logged())


def test_cancelled_step_fails_a_later_step_and_the_attempt(run):
    async def handle(job, _):
        step = asyncio.wait_for(job.step("slow", asyncio.Event().wait), 0.1)
        await asyncio.gather(step, return_exceptions=True)
        await asyncio.gather(job.step("later", int), return_exceptions=True)

    with pytest.raises(JobError, match="'slow' was cancelled"):
        run(handle)


def test_transient_error_of_a_transactions_function_fails_the_step(run):
    def function(_):
        raise AlmanacError("rate_limited", "another call")

    with pytest.raises(JobError, match="another call"):
        run(lambda job: job.transaction("t", function))


def test_transaction_that_signals_a_missing_event_fails_its_job(run, topic):
    with pytest.raises(JobError, match="item_refused"):
        run(lambda job: job.transaction("t", lambda tx: tx.send_signal(topic, "s", id="missing")))


def test_error_for_a_missing_outcome_names_both_causes(almanac, topic):
    almanac.publish(topic, id="j")
    almanac.start_worker(topic, "g", lambda _: None)
    with pytest.raises(JobError, match=r"results=True.*retention"):
        almanac.result(topic, "g", id="j", timeout=TIMEOUT)


def test_handler_that_returns_before_its_step_fails_and_the_step_is_stored(run, proxy):
    runs, tasks = [], []

    async def handle(job, _):
        tasks.append(asyncio.create_task(job.step("a", runs.append, job.attempt)))
        await asyncio.sleep(0)
        return job.attempt

    assert run(handle, attempts=2) == 2
    [nack] = api.UpdateDeliveriesRequest.FromString(proxy.bodies("UpdateDeliveries")[0]).updates
    assert nack.action == api.DELIVERY_ACTION_NACK
    assert "await every step" in nack.error
    assert runs == [1]


def test_every_call_after_the_handlers_end_is_logged(almanac, topic, logged, until):
    jobs = []
    almanac.publish(topic, id="j")
    almanac.start_worker(topic, "g", jobs.append, results=True)
    almanac.result(topic, "g", id="j", timeout=TIMEOUT)
    with pytest.raises(JobLost):
        jobs[0].step("a", fail)
    with pytest.raises(JobLost):
        jobs[0].transaction("b", fail)
    until(lambda: logged().count("await every step") == 2)


def test_new_step_resets_the_count_of_failures(run):
    def handle(job):
        return job.step("a", lambda: job.failures or fail()), job.step("b", lambda: job.failures)

    assert run(handle, attempts=2) == [1, 0]


def test_error_of_a_blocking_step_keeps_its_identity(run):
    def handle(job):
        outcome = Future()
        outcome.set_exception(FutureTimeoutError())
        try:
            job.step("a", outcome.result)
        except Exception as error:
            return error is outcome.exception()

    assert run(handle) is True


def fill_record(job):
    for n in range(16):
        job.step(f"fill {n}", lambda: "x" * 262_000)


def replace_error(job):
    with suppress(AlmanacError):
        MISUSES["too_large"](job)
    fail()


EXCESSES = {
    "record": MISUSES["too_large"],
    "record, with another error": replace_error,
    "record, in a transaction": lambda job: (fill_record(job), job.transaction("t", lambda _: "x" * 100_000)),
    "progress": MISUSES["the limit is 4096"],
    "name": lambda job: job.step("n" * 257, int),
}


@pytest.mark.parametrize("limit", EXCESSES)
def test_exceeded_limit_makes_a_dead_letter_at_once(run, limit):
    with pytest.raises(JobError, match="dead"):
        run(lambda job: job.attempt > 1 or EXCESSES[limit](job), attempts=2)


def test_limit_of_a_call_inside_a_step_is_an_ordinary_failure(run, almanac):
    assert run(lambda job: job.attempt > 1 or job.step("a", almanac.put, "k" * 100_000, ""), attempts=2) is True


def test_error_after_a_caught_failure_names_no_step(run):
    def handle(job):
        with suppress(OSError):
            job.step("optional", fail)
        fail()

    with pytest.raises(JobError, match="smtp\n"):
        run(handle)


def test_time_limit_names_the_running_step(node, topic):
    async def main():
        async with AsyncAlmanac(node.endpoint) as client:
            await client.create_group(topic, "g", max_attempts=1)
            await client.publish(topic, id="j")
            client.start_worker(topic, "g", lambda job: job.step("slow", asyncio.Event().wait), timeout=0.05)
            await client.result(topic, "g", id="j", timeout=TIMEOUT)

    with pytest.raises(JobError, match=r'0.05 s \(in step "slow"\)'):
        asyncio.run(main())


def test_give_up_and_snooze_work_from_a_second_copy_of_the_package(run):
    copy = runpy.run_path(inspect.getfile(GiveUp))

    def handle(job):
        raise copy["Snooze"](0) if job.attempt == 1 else copy["GiveUp"](f"{job.failures} failures")

    with pytest.raises(JobError, match="dead: 0 failures"):
        run(handle, attempts=5)


def test_failure_has_its_cause_and_the_public_name_of_its_class(run):
    def handle(_):
        try:
            fail()
        except OSError as error:
            raise AlmanacError("internal", "x" * 2000) from error

    with pytest.raises(
        JobError, match=r"(?s)dead: almanac.AlmanacError: .*in handle.*\nCaused by OSError: smtp\n  File"
    ):
        run(handle)


def test_failure_deep_in_a_library_keeps_the_frame_of_the_application(run):
    def copy_lock():
        deepcopy([[[[[[[[threading.Lock()]]]]]]]])

    with pytest.raises(JobError, match=r"(?s)in copy_lock.*in deepcopy"):
        run(lambda _: copy_lock())

import asyncio
from contextlib import suppress

import pytest
from workflows import TIMEOUT, error_of, fail

from almanac import AsyncAlmanac, GiveUp, JobError, Snooze, api


@pytest.fixture
def queue(almanac, name):
    return almanac.queue(name, attempts=3, backoff=0.001, max_backoff=0.001)


@pytest.fixture
def caught(almanac):
    """The value of `last_attempt` for each error that the outermost middleware catches."""
    values = []

    @almanac.middleware
    def record(job, call_next):
        try:
            return call_next()
        except Exception:
            values.append(job.last_attempt)
            raise

    return values


def test_only_the_attempt_that_makes_the_job_dead_is_the_last(almanac, queue, caught):
    seen = []
    task = queue.task(name="t")(lambda: seen.append(almanac.current_job().last_attempt) or fail())
    with almanac.start_serving([queue]):
        error_of(task.enqueue())
    assert seen == caught == [False, False, True]


@pytest.mark.parametrize("asks", [False, True])
def test_stored_step_gives_the_job_its_attempts_again_unless_it_was_told_otherwise(almanac, queue, asks):
    seen = []

    @queue.task(attempts=2)
    def task():
        job = almanac.current_job()
        seen.append(asks and job.last_attempt)
        if job.attempt > 1:
            job.step("a", int)
            seen.append(job.last_attempt)
        fail()

    with almanac.start_serving([queue]):
        error_of(task.enqueue())
    assert seen == ([False, True, True] if asks else [False, False, False, False, True])


def test_middleware_sees_a_late_return_and_a_result_that_cannot_be_stored(almanac, queue, caught, until):
    @queue.task(timeout=0.05, attempts=1)
    def late():
        until(lambda: almanac.current_job().lost)

    unstorable = queue.task(name="unstorable")(lambda: {"a", "b"})
    with almanac.start_serving([queue]):
        assert "time limit" in error_of(late.enqueue())
        assert "result is unusable" in error_of(unstorable.enqueue())
    assert caught == [True, True]


@pytest.mark.parametrize("origin", ["GiveUp", "misuse", "workflow", "middleware"])
def test_error_that_is_never_retried_is_final_for_middleware(almanac, queue, caught, origin):
    tasks = {
        "GiveUp": queue.task(name="GiveUp")(lambda: fail(GiveUp("no"))),
        "misuse": queue.task(name="misuse")(lambda: almanac.current_job().step("a", 17)),
        "workflow": queue.workflow(name="workflow")(lambda flow: fail()),
        "middleware": queue.task(name="middleware")(lambda: None),
    }
    almanac.middleware(lambda _, call_next: call_next() or fail(GiveUp("no")))
    with almanac.start_serving([queue]):
        error_of(tasks[origin].enqueue())
    assert caught == [True]


def test_snooze_in_the_last_attempt_is_not_final(almanac, queue, caught):
    task = queue.task(name="t", attempts=1)(lambda: fail(None if caught else Snooze(0)))
    with almanac.start_serving([queue]):
        error_of(task.enqueue())
    assert caught == [False, True]


def test_failure_of_a_workflows_step_is_final_only_if_it_ends_the_workflow(almanac, queue, caught):
    workflow = queue.workflow(name="w")(lambda flow: flow.step("a", fail, attempts=2))
    with almanac.start_serving([queue]):
        error_of(workflow.enqueue())
    assert caught == [False, True]


def test_middleware_that_replaces_give_up_still_gets_retries(almanac, queue, caught):
    @almanac.middleware
    def insist(_, call_next):
        try:
            return call_next()
        except GiveUp:
            raise LookupError from None

    task = queue.task(name="t")(lambda: fail(GiveUp("no")))
    with almanac.start_serving([queue]):
        error_of(task.enqueue())
    assert caught == [False, False, True]


def test_asyncio_middleware_knows_whether_a_time_limit_is_final(node, name):
    client = AsyncAlmanac(node.endpoint)
    queue = client.queue(name, backoff=0.001)
    seen = []

    @client.middleware
    async def record(job, call_next):
        try:
            return await call_next()
        except BaseException:
            seen.append(job.last_attempt)
            raise

    @queue.task(attempts=2, timeout=0.05)
    async def hang():
        await asyncio.Event().wait()

    @queue.task()
    async def hopeless():
        raise GiveUp("no")

    @queue.task()
    async def unstorable():
        return {17: 1}

    @queue.task(attempts=1, timeout=0.05)
    async def late():
        with suppress(asyncio.CancelledError):
            await asyncio.Event().wait()

    async def main():
        async with client, client.start_serving([queue]):
            for task in hang, hopeless, unstorable, late:
                with pytest.raises(JobError):
                    await (await task.enqueue()).result(TIMEOUT)

    asyncio.run(main())
    assert seen == [False, True, True, True, True]


def test_worker_without_tasks_does_not_know_the_groups_limit(almanac, topic, until):
    seen = []
    almanac.create_group(topic, "g", max_attempts=1)
    almanac.publish(topic)
    dead = api.JobsListRequest(topic=topic, group="g", state=api.JOB_STATE_DEAD)
    with almanac.start_worker(topic, "g", lambda job: seen.append(job.last_attempt) or fail()):
        until(lambda: almanac.call(api.Jobs.List, dead, read_only=True).jobs)
    assert seen == [False]

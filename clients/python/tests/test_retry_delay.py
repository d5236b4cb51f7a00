"""`Retry`, a failure that chooses its own delay."""

import asyncio
from datetime import timedelta

import pytest
from workflows import TIMEOUT, error_of, fail, retry

from almanac import AsyncAlmanac, Retry, StepError

DAY = timedelta(days=1)


def throttled(delay):
    raise Retry(delay) from LookupError("too many requests")


def assert_waits(node, info, delay):
    assert (info.status, info.failures) == ("backoff", 1)
    assert info.error.startswith("LookupError: too many requests")
    assert delay - timedelta(seconds=TIMEOUT) < info.next_run - node.now() <= delay


def test_retry_waits_for_its_delay_and_stores_its_cause(node, almanac, name, until):
    queue = almanac.queue(name, backoff=0.001)
    steps = {"plain": fail, "short": lambda: throttled(1), "long": lambda: throttled(DAY)}
    places = {
        "task": (queue.task, lambda: throttled(DAY)),
        "step": (queue.task, lambda: almanac.current_job().step("call", throttled, DAY)),
        "workflow step": (queue.workflow, lambda flow: flow.step("call", throttled, DAY)),
        "transaction": (queue.workflow, lambda flow: flow.transaction("call", lambda _: throttled(DAY))),
        "parallel steps": (queue.workflow, lambda flow: flow.all(steps)),
    }
    handles = [declare(function, name=place).enqueue() for place, (declare, function) in places.items()]
    with almanac.start_serving([queue]):
        until(lambda: all(handle.info().failures for handle in handles))
    for handle in handles:
        assert_waits(node, handle.info(), DAY)


def test_retry_does_not_shorten_the_backoff_of_a_parallel_step(node, almanac, name, until):
    queue = almanac.queue(name, backoff=3600)
    handle = queue.workflow(name="w")(lambda flow: flow.all({"a": lambda: throttled(0), "b": fail})).enqueue()
    with almanac.start_serving([queue]):
        until(lambda: handle.info().failures)
    assert handle.info().failures == 1
    assert handle.info().next_run - node.now() > timedelta(minutes=30)


def test_retry_works_in_a_plain_asyncio_worker(node, almanac, topic, until):
    async def handle(job):
        try:
            raise LookupError("too many requests")
        except LookupError:
            raise Retry(DAY)  # noqa: B904

    def info():
        return almanac.get_job(topic, "g", id="a")

    async def main():
        async with AsyncAlmanac(node.endpoint) as client, client.start_worker(topic, "g", handle):
            await asyncio.to_thread(until, lambda: info().failures)

    almanac.create_group(topic, "g")
    almanac.publish(topic, id="a")
    asyncio.run(main())
    assert_waits(node, info(), DAY)


def test_retry_without_a_delay_skips_the_backoff_and_uses_up_attempts(almanac, name):
    queue = almanac.queue(name, attempts=3, backoff=3600)
    seen = []

    @almanac.middleware
    def watch(job, call_next):
        try:
            return call_next()
        except Retry:
            seen.append(job.last_attempt)
            raise

    handle = queue.task(name="t")(lambda: fail(Retry(0))).enqueue()
    with almanac.start_serving([queue]):
        error = error_of(handle)
    assert error.startswith("almanac.Retry: the attempt has failed")
    assert seen == [False, False, True]


def test_last_retry_of_a_step_gives_its_cause_to_the_workflow(almanac, name, until):
    queue = almanac.queue(name)

    @queue.workflow
    def order(flow):
        try:
            flow.step("call", throttled, DAY, attempts=2)
        except StepError as error:
            return [error.type, error.message]

    with almanac.start_serving([queue]):
        handle = order.enqueue()
        until(lambda: handle.info().status == "backoff")
        retry(almanac, handle)
        assert handle.result(TIMEOUT) == ["LookupError", "too many requests"]


def test_retry_in_the_function_of_a_workflow_makes_it_dead(almanac, name):
    queue = almanac.queue(name)
    handle = queue.workflow(name="w")(lambda flow: throttled(DAY)).enqueue()
    with almanac.start_serving([queue]):
        assert error_of(handle).startswith("LookupError: too many requests")


def test_delay_of_a_retry_is_bounded():
    assert (Retry(-1).delay_ms, Retry(365 * DAY).delay_ms) == (0, 365 * 86_400_000)
    with pytest.raises(ValueError, match="must not exceed 365 days"):
        Retry(366 * DAY)

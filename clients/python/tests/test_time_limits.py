"""The time limits of steps and workflows, in both flows."""

import asyncio
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial

import pytest
import uvloop
from workflows import TIMEOUT, error_of

from almanac import AlmanacError, AsyncAlmanac, JobError, StepError
from almanac._blocking import bridge
from almanac._worker import executor
from almanac._workflows import time_limits

OPTIONS = {"backoff": 0.001, "max_backoff": 0.001, "partitions": 1}


@pytest.fixture(autouse=True)
def short_grace(monkeypatch):
    monkeypatch.setattr(time_limits, "_GRACE", 0.1)


@pytest.fixture
def released():
    """Hung steps wait for this event."""
    event = threading.Event()
    yield event
    event.set()


@pytest.fixture
def start(almanac, name, released):
    def start(function, **options):
        queue = almanac.queue(name, **OPTIONS)
        handle = queue.workflow(name="order", **options)(function).enqueue()
        almanac.start_serving([queue])
        return handle

    yield start
    released.set()


@pytest.fixture
def start_async(node, name, released):
    client = AsyncAlmanac(node.endpoint)

    async def start(function, **options):
        queue = client.queue(name, **OPTIONS)
        handle = await queue.workflow(name="order", **options)(function).enqueue()
        client.start_serving([queue])
        return node.client.handle(str(handle))

    yield lambda function, **options: bridge.run(start(function, **options))
    released.set()
    bridge.run(client.close())


each_limit = pytest.mark.parametrize(("own", "workflows"), [(0.2, None), (None, 1)], ids=["step", "workflow"])
each_kind = pytest.mark.parametrize("kind", ["step", "transaction"])


@each_limit
@pytest.mark.parametrize(("kind", "attempts"), [("step", 1), ("step", 2), ("transaction", 1), ("all", 1)])
def test_hung_blocking_step_uses_its_attempts_and_is_compensated(start, released, own, workflows, kind, attempts):
    effects = []

    def ship(*_):
        effects.append("ship")
        released.wait()

    @partial(start, timeout=workflows)
    def order(flow):
        limited = flow.using(timeout=own)
        try:
            if kind == "all":
                limited.all({"ship": ship}, attempts=attempts)
            else:
                getattr(limited, kind)("ship", ship, attempts=attempts)
        except StepError as error:
            flow.step("refund", effects.append, "refund", cancellable=False)
            return error.type

    assert order.result(TIMEOUT) == "TimeoutError"
    assert effects == ["ship"] * attempts + ["refund"]


@each_limit
@each_kind
@pytest.mark.parametrize("ignores", [False, True])
def test_hung_asyncio_step_is_cancelled_and_compensated(start_async, released, own, workflows, kind, ignores):
    effects = []

    async def ship(*_):
        try:
            await asyncio.Event().wait()
        finally:
            effects.append("cancelled")
            while ignores and not released.is_set():
                with suppress(asyncio.CancelledError):
                    await asyncio.sleep(0.05)

    @partial(start_async, timeout=workflows)
    async def order(flow):
        try:
            await getattr(flow.using(timeout=own), kind)("ship", ship, attempts=1)
        except StepError as error:
            await flow.step("refund", effects.append, "refund", cancellable=False)
            return error.type

    assert order.result(TIMEOUT) == "TimeoutError"
    assert effects == ["cancelled", "refund"]


def test_limit_signals_only_its_blocking_step_which_stays_on_its_thread(almanac, start, until, monkeypatch):
    monkeypatch.setattr(time_limits, "_GRACE", TIMEOUT)

    @start
    def order(flow):
        job = almanac.current_job()
        thread = threading.get_ident()

        def returns_late():
            return until(lambda: job.lost) and threading.get_ident() == thread

        late = flow.using(timeout=0.05).step("late", returns_late)
        try:
            flow.using(timeout=0.05).step("ship", until, job.raise_if_lost, attempts=1)
        except StepError as error:
            return late, error.message, flow.step("next", lambda: job.lost), job.attempt

    assert order.result(TIMEOUT) == [True, "the step exceeded its time limit of 0.05 s", False, 1]


def test_limit_leaves_the_other_asyncio_steps_alone(start_async):
    failed = asyncio.Event()

    async def ship():
        try:
            await asyncio.Event().wait()
        finally:
            failed.set()

    @start_async
    async def order(flow):
        limited = flow.using(timeout=0.05).step("ship", ship, attempts=1)
        error, other = await asyncio.gather(limited, flow.step("other", failed.wait), return_exceptions=True)
        return error.type, other

    assert order.result(TIMEOUT) == ["TimeoutError", True]


def test_abandoned_step_of_all_delays_no_other_step(start, released):
    effects = []
    steps = {"hung": released.wait, "next": partial(effects.append, "next")}
    order = start(lambda flow: flow.using(timeout=1).all(steps, attempts=1, concurrency=1))
    assert 'the step "hung" has failed: TimeoutError' in error_of(order)
    assert effects == ["next"]


@pytest.mark.parametrize("kind", ["step", "all"])
def test_worker_tolerates_ten_abandoned_steps(almanac, name, released, kind):
    queue = almanac.queue(name, **OPTIONS)

    @queue.workflow()
    def order(flow):
        limited = flow.using(timeout=0.01)
        if kind == "all":
            limited.all({"ship": released.wait}, attempts=1)
        else:
            limited.step("ship", released.wait, attempts=1)

    healthy = queue.task(name="healthy")(lambda: "ran")
    worker = almanac.start_serving([queue], concurrency=1)
    for _ in range(10):
        error_of(order.enqueue())
    assert healthy.enqueue().result(TIMEOUT) == "ran"
    order.enqueue()
    with pytest.raises(AlmanacError, match="worker_stuck"):
        worker.wait()


def test_step_may_end_five_seconds_after_the_workflows_limit(start, monkeypatch):
    monkeypatch.undo()
    effects = []

    def render():
        effects.append("render")
        time.sleep(4.5)

    start(lambda flow: flow.step("render", render), timeout=1).result(TIMEOUT)
    assert effects == ["render"]


def test_workflows_limit_neither_sums_steps_nor_counts_limited_ones(start):
    @partial(start, timeout=2, attempts=1)
    def order(flow):
        flow.using(timeout=TIMEOUT).step("long", time.sleep, 2.2)
        for index in range(22):
            flow.step(f"short {index}", time.sleep, 0.1)
        return "shipped"

    assert order.result(TIMEOUT) == "shipped"


def run_with_executor(main, released, prefix="asyncio"):
    """Run a coroutine on a loop whose executor has one thread. Its prefix tells whose it is."""

    async def run():
        asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(1, prefix))
        try:
            return await asyncio.wait_for(main(), TIMEOUT)
        finally:
            released.set()

    return asyncio.run(run())


@pytest.mark.parametrize("limit", ["step", "workflow", "task"])
@pytest.mark.parametrize("call", ["to_thread", "run_in_executor"])
def test_hung_thread_does_not_block_a_queued_call(node, name, released, limit, call):
    hanging = asyncio.Event()

    async def hang():
        hanging.set()
        if call == "to_thread":
            await asyncio.to_thread(released.wait)
        else:
            await asyncio.get_running_loop().run_in_executor(None, released.wait)

    async def order(flow):
        await flow.using(timeout=1 if limit == "step" else None).step("ship", hang, attempts=1)

    async def healthy():
        return await asyncio.to_thread(lambda: threading.current_thread().name)

    async def main():
        async with AsyncAlmanac(node.endpoint) as client:
            queue = client.queue(name, **OPTIONS)
            hung = queue.task(timeout=1, attempts=1)(hang) if limit == "task" else queue.workflow(timeout=1)(order)
            other = queue.task()(healthy)
            client.start_serving([queue])
            await hung.enqueue()
            await hanging.wait()
            return await (await other.enqueue()).result(TIMEOUT)

    assert run_with_executor(main, released).startswith("almanac-executor")


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
def test_worker_survives_more_hung_calls_than_the_loop_has_threads(node, name, released, run):
    count = 33

    async def hang():
        await asyncio.to_thread(released.wait)

    async def healthy():
        return await asyncio.to_thread(int, "7")

    async def main():
        async with AsyncAlmanac(node.endpoint) as client:
            queue = client.queue(name, **OPTIONS)
            hung = queue.task(timeout=1, attempts=1)(hang)
            other = queue.task()(healthy)
            client.start_serving([queue], concurrency=count)
            try:
                for handle in await queue.enqueue_many([hung.prepare()] * count):
                    with pytest.raises(JobError, match="time limit"):
                        await handle.result(TIMEOUT)
                return await (await other.enqueue()).result(TIMEOUT)
            finally:
                released.set()

    assert run(main()) == 7


def test_worker_keeps_the_executor_of_the_application(node, name, released):
    async def thread_name():
        return await asyncio.to_thread(lambda: threading.current_thread().name)

    async def main():
        async with AsyncAlmanac(node.endpoint) as client:
            queue = client.queue(name, **OPTIONS)
            task = queue.task()(thread_name)
            client.start_serving([queue])
            return await (await task.enqueue()).result(TIMEOUT)

    assert run_with_executor(main, released, "own") == "own_0"


@pytest.mark.parametrize("prefix", ["asyncio", "own"])
def test_worker_ends_once_its_executor_stays_full(node, name, released, monkeypatch, prefix):
    monkeypatch.setattr(executor, "_MAX_THREADS", 2)
    monkeypatch.setattr(executor, "_STUCK_TIMEOUT", 0.1)

    async def hang():
        await asyncio.to_thread(released.wait)

    async def main():
        async with AsyncAlmanac(node.endpoint) as client:
            queue = client.queue(name, attempts=1000, **OPTIONS)
            await queue.task(timeout=0.1)(hang).enqueue()
            with pytest.raises(AlmanacError, match="worker_stuck"):
                await client.start_serving([queue]).wait()

    run_with_executor(main, released, prefix)


def test_invalid_limit_is_misuse(start):
    assert "must be positive" in error_of(start(lambda flow: flow.using(timeout=0).step("ship", int)))


@pytest.mark.parametrize("cause", ["has run for ten minutes", "has delayed a cancel", "has delayed the worker's stop"])
def test_slow_step_without_a_limit_is_reported_once(almanac, name, released, until, logged, monkeypatch, cause):
    monkeypatch.setattr(time_limits, "_WATCH_INTERVAL", 0.01)
    monkeypatch.setattr(time_limits, "_SLOW_STEP" if "minutes" in cause else "_SLOW_REQUEST", 0.05)
    started = threading.Event()
    queue = almanac.queue(name, **OPTIONS)

    @queue.workflow()
    def order(flow):
        flow.using(timeout=TIMEOUT).step("limited", time.sleep, 0.2)
        flow.step("ship", lambda: started.set() or released.wait(TIMEOUT))

    handle = order.enqueue()
    with almanac.start_serving([queue]) as worker:
        started.wait(TIMEOUT)
        if "cancel" in cause:
            handle.cancel()
        if "stop" in cause:
            threading.Thread(target=worker.stop).start()
        until(lambda: f'"step ship", which {cause}' in logged())
        time.sleep(0.1)
        released.set()
    assert logged().count("give it a time limit") == 1

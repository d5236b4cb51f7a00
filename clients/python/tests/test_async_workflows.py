"""Workflows for asyncio. Their private event loop depends on the version of Python."""

import asyncio
import gc
import sys
import time
from contextlib import suppress
from contextvars import ContextVar
from functools import partial
from unittest.mock import create_autospec

import pytest
from test_readme import MIDDLE
from workflows import TIMEOUT, error_of, fail, history_of, retry

from almanac import AsyncAlmanac, AsyncFlow, Cancelled, Snooze, StepError
from almanac._blocking import bridge

# Python reports the calls that some tests forget whenever it frees them.
pytestmark = pytest.mark.filterwarnings("ignore:coroutine 'Async(Flow|Job).* was never awaited")
needs_task_group = pytest.mark.skipif(sys.version_info < (3, 11), reason="TaskGroup is new in Python 3.11")


@pytest.fixture(scope="module")
def queue(node):
    """Its worker runs on the blocking client's event loop, so that the tests can block."""
    client = AsyncAlmanac(node.endpoint)
    queue = client.queue("async-workflows", backoff=0.001, max_backoff=0.001, partitions=1)

    @queue.task()
    async def double(number):
        return 2 * number

    async def serve():
        client.start_serving([queue])

    bridge.run(serve())
    yield queue
    bridge.run(client.close())


@pytest.fixture
def start(node, queue, name):
    """Declares a workflow, and replaces it with the blocking handle of one job."""

    def start(function, **options):
        workflow = queue.workflow(name=name, **options)(function)
        return node.client.handle(str(bridge.run(workflow.enqueue())))

    return start


def test_steps_run_on_the_application_loop_with_their_callers_context(node, queue, start, name):
    tenant = ContextVar("tenant")

    @start
    async def order(flow):
        async def read():
            await asyncio.sleep(0.001)
            await flow.progress("read")
            return tenant.get(), asyncio.get_running_loop() is bridge._loop()

        async def write(tx):
            tx.put(name, tenant.get())

        tenant.set("acme")
        children = flow.run_all("c", [queue.reference("double").prepare(2)])
        return await asyncio.gather(flow.step("a", read), flow.transaction("b", write), children)

    assert order.result(TIMEOUT) == [["acme", True], None, [4]]
    assert (order.info().progress, node.client.get(name).text()) == ("read", "acme")


def test_replays_keep_the_order_of_outcomes_and_of_sets_of_tasks(node, start, until):
    traces = []

    @start
    async def parallel(flow):
        trace = []
        slots = asyncio.Semaphore(20)

        async def branch(index):
            async with slots:
                trace.append(await flow.step(str(index), asyncio.sleep, -index % 3 / 1000, index))
            return index

        done, _ = await asyncio.wait([asyncio.create_task(branch(index)) for index in range(60)])
        traces.append(trace + [task.result() for task in done])
        await flow.receive("end")

    until(lambda: parallel.info().status == "snoozed")
    parallel.send_signal("end")
    parallel.result(TIMEOUT)
    assert traces == [traces[0]] * 2
    assert len(history_of(node.client, parallel)) < 60


def test_cancelled_loser_of_a_race_consumes_no_signal(start, until):
    @start
    async def approval(flow):
        tasks = [asyncio.create_task(flow.receive(name)) for name in ("yes", "no")]
        [winner], [loser] = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        loser.cancel()
        return winner.result().name, (await flow.receive("yes")).value

    approval.send_signal("no")
    approval.send_signal("yes", 1)
    assert approval.result(TIMEOUT) == ["no", 1]


def test_sleep_and_signal_arrive_while_a_step_runs(start, until):
    released = asyncio.Event()
    slept = []

    @start
    async def race(flow):
        slow = asyncio.create_task(flow.step("slow", released.wait))
        await flow.sleep("short", 0.01)
        await flow.step("note", slept.append, 1)
        await flow.receive("go")
        await flow.step("release", released.set)
        return await slow

    until(lambda: slept)
    race.send_signal("go")
    assert race.result(TIMEOUT)


@needs_task_group
def test_cancel_in_a_task_group_runs_the_open_cleanup_steps_and_makes_the_job_dead(start, until):
    cleaned = []

    @start
    async def trip(flow):
        async def book(item):
            try:
                await flow.receive(item)
            finally:
                await flow.step(f"release {item}", cleaned.append, item, cancellable=False)
                await flow.step(f"refund {item}", cleaned.append, "refund", cancellable=False)

        async with asyncio.TaskGroup() as group:
            group.create_task(flow.receive("without cleanup"))
            group.create_task(book("car"))
            group.create_task(book("hotel"))

    until(lambda: trip.info().status == "snoozed")
    assert not cleaned
    trip.cancel()
    assert 'skipped the rest of the branch at "step release car"' in error_of(trip)
    assert cleaned == ["car", "hotel"]


def test_cleanup_outlasts_the_function_whose_failure_is_then_permanent(node, start):
    stock = []
    refunds = []
    failed = []

    @start
    async def order(flow):
        async def clean_up():
            await flow.step("release", lambda: failed[0], cancellable=False)
            await flow.step("refund", refunds.append, 1, cancellable=False)

        try:
            await asyncio.gather(clean_up(), flow.step("ship", stock.pop, attempts=1))
        except StepError:
            failed.append(True)
            raise

    assert "a retry does not repeat" in error_of(order)
    stock.append("pen")
    retry(node.client, order)
    assert "IndexError" in error_of(order)
    assert (stock, refunds) == (["pen"], [1])


async def run_in_group(*branches):
    async with asyncio.TaskGroup() as group:
        for branch in branches:
            group.create_task(branch)


each_join = pytest.mark.parametrize("join", [asyncio.gather, pytest.param(run_in_group, marks=needs_task_group)])


def test_failed_cleanup_of_a_branch_makes_a_cancelled_job_dead_until_a_retry(node, start, until):
    funds = []

    @start
    async def trip(flow):
        async def book():
            try:
                await flow.receive("car")
            finally:
                await flow.step("refund", funds.pop, attempts=2, cancellable=False)

        await asyncio.gather(flow.receive("without cleanup"), book())

    until(lambda: trip.info().status == "snoozed")
    trip.cancel()
    assert 'the step "refund" has failed' in error_of(trip)
    funds.append(1)
    retry(node.client, trip)
    error_of(trip, "cancelled")
    assert not funds


@each_join
def test_retry_repeats_every_failed_step_of_a_parallel_cleanup(node, start, join):
    funds = []

    @start
    async def trip(flow):
        await join(*(flow.step(item, funds.pop, attempts=2, cancellable=False) for item in ("car", "hotel")))

    assert "a retry does not repeat" not in error_of(trip)
    funds.extend([1, 2])
    retry(node.client, trip)
    trip.result(TIMEOUT)
    assert not funds


@each_join
def test_unmarked_cleanup_of_a_branch_makes_the_job_dead(start, until, join):
    @start
    async def trip(flow):
        async def book():
            try:
                await flow.receive("car")
            finally:
                await flow.step("look up", int)

        await join(flow.receive("without cleanup"), book())

    until(lambda: trip.info().status == "snoozed")
    trip.cancel()
    assert 'continues with "step look up"' in error_of(trip)


async def settle(*branches):
    raise (await asyncio.gather(*branches, return_exceptions=True))[-1]


@pytest.mark.parametrize("join", [asyncio.gather, settle, pytest.param(run_in_group, marks=needs_task_group)])
def test_branch_that_waits_for_a_semaphore_gets_the_cancel_at_its_next_call(start, until, join):
    effects = []

    @start
    async def trip(flow):
        one_at_a_time = asyncio.Semaphore(1)

        async def book(item):
            async with one_at_a_time:
                await flow.step(item, effects.append, item)
                await flow.receive(item)

        try:
            await join(*map(book, ["car", "hotel", "flight"]))
        finally:
            await flow.step("undo", effects.append, "undone", cancellable=False)

    until(lambda: trip.info().status == "snoozed")
    trip.cancel()
    error_of(trip, "cancelled")
    assert effects == ["car", "undone"]


FORGOTTEN = {
    "step": (lambda flow: flow.step("mail", int), "write `await flow.step('mail', ...)`"),
    "sleep": (lambda flow: flow.sleep("pause", 60), "write `await flow.sleep('pause', ...)`"),
    "task": (lambda flow: asyncio.ensure_future(flow.step("mail", int)), 'without waiting for "step mail"'),
    "gather": (lambda flow: asyncio.gather(flow.step("mail", int)), 'without waiting for "step mail"'),
    "children": (lambda flow: asyncio.ensure_future(flow.run_all("all", [])), 'without waiting for "children all"'),
}


@pytest.mark.parametrize("case", FORGOTTEN)
def test_call_that_is_not_awaited_makes_the_job_dead(start, case):
    call, message = FORGOTTEN[case]

    @start
    async def order(flow):
        await flow.step("charge", int)
        call(flow)

    assert message in error_of(order)


async def outlast_failure(flow):
    """Return once the step "charge", which has begun before, has failed."""
    await flow.step("pack", asyncio.sleep, 0.05)
    await flow.step("ship", int)


@pytest.mark.parametrize("case", ["step", "nested task", "after a handled failure"])
def test_failure_that_nothing_has_looked_at_makes_the_job_dead(start, case):
    @start
    async def order(flow):
        if case == "after a handled failure":
            with suppress(StepError):
                await flow.step("coupon", fail, attempts=1)

        async def charge():
            call = flow.step("charge", fail, attempts=1)
            await (asyncio.gather(call) if case == "nested task" else call)

        asyncio.create_task(charge())  # noqa: RUF006
        await outlast_failure(flow)

    assert "without handling the failure of the step 'charge'" in error_of(order)


@pytest.mark.parametrize("case", ["awaited", "cancelled", "loser", "below a loser", "sibling", "gather"])
def test_failure_that_the_function_has_handled_or_dropped_is_not_forgotten(start, case):
    @start
    async def order(flow):
        def charge():
            return asyncio.create_task(flow.step("charge", fail, attempts=1))

        async def branch():
            task = charge()
            await flow.receive("never")
            await task

        task = asyncio.create_task(branch()) if case == "below a loser" else charge()
        if "loser" in case:
            await asyncio.wait([task, asyncio.create_task(asyncio.sleep(0))], return_when=asyncio.FIRST_COMPLETED)
        await outlast_failure(flow)
        with suppress(StepError):
            if case == "awaited":
                await task
            elif case == "cancelled":
                task.cancel()
            elif case == "sibling":
                await asyncio.create_task(flow.step("mail", fail, attempts=1))
                await task
            elif case == "gather":
                await asyncio.gather(task, flow.step("mail", fail, attempts=1), return_exceptions=True)
        return True

    assert order.result(TIMEOUT)


def test_calls_that_a_failure_or_the_function_has_dropped_are_not_forgotten(start):
    @start
    async def order(flow):
        background = asyncio.create_task(flow.step("background", int))
        with suppress(StepError):
            for call in [flow.step("ship", fail, attempts=1), flow.step("mail", int)]:
                await call
        flow.step("closed", int).close()
        asyncio.create_task(flow.step("cancelled", int)).cancel()
        return bool(background)

    assert order.result(TIMEOUT)


@pytest.mark.parametrize("in_task", [False, True])
def test_task_that_does_not_await_its_step_fails(node, queue, name, in_task):
    runs = []

    @queue.task(name=name, attempts=10_000)
    async def careless():
        runs.append(1)
        call = queue._spec.client.current_job().step("mail", int)
        if in_task:
            asyncio.create_task(call)  # noqa: RUF006

    assert "await job.step('mail', ...)" in error_of(node.client.handle(str(bridge.run(careless.enqueue()))))
    assert runs == [1]


def test_blocking_enqueue_outside_a_step_makes_the_job_dead(almanac, start, name):
    task = almanac.queue(name).reference("mail")

    @start
    async def order(flow):
        await flow.step("inside", asyncio.to_thread, lambda: task.using(id="inside", delay=3600).enqueue().id)
        task.using(id="outside", delay=3600).enqueue()

    assert "enqueues outside a step" in error_of(order)
    assert [event.id for event in almanac.list_events(name)] == ["inside"]


def test_cancel_that_skips_a_step_is_reported_although_the_function_returns(queue, start):
    async def ship():
        client = queue._spec.client
        await client.cancel(queue.name, id=client.current_job().id)
        fail()

    @start
    async def order(flow):
        try:
            await flow.step("ship", ship, attempts=1)
        except StepError:
            await asyncio.gather(flow.step("refund", int), return_exceptions=True)

    assert 'the cancel has skipped "step refund"' in error_of(order)


def test_mock_of_a_flow_can_be_awaited():
    asyncio.run(create_autospec(AsyncFlow, instance=True).sleep("pause", 1))


@pytest.mark.parametrize("rival", ["sleep", "children"])
def test_loop_of_transactions_starves_no_wait(start, rival):
    @start
    async def batch(flow):
        wait = asyncio.create_task(flow.sleep("a", 0.01) if rival == "sleep" else flow.run_all("a", []))
        for index in range(100):
            await flow.transaction(str(index), lambda _: asyncio.sleep(0.02))
            if wait.done():
                break
        return wait.done()

    assert batch.result(TIMEOUT)


def test_signal_during_a_backoff_beats_the_retried_step(node, start, until):
    payments = []

    def pay():
        payments.append(1)
        fail()

    @partial(start, backoff=3600, max_backoff=3600)
    async def race(flow):
        calls = flow.step("pay", pay), flow.receive("abort")
        await asyncio.wait(map(asyncio.create_task, calls), return_when=asyncio.FIRST_COMPLETED)

    until(lambda: race.info().status == "backoff")
    race.send_signal("abort")
    retry(node.client, race)
    race.result(TIMEOUT)
    assert payments == [1]


@pytest.mark.parametrize("form", ["confirm_with_gather", pytest.param("confirm_with_group", marks=needs_task_group)])
def test_forms_of_the_readme_finish_every_cleanup(start, until, logged, form):
    effects = []

    async def note(action, item):
        await asyncio.sleep(0.05 if item == "hotel" else 0)
        effects.append(f"{action} {item}")

    variables = {"asyncio": asyncio, "AsyncFlow": AsyncFlow, "Cancelled": Cancelled, "print": note}
    exec(next(example for example in MIDDLE if form in example), variables)

    @start
    async def trip(flow):
        await variables[form](flow, ["car", "hotel"])

    until(lambda: trip.info().status == "snoozed")
    trip.cancel()
    error_of(trip, "cancelled")
    assert sorted(effects) == ["refunding car", "refunding hotel", "releasing car", "releasing hotel"]
    assert logged() == ""


def test_cancel_that_only_wait_has_seen_makes_the_job_dead(start, until, logged):
    @start
    async def approval(flow):
        await asyncio.wait([asyncio.create_task(flow.receive("approved"))])
        await flow.step("pay", int)

    until(lambda: approval.info().status == "snoozed")
    approval.cancel()
    assert 'continues with "step pay"' in error_of(approval)
    assert "has not awaited" not in logged()


def test_cancel_that_only_a_background_task_gets_is_named(start, until):
    @start
    async def chat(flow):
        listener = asyncio.create_task(flow.receive("message"))
        await asyncio.Queue().get()
        await listener

    until(lambda: chat.info().status == "snoozed")
    chat.cancel()
    assert "only the tasks that wait for a call get Cancelled" in error_of(chat)


def test_only_an_unretrieved_error_of_a_task_is_logged(start, until, logged):
    async def look_up(key):
        raise KeyError(key)

    @start
    async def chat(flow):
        tasks = [asyncio.create_task(look_up(key)) for key in ("caught", "lost")]
        with suppress(KeyError):
            await tasks[0]
        await flow.receive("never")

    until(lambda: chat.info().status == "snoozed")
    assert "KeyError: 'lost'" in logged()
    assert "KeyError: 'caught'" not in logged()


def test_retry_continues_the_branches_around_a_failure(node, start):
    stock = []
    effects = []

    @start
    async def order(flow):
        async def branch(name):
            await flow.step(name, effects.append, name)
            await flow.step(name.upper(), effects.append, name.upper())

        await asyncio.gather(branch("a"), flow.step("ship", stock.pop, attempts=1), branch("c"))

    assert "IndexError" in error_of(order)
    stock.append("pen")
    retry(node.client, order)
    order.result(TIMEOUT)
    assert effects == ["a", "c", "A", "C"]


async def poll(flow, _):
    step = asyncio.create_task(flow.step("a", int))
    while not step.done():  # noqa: ASYNC110
        await asyncio.sleep(0)


async def wake_from_a_step(flow, _):
    event = asyncio.Event()
    await asyncio.gather(flow.step("a", event.set), event.wait())


MISUSES = {
    "sleep": (lambda flow, _: asyncio.sleep(1), "outside a step"),
    "wait_for": (lambda flow, _: asyncio.wait_for(asyncio.create_task(flow.receive("a")), 1), "outside a step"),
    "thread": (lambda flow, _: asyncio.to_thread(int), "outside a step"),
    "client": (lambda flow, queue: queue.reference("double").enqueue(1), "outside a step"),
    "event": (lambda flow, _: asyncio.Event().wait(), "not a call of its flow"),
    "foreign future": (lambda flow, _: bridge._loop().create_future(), "not a call of its flow"),
    "poll": (poll, "not a call of its flow"),
    "wake": (wake_from_a_step, "has woken"),
    "arguments": (lambda flow, _: flow.step("a", asyncio.sleep, 0, timeout=30), "do not fit"),
    "nested": (lambda flow, _: flow.step("a", flow.sleep, "b", 1), "must not make calls"),
    "receives": (lambda flow, _: asyncio.gather(flow.receive("a"), flow.receive(["a", "b"])), "two calls"),
}


@pytest.mark.parametrize("case", MISUSES)
def test_misuse_neither_hangs_nor_can_be_caught(queue, start, case):
    misuse, message = MISUSES[case]

    @start
    async def careless(flow):
        with suppress(BaseException):
            await misuse(flow, queue)

    error = error_of(careless)
    assert message in error
    assert case != "sleep" or "await misuse(flow, queue)" in error


@pytest.mark.parametrize("error", [SystemExit, asyncio.CancelledError])
def test_base_exceptions_fail_only_their_step_or_job(start, error):
    @start
    async def rude(flow):
        with pytest.raises(StepError, match=error.__name__):
            await flow.step("a", fail, error(), attempts=2)
        raise error

    assert error_of(rude).startswith(f"RuntimeError: the function has raised {error.__name__}")


def test_step_that_the_time_limit_interrupts_can_be_compensated(start):
    @partial(start, timeout=0.3)
    async def order(flow):
        try:
            await flow.step("ship", asyncio.Event().wait, attempts=2)
        except StepError as error:
            return error.type, error.message

    assert order.result(TIMEOUT) == ["TimeoutError", 'the job exceeded its time limit of 0.3 s (in step "ship")']


@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")
def test_loop_that_catches_everything_is_still_suspended(start, until):
    @start
    async def stubborn(flow):
        while True:
            with suppress(BaseException):
                return (await flow.receive("end")).name

    until(lambda: stubborn.info().status == "snoozed")
    stubborn.send_signal("end")
    assert stubborn.result(TIMEOUT) == "end"
    gc.collect()  # Closing the abandoned coroutine must not hang either.


def test_each_step_and_transaction_gets_the_context_of_its_own_call(start):
    tenant = ContextVar("tenant")

    async def read(_=None):
        return tenant.get()

    @start
    async def billing(flow):
        async def bill(call, name):
            tenant.set(name)
            return await call(name, read)

        limited = flow.using(timeout=TIMEOUT)
        calls = {"a": flow.step, "b": flow.transaction, "c": limited.step, "d": limited.transaction}
        return await asyncio.gather(*(bill(call, name) for name, call in calls.items()))

    assert billing.result(TIMEOUT) == ["a", "b", "c", "d"]


def test_cancel_during_a_step_prevents_the_next_one(queue, start):
    effects = []
    client = queue._spec.client

    @start
    async def order(flow):
        await flow.step("charge", client.handle(f"{queue.name}/{client.current_job().id}").cancel)
        await flow.step("ship", effects.append, "ship")

    error_of(order, "cancelled")
    assert not effects


def test_snooze_neither_delays_timers_nor_is_ended_by_them(start):
    polls = []

    def poll():
        polls.append(1)
        raise Snooze(3600)

    @start
    async def order(flow):
        polling = asyncio.create_task(flow.step("poll", poll))
        for index in range(3):
            await flow.sleep(f"reminder {index}", 0.3)
        polling.cancel()

    order.result(TIMEOUT)
    assert len(polls) == 1


def test_step_runs_again_at_the_end_of_its_stored_snooze(start):
    polls = []

    def poll():
        polls.append(time.monotonic())
        if len(polls) == 1:
            raise Snooze(1)

    @start
    async def order(flow):
        await asyncio.gather(flow.step("poll", poll), flow.sleep("reminder", 0.4))

    order.result(TIMEOUT)
    assert polls[1] - polls[0] > 0.9

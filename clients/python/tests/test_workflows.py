"""Blocking workflows, and what both clients share. internal/test/clients runs random programs."""

import importlib
import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from contextvars import ContextVar
from datetime import timedelta
from decimal import Decimal
from functools import partial, wraps

import pytest
from workflows import TIMEOUT, error_of, fail, history_of, retry

from almanac import Almanac, Cancelled, Flow, GiveUp, NewEvent, Snooze, StepError, api
from almanac._blocking import bridge


@pytest.fixture(scope="module")
def client(node):
    with Almanac(node.endpoint) as client:
        yield client


@pytest.fixture(scope="module")
def queue(client):
    queue = client.queue("workflows", backoff=0.001, max_backoff=0.001, partitions=1, ordered=True, pydantic=True)
    queue.task(name="idle")(lambda: None)
    client.start_serving([queue])
    return queue


@pytest.fixture
def start(queue, name):
    """Declares a workflow, and replaces it with the handle of one job."""
    return lambda function, **options: queue.workflow(name=name, **options)(function).enqueue()


@pytest.fixture
def asleep(until):
    return lambda handle: until(lambda: handle.info().status == "snoozed")


def test_failed_step_is_retried_in_one_entry_and_then_compensated(client, start):
    keys = []

    @start
    def order(flow):
        def ship():
            keys.append(flow.step_key)
            fail(Snooze(0) if len(keys) == 2 else None)

        try:
            flow.step("ship", ship, attempts=4)
        except StepError as error:
            return flow.step("refund", dict, why=(error.step, error.type, error.message), cancellable=False)

    assert order.result(TIMEOUT) == {"why": ["ship", "LookupError", "no stock"]}
    assert keys == [keys[0]] * 5
    _, retrying, failed, _ = history_of(client, order)
    assert retrying == {"version": 1, "retrying": {"step ship": 0}}
    assert (failed["outcomes"][0]["attempts"], failed.get("retrying")) == (4, None)


@pytest.mark.parametrize("force", [False, True])
def test_step_in_finally_runs_at_a_cancel_but_not_at_a_suspension(start, asleep, until, force):
    effects = []
    done = threading.Event()

    @start
    def subscription(flow):
        try:
            flow.sleep("long", timedelta(days=900))
        finally:
            flow.step("clean up", lambda: effects.append("cleaned") or done.wait(TIMEOUT), cancellable=False)

    asleep(subscription)
    assert not effects
    subscription.cancel(force=force)
    if not force:
        until(lambda: effects)
        assert subscription.info().cancelling
        done.set()
    error_of(subscription, "cancelled")
    assert effects == ([] if force else ["cleaned"])


DYING_WORKER = """
import signal, sys
from almanac import Almanac

client = Almanac(sys.argv[1])
queue = client.queue(sys.argv[2])

@queue.workflow()
def order(flow):
    flow.all(dict.fromkeys(["car", "hotel"], lambda: signal.raise_signal(signal.SIGKILL)))

client.serve([queue])
"""


def test_steps_of_a_dead_worker_run_again_before_a_cancel(almanac, node, name):
    queue = almanac.queue(name, partitions=1, ack_deadline=1)
    effects = set()

    @queue.workflow()
    def order(flow):
        flow.all({item: partial(effects.add, item) for item in ("car", "hotel")}, concurrency=1)
        try:
            flow.step("ship", effects.add, "ship")
        finally:
            flow.step("refund", effects.add, "refund", cancellable=False)

    handle = order.enqueue()
    assert (
        subprocess.call([sys.executable, "-c", DYING_WORKER, node.endpoint, name], timeout=TIMEOUT) == -signal.SIGKILL
    )
    handle.cancel()
    almanac.start_serving([queue])
    error_of(handle, "cancelled")
    assert effects == {"car", "hotel", "refund"}


def test_call_after_a_swallowed_cancel_makes_the_job_dead_until_it_is_marked(client, start, asleep):
    effects = []
    options = {}

    @start
    def billing(flow):
        with suppress(Exception):
            flow.receive("never")
        flow.step("clean up", effects.append, "cleaned", cancellable=False)
        with suppress(Exception):
            flow.step("charge", effects.append, "charged", **options)

    asleep(billing)
    billing.cancel()
    assert 'continues with "step charge"' in error_of(billing)
    assert "cancellable=False" in error_of(billing)
    assert effects == ["cleaned"]
    options["cancellable"] = False
    retry(client, billing)
    billing.result(TIMEOUT)
    assert effects == ["cleaned", "charged"]


@pytest.mark.parametrize("between", ["nothing", "marked", "wait"])
def test_cancel_that_skips_a_step_after_a_failure_makes_the_job_dead(client, start, between):
    refunds = []

    def cancel():
        client.cancel("workflows", id=client.current_job().id)

    @start
    def order(flow):
        try:
            flow.step("ship", lambda: (between == "wait" or cancel(), fail()), attempts=1)
        except StepError:
            if between == "wait":
                flow.sleep("pause", 0)
                flow.step("cancel", cancel)
            flow.step("refund", refunds.append, 1, cancellable=between != "marked")
        flow.receive("never")

    if between == "nothing":
        assert 'the cancel has skipped "step refund"' in error_of(order)
        retry(client, order)
        assert "forced cancel" in error_of(order)
        order.cancel(force=True)
    error_of(order, "cancelled")
    assert refunds == ([1] if between == "marked" else [])


def test_cancel_that_skips_children_after_a_failure_makes_the_job_dead(client, queue, start):
    def ship():
        client.cancel("workflows", id=client.current_job().id)
        fail()

    @start
    def order(flow):
        with suppress(StepError):
            flow.step("ship", ship, attempts=1)
        with suppress(Cancelled):
            flow.run_all("refund", [queue.reference("idle").prepare()])

    assert 'the cancel has skipped "children refund"' in error_of(order)


@pytest.mark.parametrize("child_fails", [False, True])
def test_cancel_that_skips_a_step_after_a_failed_child_makes_the_job_dead(client, queue, start, name, child_fails):
    child = queue.task(name=f"{name}-child", attempts=1)(fail if child_fails else lambda: None)

    @start
    def order(flow):
        flow.run_all("ship", [child.prepare()])
        flow.step("cancel", lambda: client.cancel("workflows", id=client.current_job().id))
        flow.step("refund", int)

    if child_fails:
        assert 'the cancel has skipped "step refund"' in error_of(order)
    else:
        error_of(order, "cancelled")


REPEATED = {
    "publish": lambda client, topic: client.publish(topic),
    "publish_many": lambda client, topic: client.publish_many(topic, [NewEvent()]),
    "publish in a transaction": lambda client, topic: client.transaction(lambda tx: tx.publish(topic)),
    "signal": lambda client, topic: client.send_signal(topic, "a", id="once"),
    "signal of a handle": lambda client, topic: client.handle(f"{topic}/once").send_signal("a"),
    "signal in a transaction": lambda client, topic: client.transaction(
        lambda tx: tx.send_signal(topic, "a", id="once")
    ),
}


@pytest.mark.parametrize("way", REPEATED)
def test_signal_or_publish_without_an_id_outside_a_step_makes_the_job_dead(client, start, topic, way):
    @start
    def careless(flow):
        client.publish(topic, id="once")
        with suppress(Exception):
            REPEATED[way](client, topic)

    effect = "publishes without an ID" if way.startswith("publish") else "sends a signal"
    assert f"{effect} outside a step" in error_of(careless)
    assert [event.id for event in client.list_events(topic, state="all")] == ["once"]


@pytest.mark.parametrize("way", ["enqueue", "enqueue_many", "signal_or_start"])
def test_enqueue_outside_a_step_makes_the_job_dead_before_it_is_sent(client, queue, start, name, way):
    def enqueue(id):
        task = queue.reference("idle", workflow=way == "signal_or_start").using(id=id, delay=3600)
        if way == "enqueue_many":
            queue.enqueue_many([task.prepare()])
        else:
            getattr(task, way)("signal", None)

    @start
    def careless(flow):
        flow.step("inside", enqueue, f"{name}-inside")
        with suppress(Exception):
            enqueue(f"{name}-outside")

    assert "enqueues outside a step" in error_of(careless)
    assert [event.id for event in client.list_events(queue.name, id_prefix=f"{name}-")] == [f"{name}-inside"]


@pytest.mark.parametrize("cleans_up", [False, True])
def test_mismatch_names_the_exception_that_has_caused_it(start, asleep, cleans_up):
    prices = {"pen": 1}

    @partial(start, attempts=1)
    def order(flow):
        try:
            flow.step("charge", int, prices["pen"])
            flow.receive("end")
        finally:
            if cleans_up:
                flow.step("clean up", int, cancellable=False)

    asleep(order)
    prices.clear()
    order.send_signal("end")
    assert "has raised KeyError in a replay" in error_of(order)
    assert "Caused by KeyError: 'pen'" in error_of(order)


def test_type_error_inside_a_step_is_not_misuse(start):
    @wraps(lambda session, value: None)
    def decorated(value):
        return len(value)

    @start
    def order(flow):
        for function in decorated, int:  # `int` has no signature.
            with pytest.raises(StepError, match="TypeError"):
                flow.step(function.__name__, function, None, attempts=1)

    order.result(TIMEOUT)


def test_only_all_uses_other_threads_which_get_the_context(start):
    tenant = ContextVar("tenant")
    barrier = threading.Barrier(2, timeout=TIMEOUT)

    def meet():
        barrier.wait()
        return tenant.get()

    @start
    def parallel(flow):
        tenant.set("acme")
        assert flow.step("step", threading.get_ident) == threading.get_ident()
        assert flow.transaction("transaction", lambda tx: threading.get_ident()) == threading.get_ident()
        assert flow.all({"a": meet, "b": meet}) == ["acme", "acme"]
        assert len(set(flow.all(dict.fromkeys("cde", threading.get_ident), concurrency=1))) == 1
        flow.all({"first": fail, "second": fail}, attempts=1)

    assert error_of(parallel).startswith('almanac.StepError: the step "first" has failed: LookupError: no stock')


def call_from_another_thread(flow):
    with ThreadPoolExecutor() as pool:
        pool.submit(flow.step, "a", int)


MISUSES = {
    "argument: 'key'": lambda flow: flow.step("a", lambda key: key),
    "'timeout'; to limit a step's time, call flow.using": lambda flow: flow.step("a", fail, timeout=30),
    "step 'parallel' do not fit": lambda flow: flow.all({"parallel": lambda key: key}),
    "step 'commit' do not fit": lambda flow: flow.transaction("commit", lambda: None),
    "step_key exists only": lambda flow: flow.step("a", str, flow.step_key),
    "twice; in a loop, add the item's ID": lambda flow: [flow.step("a", int) for _ in range(2)],
    "must not make calls": lambda flow: flow.step("a", flow.sleep, "b", 1),
    "own thread": call_from_another_thread,
    "allows 1 to 36": lambda flow: flow.step("a", int, attempts=37),
    "must be a function": lambda flow: flow.step("a", 17),
    "cannot be stored as JSON": lambda flow: flow.step("a", object),
    "the limit is 262144": lambda flow: flow.transaction("a", lambda tx: "x" * 262_140),
    "a duration must be": lambda flow: flow.sleep("a", "7d"),
    "come from `prepare`": lambda flow: flow.run_all("a", [17]),
    "through its flow": lambda flow: flow.step("a", Almanac().current_job().step, "b", int),
}


@pytest.mark.parametrize("message", MISUSES)
def test_misuse_cannot_be_caught(start, message):
    attempts = []

    @start
    def careless(flow):
        attempts.append(1)
        with suppress(BaseException):
            MISUSES[message](flow)

    assert message in error_of(careless)
    assert len(attempts) == 1


def has_timeout(url, timeout):
    fail(TypeError("got an unexpected keyword argument 'timeout'"))


OTHER_TYPE_ERRORS = {
    "missing 1 required positional argument: 'url'": lambda flow: flow.step("a", has_timeout, timeout=30),
    "missing 1 required positional argument: 'a'": lambda flow: flow.step("a", lambda a, **_: a, timeout=30),
    "unexpected keyword argument 'retries'": lambda flow: flow.step("a", fail, retries=3),
    "failed: TypeError: got an unexpected": lambda flow: flow.step("a", has_timeout, "url", timeout=30, attempts=1),
}


@pytest.mark.parametrize("message", OTHER_TYPE_ERRORS)
def test_only_a_missing_timeout_parameter_suggests_using(start, message):
    error = error_of(start(OTHER_TYPE_ERRORS[message]))
    assert message in error
    assert "flow.using" not in error


def test_deploy_fails_without_a_guard_and_changes_only_the_future_with_one(client, start, asleep):
    release = "old"
    receipts = []

    @partial(start, attempts=1)
    def subscription(flow):
        for month in range(2):
            if release == "unguarded" or (release == "guarded" and flow.changed("receipts")):
                flow.step(f"receipt {month}", receipts.append, month)
            if release != "shortened":
                flow.receive("paid")

    asleep(subscription)
    release = "unguarded"
    subscription.send_signal("paid")
    assert 'calls "step receipt 0", which its history lacks' in error_of(subscription)
    release = "shortened"
    retry(client, subscription)
    assert 'does not call "receive paid 0"' in error_of(subscription)
    release = "guarded"
    retry(client, subscription)
    subscription.send_signal("paid")
    subscription.result(TIMEOUT)
    assert receipts == [1]


@pytest.mark.parametrize("refunds", [False, True])
def test_retry_of_a_dead_job_repeats_only_an_uncompensated_step(client, start, refunds):
    stock = []

    @start
    def order(flow):
        try:
            return flow.step("ship", stock.pop, attempts=1)
        except StepError:
            if refunds:
                flow.step("refund", int)
            raise

    assert ("a retry does not repeat" in error_of(order)) == refunds
    stock.append("pen")
    retry(client, order)
    if refunds:
        assert "IndexError" in error_of(order)
    else:
        assert order.result(TIMEOUT) == "pen"


def test_step_that_the_time_limit_interrupts_can_be_compensated(client, start, until):
    failures = []

    @partial(start, timeout=0.3)
    def order(flow):
        try:
            flow.step("ship", until, client.current_job().raise_if_lost, attempts=1)
        except StepError as error:
            failures.append(client.current_job().failures)
            return error.type

    assert order.result(TIMEOUT) == "TimeoutError"
    assert failures[0] == 0


def test_cancel_just_before_a_failure_does_not_wait_for_the_backoff(client, start):
    def ship():
        client.handle(f"workflows/{client.current_job().id}").cancel()
        fail()

    error_of(start(lambda flow: flow.step("ship", ship), backoff=3600, max_backoff=3600), "cancelled")


def test_each_failure_of_parallel_steps_is_logged_once(start, logged):
    error_of(start(lambda flow: flow.all({"a": fail, "b": fail}, attempts=2)))
    assert [logged().count(f'failed (in step "{name}")') for name in "ab"] == [2, 2]


@pytest.mark.parametrize("retention_days", [7, 1])
def test_result_of_a_child_is_copied_after_a_day(almanac_node, until, logged, retention_days):
    client = almanac_node.client
    queue = client.queue("batches", partitions=1, retention=timedelta(days=retention_days))
    children = {}

    @queue.workflow()
    def child(flow, name):
        children[name] = client.handle(f"batches/{client.current_job().id}")
        flow.receive("end")
        return name

    @queue.workflow()
    def batch(flow):
        results = flow.run_all("all", map(child.prepare, ["slow", "quick"]))
        return [result if isinstance(result, str) else None for result in results]

    almanac_node.serve([queue])
    handle = batch.enqueue()
    until(lambda: len(children) == 2)
    children["quick"].send_signal("end")
    children["quick"].result(TIMEOUT)
    almanac_node.advance(timedelta(days=2))
    if retention_days == 7:
        collected = until(lambda: history_of(client, handle)[-1].get("collected"))
        assert collected["results"] == [{"index": 1, "status": "succeeded", "value": "quick"}]
    almanac_node.advance(timedelta(days=6))
    children["slow"].send_signal("end")
    children["slow"].result(TIMEOUT)
    until(lambda: almanac_node.advance(60) and handle.info().status in ("succeeded", "dead"))
    if retention_days == 7:
        assert handle.result(TIMEOUT) == ["slow", "quick"]
    else:
        assert 'the result of child 1 of "children all" is missing' in error_of(handle)


def test_long_history_is_replayed_without_io_until_it_is_full(start, asleep, until, monkeypatch, logged):
    handoffs = []
    ran = []
    original = bridge._Call.__init__

    def count(*args):
        handoffs.append(threading.get_ident())
        original(*args)

    monkeypatch.setattr(bridge._Call, "__init__", count)
    counts = []

    @start
    def endless(flow):
        handoffs.clear()
        for index in range(2000):
            if index == 900:
                counts.append(handoffs.count(threading.get_ident()))
                flow.receive("continue")
            flow.step(str(index), ran.append, index)

    # Each step waits for a commit, so one deadline for all of them would measure the machine.
    for steps in range(100, 901, 100):
        until(lambda steps=steps: len(ran) >= steps)
    asleep(endless)
    endless.send_signal("continue")
    assert "1,000 entries (let a long loop return flow.restart" in error_of(endless)
    assert logged().count("nears the limits of its history, with 801 of") == logged().count("nears the limits") == 1
    assert (counts, ran) == ([900, 0], list(range(996)))


def test_children_are_typed_paired_and_name_their_parent(client, queue, start):
    order = [Decimal(1), Decimal(2)]

    @queue.workflow()
    def double(flow: Flow, price: Decimal) -> Decimal:
        return 2 * price

    @queue.task()
    def parent_of():
        return client.current_job().headers["almanac-parent"].decode()

    @start
    def parent(flow):
        order.reverse()
        assert flow.run_all("none", []) == []
        assert flow.run_all("prices", map(double.prepare, order)) == [2 * price for price in order]
        return flow.run_all("tasks", [parent_of.prepare()])

    assert parent.result(TIMEOUT) == [str(parent)]

    blocked = queue.workflow(name="blocked")(lambda flow: flow.run_all("a", [parent_of.using(key="k").prepare()]))
    assert "could never start" in error_of(blocked.using(key="k").enqueue())


INVALID_CHILDREN = {
    "chooses its ID": lambda child, _: [child.using(id=1).prepare()],
    "all from one queue": lambda child, foreign: [child.prepare(), foreign.prepare()],
    "at most 1000 children": lambda child, _: [child.prepare()] * 1001,
    "too_large": lambda child, _: [child.prepare("x" * 5_000_000)],
}


@pytest.mark.parametrize("message", INVALID_CHILDREN)
def test_invalid_children_make_the_job_dead_at_once(client, queue, start, message):
    children = INVALID_CHILDREN[message](queue.reference("idle"), client.queue("other").reference("idle"))
    attempts = []

    @start
    def parent(flow):
        attempts.append(1)
        flow.run_all("all", children)

    assert message in error_of(parent)
    assert attempts == [1]


def test_children_are_paired_by_task_key_and_decoded_arguments(client, queue, start, name):
    def index(**_):
        return int(client.current_job().id.rpartition("-")[2])

    child = queue.task(name=f"{name} child")(index)
    plain = child.prepare()
    keyed = child.using(key="k").prepare()
    named = queue.task(name=f"{name} other")(index).prepare()

    @start
    def parent(flow):
        is_first = client.current_job().attempt == 1
        if is_first:
            calls = [child.prepare(a=1, b=2), plain, keyed, named, plain]
        else:
            calls = [named, keyed, plain, plain, child.using(delay=1).prepare(b=2, a=1)]
        results = flow.run_all("all", calls)
        if is_first:
            raise Snooze(0)
        return results

    assert parent.result(TIMEOUT) == [3, 2, 1, 4, 0]


def test_large_outcomes_take_several_entries(queue, start):
    @queue.task()
    def text(size):
        return "x" * size or fail(GiveUp("empty"))

    @start
    def large(flow):
        values = flow.all(dict.fromkeys("abc", lambda: "x" * 200_000))
        values += flow.run_all("texts", map(text.prepare, [200_000, 262_140, 0, 200_000]))
        return [len(value) if isinstance(value, str) else value.status for value in values]

    assert large.result(TIMEOUT) == [200_000] * 4 + ["succeeded", "dead", 200_000]


def test_cancel_waits_for_the_cleanup_of_children(queue, start, until):
    effects = []

    @queue.workflow()
    def child(flow):
        try:
            flow.step("start", effects.append, "started")
            flow.receive("never")
        finally:
            flow.step("clean up", effects.append, "child", cancellable=False)

    @start
    def parent(flow):
        with suppress(Cancelled):
            flow.run_all("children", [child.prepare()])
        return effects

    until(lambda: effects)
    parent.cancel()
    assert parent.result(TIMEOUT) == ["started", "child"]


def test_cleanup_waits_for_the_attempt_of_a_cancelled_child_task(proxy, proxied, name, until):
    queue = proxied.queue(name, partitions=1)
    effects = []
    released = threading.Event()

    @queue.task()
    def ship():
        effects.append("started")
        released.wait(TIMEOUT)
        effects.append("shipped")

    @queue.workflow()
    def order(flow):
        try:
            flow.run_all("parcels", [ship.prepare()])
        finally:
            flow.step("recall", effects.append, "recalled", cancellable=False)

    proxied.start_serving([queue])
    handle = order.enqueue()
    until(lambda: effects)
    handle.cancel()
    # The parent cancels its child again each time that it finds it running.
    until(lambda: len(proxy.bodies("Cancel")) >= 3 or "recalled" in effects)
    released.set()
    error_of(handle, "cancelled")
    assert effects == ["started", "shipped", "recalled"]


def test_stopping_worker_stores_its_step_although_middleware_drops_the_error(almanac, name):
    queue = almanac.queue(name, partitions=1)
    effects = []

    @almanac.middleware
    def swallow(job, call_next):
        effects.append((job.task, job.is_workflow, job.failures))
        with suppress(BaseException):
            return call_next()

    @queue.workflow()
    def order(flow):
        flow.step("stop", worker.stop)
        flow.step("next", effects.append, "next")

    worker = almanac.start_serving([queue])
    handle = order.enqueue()
    worker.wait()
    worker = almanac.start_serving([queue])
    handle.result(TIMEOUT)
    assert effects == [("order", True, 0), ("order", True, 0), "next"]


def test_lost_responses_repeat_nothing_and_a_short_workflow_needs_few_requests(proxy, proxied, name):
    queue = proxied.queue(name, partitions=1)
    attempts = []

    @queue.workflow()
    def order(flow):
        attempts.append(1)
        return flow.step("a", int) + flow.transaction("b", lambda tx: 1)

    proxied.start_serving([queue])
    assert order.enqueue().result(TIMEOUT) == 1
    loads = [body for body in proxy.bodies("Load") if not api.RecordsLoadRequest.FromString(body).summary]
    assert (len(loads), len(proxy.bodies("Write")), len(proxy.bodies("Commit"))) == (1, 3, 1)
    for method in "Write", "Commit":
        proxy.script(method, lambda _, forward: forward() and None)
    assert (order.enqueue().result(TIMEOUT), len(attempts)) == (1, 2)


@pytest.mark.parametrize("version", [1, 2])
def test_entry_of_another_worker_wins(client, queue, start, until, logged, version):
    def overtake():
        entry = b'{"version": %d, "outcomes": [{"call": "step a", "value": "other"}]}' % version
        delivery = client.current_job()._delivery.id
        write = api.RecordWrite(delivery_id=delivery, action=api.RECORD_ACTION_STEP, name="#1", value=entry)
        client.call(api.Records.Write, api.RecordsWriteRequest(topic=queue.name, group="workers", writes=[write]))

    handle = start(lambda flow: flow.step("a", overtake))
    if version == 1:
        assert handle.result(TIMEOUT) == "other"
    else:
        until(lambda: "its history has the version 2" in logged())


def test_task_and_workflow_share_a_name_and_follow_the_time(almanac_node, until):
    queue = almanac_node.client.queue("reports", partitions=1)
    started = []

    @queue.workflow(cron="@yearly")
    def report(flow):
        flow.step("start", started.append, 1)
        flow.sleep("week", timedelta(weeks=1))
        flow.progress("waiting")
        return flow.receive("reply", timeout=timedelta(days=1)) or "workflow"

    with pytest.raises(ValueError, match="only one may have `cron`"):
        queue.task(name="report", cron="@yearly")(lambda: "task")
    task = queue.task(name="report")(lambda: "task")
    almanac_node.serve([queue])
    assert [rule.name for rule in almanac_node.client.list_schedules("reports")] == ["task.report"]
    almanac_node.advance_to_next()
    until(lambda: started)
    assert task.enqueue().result(TIMEOUT) == "task"
    handle = queue.reference("report", workflow=True).enqueue()
    assert almanac_node.advance_job(handle).progress == "waiting"
    assert almanac_node.advance_job(handle).result == "workflow"


def test_declarations_are_checked():
    queue = Almanac().queue("unused")
    order = queue.workflow(name="order")(lambda flow, id: id)
    with pytest.raises(TypeError, match="only in a worker"):
        order(17)
    with pytest.raises(TypeError, match="'id'"):
        order.enqueue()
    with pytest.raises(TypeError, match="first parameter"):
        queue.workflow()(lambda: None)
    with pytest.raises(ValueError, match="`force`"):
        Almanac().handle("unused/17").cancel(force=True, database=object())


REWIND = "`almanac event retry QUEUE --group workers --id ID --from-step {}`"


@pytest.mark.parametrize("kind", ["step", "transaction", "all"])
def test_cancel_during_a_step_prevents_the_next_one(client, start, kind):
    effects = []

    def charge(*_):
        client.handle(f"workflows/{client.current_job().id}").cancel()

    @start
    def order(flow):
        if kind == "all":
            flow.all({"charge": charge, "pack": partial(effects.append, "pack")}, concurrency=1)
        else:
            getattr(flow, kind)("charge", charge)
        flow.step("ship", effects.append, "ship")

    error_of(order, "cancelled")
    assert not effects


@pytest.mark.parametrize("sibling_fails", [False, True])
def test_snooze_is_stored_only_if_a_failing_sibling_would_end_it(client, start, until, sibling_fails):
    polls = []
    tries = []

    def poll():
        polls.append(1)
        raise Snooze(3600)

    def other():
        tries.append(1)
        if sibling_fails and len(tries) < 4:
            fail()

    handle = start(lambda flow: flow.all({"poll": poll, "other": other}))
    until(lambda: handle.info().status == "snoozed")
    stored = [list(entry["notBefore"]) for entry in history_of(client, handle) if "notBefore" in entry]
    assert (len(polls), len(tries), stored) == ((1, 4, [["step poll"]]) if sibling_fails else (1, 1, []))


@pytest.mark.parametrize("cleanup", [False, True])
@pytest.mark.parametrize("join", ["group", "cause", "context"])
def test_cancel_that_holds_a_failed_cleanup_makes_the_job_dead(start, asleep, join, cleanup):
    groups = importlib.import_module("builtins" if sys.version_info >= (3, 11) else "exceptiongroup")

    @start
    def order(flow):
        with pytest.raises(StepError) as earlier:
            flow.step("mail", fail, attempts=1)
        try:
            flow.receive("shipped")
        except Cancelled as cancel:
            try:
                if not cleanup:
                    raise earlier.value
                flow.step("refund", fail, attempts=1, cancellable=False)
            except StepError as failure:
                if join == "group":
                    raise groups.BaseExceptionGroup("both", [cancel, failure]) from None
                raise cancel from (failure if join == "cause" else None)

    asleep(order)
    order.cancel()
    if cleanup and join != "context":
        assert 'the step "refund" has failed' in error_of(order)
    else:
        error_of(order, "cancelled")


def test_rewind_of_a_permanent_failure_outlasts_a_long_message(start):
    @start
    def order(flow):
        try:
            flow.step("ship it", fail, LookupError("x" * 5000), attempts=1)
        finally:
            flow.step("alert", int)

    assert REWIND.format("'ship it'") in error_of(order)


@pytest.mark.parametrize("deployed", [["new", "old"], []])
def test_mismatch_names_the_stored_call_and_advises_a_deploy(start, asleep, deployed):
    steps = ["old"]

    @partial(start, attempts=1)
    def order(flow):
        flow.step("first", int)
        for step in steps:
            flow.step(step, int)
        if steps:
            flow.receive("continue")

    asleep(order)
    steps[:] = deployed
    order.send_signal("continue")
    error = error_of(order)
    assert '"step old"' in error
    assert "guard new code with flow.changed" in error
    assert "--from-step" not in error


@pytest.mark.parametrize("step", ["O'; echo ran; : 'Neil\nnext", "a`b"])
def test_rewind_command_omits_a_name_that_would_escape_it(start, step):
    @start
    def order(flow):
        try:
            flow.step(step, fail, attempts=1)
        finally:
            flow.step("alert", int)

    assert REWIND.format("NAME") in error_of(order)


def test_error_that_is_raised_from_a_cancel_ends_the_job_as_cancelled(start, asleep):
    @start
    def order(flow):
        try:
            flow.receive("shipped")
        except Cancelled as cancel:
            raise RuntimeError("the order has failed") from cancel

    asleep(order)
    order.cancel()
    error_of(order, "cancelled")


def test_error_of_a_parent_names_the_rewind_for_its_dead_child(queue, start, name):
    child = queue.task(name=f"{name} child", attempts=1)(lambda: fail())
    error = error_of(start(lambda flow: fail(flow.run_all("parts", [child.prepare()])[0])))
    assert "retry the child, and then rewind with " + REWIND.format("parts") in error


def test_history_of_large_values_is_reported_once_before_it_is_full(start, logged):
    error = error_of(start(lambda flow: [flow.step(str(index), lambda: "x" * 250_000) for index in range(20)]))
    assert "flow.restart" in error
    assert REWIND.format("NAME") in error
    assert logged().count("nears the limits of its history, with 14 of") == logged().count("nears the limits") == 1


@pytest.mark.parametrize("sent", [1, 3])
def test_return_with_unread_signals_is_reported(client, start, logged, until, sent):
    def send(count):
        for _ in range(count):
            client.handle(f"workflows/{client.current_job().id}").send_signal("message")

    @start
    def chat(flow):
        flow.step("first", send, 1)
        flow.receive("message")
        flow.step("others", send, sent - 1)

    chat.result(TIMEOUT)
    if sent == 3:
        until(lambda: "unread signals (2)" in logged())
    else:
        assert "unread signals" not in logged()


def test_only_enqueues_with_an_id_in_a_step_are_seeded(client, queue, start, name):
    mail = client.queue(name, partitions=1).reference("mail")

    def enqueue(prefix, tx=None):
        task = mail.using(transaction=tx, key="ada")
        task.using(id=f"{prefix} own", headers={"almanac-seed": "own"}).enqueue()
        task.using(id=f"{prefix} replace", replace=True).enqueue()
        task.using(id=f"{prefix} unique", unique="unfinished").enqueue()
        task.using(id=f"{prefix} full", headers={str(index): "" for index in range(1023)}).enqueue()
        task.using(id=f"{prefix} id").enqueue()
        return client.current_job().step_key, task.enqueue().id

    def ids_with(seed):
        header = api.Header(name="almanac-seed", value=seed.encode())
        request = api.EventsListRequest(topic=name, filter=api.EventFilter(states="EVENT_STATES_ALL", headers=[header]))
        return [event.message_id for chunk in client.stream(api.Events.List, request) for event in chunk.events]

    order = start(lambda flow: [flow.step("a", enqueue, "a"), flow.transaction("b", partial(enqueue, "b"))])
    for prefix, (key, generated_id) in zip("ab", order.result(TIMEOUT), strict=True):
        ids = [f"{prefix} id", f"{prefix} own", f"{prefix} replace", f"{prefix} unique", generated_id]
        assert [ids_with(f"{key}/ada/{id}") for id in ids] == [[f"{prefix} id"], [], [], [], []]
    assert ids_with("own") == ["a own", "b own"]
    task = queue.task(name=f"{name} task")(lambda: client.current_job().step("c", enqueue, "c"))
    key, _ = task.enqueue().result(TIMEOUT)
    assert ids_with(f"{key}/ada/c id") == ["c id"]


def test_error_from_a_cancel_does_not_hide_a_failed_cleanup(start, asleep):
    @start
    def order(flow):
        try:
            flow.receive("shipped")
        except Cancelled as cancel:
            with suppress(StepError):
                flow.step("refund", fail, attempts=1, cancellable=False)
            raise RuntimeError("the refund has failed") from cancel

    asleep(order)
    order.cancel()
    assert "the refund has failed" in error_of(order)


def test_unrelated_error_advises_no_rewind_to_a_handled_failure(start):
    @start
    def trial(flow):
        with suppress(StepError):
            flow.step("welcome", fail, attempts=1)
        flow.sleep("trial", 0)
        raise KeyError("plan")

    assert "rewind" not in error_of(trial)

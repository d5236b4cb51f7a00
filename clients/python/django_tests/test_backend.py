import asyncio
import importlib
import itertools
import re
import subprocess
import sys
import threading
import time
import unittest
from concurrent.futures import ThreadPoolExecutor
from contextvars import ContextVar
from dataclasses import replace
from datetime import timedelta
from importlib import resources
from pathlib import Path

import psycopg
import pytest
from django.core.cache import caches
from django.core.exceptions import ImproperlyConfigured
from django.core.management import CommandError, call_command
from django.db import connection, transaction
from django.tasks import default_task_backend, task_backends
from django.tasks import task as declare
from django.tasks.exceptions import InvalidTask, TaskResultDoesNotExist, TaskResultMismatch
from django.test import TestCase, override_settings
from django.utils import timezone

from almanac import AlmanacError, AsyncAlmanac, GiveUp, JobError, api
from almanac.django import AlmanacBackend, get_queues
from almanac.django._discovery import find_task
from almanac.testing import DevNode, _program

TIMEOUT = 60

pytestmark = pytest.mark.usefixtures("tasks")


def until(condition):
    deadline = time.monotonic() + TIMEOUT
    while not condition():
        assert time.monotonic() < deadline, "the condition did not become true"
        time.sleep(0.01)


def finished(result):
    until(lambda: result.refresh() or result.is_finished)
    return result


def test_result_is_rebuilt_from_its_id(tasks):
    enqueued = tasks.add.using(queue_name="urgent").enqueue((1,), b=[b"two"])
    assert tasks.signals[enqueued.id] == [["READY", False]]
    result = asyncio.run(tasks.add.aget_result(finished(enqueued).id))
    assert (result.return_value, result.args, result.kwargs) == ([1, "two"], [[1]], {"b": ["two"]})
    assert (result.task.queue_name, result.attempts, result.errors) == ("urgent", 1, [])
    assert result.enqueued_at <= result.started_at
    assert result.finished_at
    with pytest.raises(TaskResultMismatch):
        tasks.tick.get_result(result.id)
    for missing in "", "17", "default:17", "default:@fff.1.1", "default:@0.1.1", "other:17", "default:\0":
        with pytest.raises(TaskResultDoesNotExist):
            tasks.add.get_result(missing)


def test_retries_send_signals_and_keep_their_errors(tasks):
    result = finished(tasks.fail_until.enqueue(2))
    assert (result.return_value, result.attempts) == (result.id, 2)
    assert [error.exception_class for error in result.errors] == [LookupError]
    result = finished(tasks.fail_until.enqueue(3))
    assert (result.status, [error.exception_class for error in result.errors]) == ("FAILED", [LookupError] * 2)
    first, last = default_task_backend.handle(result.id).info().attempts
    assert (result.started_at, result.last_attempted_at) == (first.started, last.started)
    assert result.worker_ids == [first.worker, last.worker]
    signals = finished(tasks.signals_of.enqueue(result.id)).return_value
    assert signals == [["RUNNING", False], ["READY", True], ["RUNNING", False], ["FAILED", True]]
    assert finished(tasks.add.enqueue(1, "2")).errors[0].traceback.splitlines()[2:] == ["    return a + b"]
    assert finished(tasks.fail_until.enqueue()).errors[0].exception_class is GiveUp


@pytest.mark.parametrize(("succeeds_at", "status"), [(13, "SUCCESSFUL"), (14, "FAILED")])
def test_result_counts_more_attempts_than_the_cluster_keeps(tasks, succeeds_at, status):
    handle = default_task_backend.reference(tasks.fail_until).using(attempts=13).enqueue(succeeds_at)
    result = finished(tasks.fail_until.get_result(f"default:{handle.id}"))
    assert (result.status, result.attempts, len(result.errors)) == (status, 13, 10)
    assert result.worker_ids[0] == "unknown" != result.worker_ids[-1]


def test_result_without_stored_attempts_keeps_its_last_outcome(tasks, monkeypatch):
    """A cluster below feature level 10 stores none."""
    get_job = default_task_backend.client.get_job
    monkeypatch.setattr(
        default_task_backend.client, "get_job", lambda *args, **kwargs: replace(get_job(*args, **kwargs), attempts=())
    )
    succeeded, failed = finished(tasks.fail_until.enqueue(2)), finished(tasks.fail_until.enqueue(3))
    assert succeeded.worker_ids[0] == "unknown" != succeeded.worker_ids[1]
    assert succeeded.started_at
    assert (failed.attempts, [error.exception_class for error in failed.errors]) == (2, [LookupError])


def test_control_of_a_queue_does_not_wait_for_the_commit(tasks):
    jobs = default_task_backend.client.queue("urgent").jobs
    reference = default_task_backend.reference(tasks.add.using(queue_name="urgent"))
    handle = reference.using(key="control", delay=3600).enqueue(1, 2)
    with transaction.atomic():
        assert jobs.cancel(state="pending", key="control").changed == 1
        transaction.set_rollback(True)
    assert handle.info().status == "cancelled"


def test_retry_chooses_its_delay_and_keeps_the_class_of_its_cause(node, tasks):
    result = tasks.throttled.enqueue()
    until(lambda: result.refresh() or result.errors)
    assert (result.status, result.errors[0].exception_class) == ("READY", LookupError)
    assert default_task_backend.handle(result.id).info().next_run - node.now() > timedelta(hours=23)
    default_task_backend.handle(result.id).cancel()


def test_expires_is_refused_before_the_commit_in_an_old_cluster(tasks, monkeypatch):
    monkeypatch.setattr("almanac._transport.levels._JOB_CONTROL_LEVEL", 99)
    monkeypatch.setattr(api, "LevelRequest", lambda at_least=0, new=api.LevelRequest: new())  # The node would wait.
    with transaction.atomic(), pytest.raises(AlmanacError, match="`expires` needs feature level"):
        default_task_backend.reference(tasks.urgent_only).using(expires=60).enqueue()


def test_receivers_know_whether_a_failure_is_the_last(tasks):
    exhausted = finished(tasks.fail_until.enqueue(3))
    invalid = finished(tasks.fail_until.enqueue())
    assert finished(tasks.last_attempts_of.enqueue(exhausted.id)).return_value == [False, True]
    assert finished(tasks.last_attempts_of.enqueue(invalid.id)).return_value == [True]


def test_task_and_receivers_may_refresh_and_change_their_result(tasks):
    result = finished(tasks.refresh.enqueue())
    assert (result.return_value, result.attempts) == (["RUNNING"], 1)
    assert result.started_at


def test_result_in_another_format_is_the_return_value(node):
    queue = node.client.queue("foreign")
    task = queue.task(name="shop.tasks.add")(lambda value: value)
    backend = {"BACKEND": "almanac.django.AlmanacBackend", "QUEUES": [], "OPTIONS": default_task_backend.options}
    with override_settings(TASKS={"default": backend}), node.client.start_serving([queue]):
        for value in None, 7, {"value": 7}:
            result = default_task_backend.get_result(f"foreign:{task.enqueue(value).id}")
            assert finished(result).return_value == value


def test_error_that_an_earlier_release_has_stored_keeps_its_class(node):
    queue = node.client.queue("earlier")

    @queue.task(name="shop.tasks.add")
    def fail():
        raise GiveUp("almanac._job.GiveUp: hopeless")

    backend = {"BACKEND": "almanac.django.AlmanacBackend", "QUEUES": [], "OPTIONS": default_task_backend.options}
    with override_settings(TASKS={"default": backend}), node.client.start_serving([queue]):
        result = finished(default_task_backend.get_result(f"earlier:{fail.enqueue().id}"))
    assert result.errors[0].exception_class is GiveUp


def test_dropped_connection_fails_no_later_job(tasks):
    for task in tasks.database_process, tasks.database_process_async, tasks.database_process:
        process = finished(asyncio.run(task.aenqueue())).return_value
        with connection.cursor() as cursor:
            assert cursor.execute("SELECT pg_terminate_backend(%s, 60000)", [process]).fetchone()[0]


def test_snooze_works_inside_a_task_group(tasks):
    assert finished(tasks.snooze_in_task_group.enqueue()).status == "SUCCESSFUL"


def test_step_is_refused_inside_atomic(tasks):
    result = finished(tasks.step_in_atomic.enqueue())
    assert result.attempts == 1  # of the two that it may have
    (error,) = result.errors
    assert "'inside' would count as done" in error.traceback


def test_signal_reports_a_failure_that_the_task_has_swallowed(tasks):
    result = finished(tasks.swallow_failed_steps.enqueue())
    assert result.errors[0].traceback.splitlines()[0].endswith(' (in step "a")')
    assert finished(tasks.signals_of.enqueue(result.id)).return_value[-1] == ["FAILED", True]


def test_handle_signals_and_cancels(tasks):
    approved, cancelled = tasks.approve.enqueue(), tasks.approve.enqueue()
    until(lambda: default_task_backend.handle(approved.id).info().status == "snoozed")
    default_task_backend.handle(approved.id).send_signal("approved", 7)
    default_task_backend.handle(cancelled.id).cancel()
    assert finished(approved).return_value == 7
    assert finished(tasks.signals_of.enqueue(approved.id)).return_value[1] == ["READY", False]
    assert finished(cancelled).errors[0].exception_class is JobError


def test_job_that_is_cancelled_before_it_is_due_has_failed(node, tasks):
    result = tasks.add.using(run_after=node.now() + timedelta(days=1)).enqueue(1, 2)
    default_task_backend.handle(result.id).cancel()
    assert finished(result).status == tasks.add.get_result(result.id).status == "FAILED"


def test_jobs_of_other_producers_have_distinct_ids_that_resolve(node, tasks):
    call_command("almanac_sync")
    ids = set()
    for options in {}, {}, {"id": "order:17"}, {"id": "keyed", "key": "k"}:
        event = node.client.publish("default", {"args": [1]}, headers={"task": "shop.tasks.fail_until"}, **options)
        result_id = node.client.result("default", "workers", event.ref, timeout=TIMEOUT)["value"]
        assert tasks.fail_until.get_result(result_id).return_value == result_id
        ids.add(result_id)
    assert len(ids) == 4
    assert "default:order:17" in ids


def test_result_id_finds_no_job_that_has_a_key(tasks):
    keyed = default_task_backend.reference(tasks.add).using(id="report", key="ann", delay=86_400).enqueue(1, 2)
    with pytest.raises(TaskResultDoesNotExist):
        tasks.add.get_result("default:report")
    assert default_task_backend.handle("default:report").cancel() == "not_found"
    assert default_task_backend.client.cancel("default", id="report") == "cancelled"
    assert keyed.info().status == "cancelled"


def test_result_that_cannot_be_stored_fails_at_once(tasks):
    for large, cause in (False, "Unsupported type"), (True, "the limit is"):
        result = finished(tasks.unstorable.using(queue_name="urgent").enqueue(large))
        assert (result.status, result.attempts) == ("FAILED", 1)
        assert cause in result.errors[0].traceback


def test_fan_out_returns_the_values_of_the_children(tasks):
    assert finished(tasks.fan_out.enqueue()).return_value == [3, "dead"]


def test_task_commits_or_rolls_back_with_atomic(tasks):
    add = tasks.add.using(backend="outbox")
    with transaction.atomic():
        discarded = add.enqueue(1, 1)
        transaction.set_rollback(True)
    with transaction.atomic():
        kept = add.enqueue("%s\0", "é")
        assert add.get_result(kept.id).args == ["%s\0", "é"]
    assert finished(kept).return_value == "%s\0é"
    with pytest.raises(TaskResultDoesNotExist):
        discarded.refresh()


def test_calls_without_an_outbox_wait_for_the_commit(node, tasks):
    def is_sent(result):
        return default_task_backend.handle(result.id).info().status != "unknown"

    waiting = tasks.approve.enqueue()
    handle = default_task_backend.handle(waiting.id)
    with transaction.atomic():
        with transaction.atomic():
            discarded = tasks.add.enqueue(1, 1)
            referenced = default_task_backend.reference(tasks.add).enqueue(1, 1)
            started = default_task_backend.reference(tasks.approve).using(id="undone").signal_or_start("approved", 0)
            handle.send_signal("approved", "discarded")
            handle.cancel()
            transaction.set_rollback(True)
        value = ["kept"]
        kept = tasks.add.enqueue(value, [])
        assert handle.send_signal("approved", value) is None
        value.clear()
        with pytest.raises(TypeError, match="int keys"):
            tasks.add.enqueue({1: 1}, 1)
        assert not is_sent(kept)
        assert kept.id not in tasks.signals
    assert finished(kept).return_value == finished(waiting).return_value == ["kept"]
    assert kept.id in tasks.signals
    assert discarded.id not in tasks.signals
    assert not is_sent(discarded)
    assert referenced.info().status == started.info().status == "unknown"


@pytest.mark.parametrize("backend", ["default", "outbox"])
def test_enqueue_follows_the_transaction_of_any_database(tasks, backend):
    add = tasks.add.using(backend=backend)
    with transaction.atomic("other"):
        discarded = add.enqueue(1, 1)
        transaction.set_rollback(True, "other")
    dropped = [discarded]
    for outer, inner in ("other", "default"), ("default", "other"):
        with transaction.atomic(outer), transaction.atomic(inner):
            kept = add.enqueue(1, 2)
        assert finished(kept).return_value == 3
        for undone in outer, inner:
            with transaction.atomic(outer):
                with transaction.atomic(inner):
                    result = add.enqueue(1, 1)
                    transaction.set_rollback(undone == inner, inner)
                transaction.set_rollback(undone == outer, outer)
            if backend == "outbox" and undone == "other":  # The job is part of the outbox's transaction.
                assert finished(result).return_value == 2
            else:
                dropped.append(result)
    for result in dropped:
        with pytest.raises(TaskResultDoesNotExist):
            result.refresh()


def test_call_that_fails_at_the_commit_does_not_drop_the_later_ones(tasks):
    ended = default_task_backend.handle(finished(tasks.add.enqueue(1, 1)).id)
    with pytest.raises(AlmanacError, match="its job has ended"), transaction.atomic():  # noqa: PT012
        ended.send_signal("late")
        kept = tasks.add.enqueue(1, 2)
        with transaction.atomic():
            tasks.add.enqueue(1, 1)
            transaction.set_rollback(True)
    assert finished(kept).return_value == 3


def test_calls_are_sent_in_order_before_a_hook_of_the_application_fails(tasks, caplog):
    ended = default_task_backend.handle(finished(tasks.add.enqueue(1, 1)).id)
    with pytest.raises(ZeroDivisionError), transaction.atomic():  # noqa: PT012
        transaction.on_commit(lambda: 1 / 0)
        waiting = tasks.approve.enqueue()
        handle = default_task_backend.handle(waiting.id)
        with transaction.atomic():
            handle.send_signal("approved", "discarded")
            transaction.set_rollback(True)
        ended.send_signal("late")
        handle.send_signal("approved", "kept")
    assert finished(waiting).return_value == "kept"
    assert "its job has ended" in caplog.text


@pytest.mark.parametrize("backend", ["default", "outbox"])
def test_job_that_is_too_large_is_refused_before_the_commit(tasks, backend):
    with transaction.atomic(), pytest.raises(AlmanacError, match="exceeds the limit"):
        tasks.add.using(backend=backend).enqueue("x" * 5_000_000, "")


@pytest.mark.parametrize("backend", ["default", "outbox"])
def test_uncommitted_job_is_ready_but_cannot_be_awaited(tasks, backend):
    with transaction.atomic():
        result = tasks.add.using(backend=backend).enqueue(1, 2)
        result.refresh()
        assert (result.status, result.args) == ("READY", [1, 2])
        handle = task_backends[backend].handle(result.id)
        with pytest.raises(AlmanacError, match="inside the transaction"):
            handle.result(TIMEOUT)
    with transaction.atomic():
        assert handle.result(TIMEOUT) == 3


@pytest.mark.parametrize("backend", ["default", "outbox"])
def test_queues_and_handles_of_the_client_follow_the_transaction(tasks, backend):
    client = task_backends[backend].client
    add = task_backends[backend].reference(tasks.add)
    waiting = add.using(delay=3600).enqueue(1, 1)
    with transaction.atomic():
        [kept] = client.queue("default").enqueue_many([add.prepare(1, 2)])
        with transaction.atomic():
            dropped = client.queue("default").enqueue_many([add.prepare(1, 1)])
            dropped.append(client.queue("default").reference(add.name).enqueue(1, 1))
            client.handle(str(waiting)).cancel()
            transaction.set_rollback(True)
    assert kept.result(TIMEOUT) == 3
    assert [handle.info().status for handle in dropped] == ["unknown", "unknown"]
    until(lambda: waiting.info().status == "pending")
    waiting.cancel(force=True)


def test_call_in_a_manual_transaction_is_refused_unless_the_outbox_holds_it(tasks):
    transaction.set_autocommit(False)
    try:
        discarded = tasks.add.using(backend="outbox").enqueue(1, 1)
        with pytest.raises(transaction.TransactionManagementError, match="survive a rollback"):
            tasks.add.enqueue(1, 1)
        transaction.rollback()
        assert finished(tasks.add.enqueue(1, 2)).return_value == 3
    finally:
        transaction.rollback()
        transaction.set_autocommit(True)
    with pytest.raises(TaskResultDoesNotExist):
        discarded.refresh()


def test_enqueue_does_not_wait_for_the_transaction_of_a_test_case(tasks):
    class Case(TestCase):
        def runTest(self):
            assert finished(tasks.add.enqueue(1, 2)).return_value == 3

    assert_passes(Case())


def test_test_case_captures_only_the_calls_of_its_block(tasks):
    class Case(TestCase):
        def runTest(self):
            transaction.on_commit(lambda: 1 / 0)
            with self.captureOnCommitCallbacks(execute=True), transaction.atomic():
                result = tasks.add.enqueue(1, 2)
            assert finished(result).return_value == 3

    assert_passes(Case())


def assert_passes(case):
    outcome = unittest.TestResult()
    unittest.TestSuite([case]).run(outcome)
    assert (outcome.testsRun, outcome.errors, outcome.failures) == (1, [], [])


def test_handles_and_references_use_the_outbox(node, tasks):
    backend = task_backends["outbox"]
    later = tasks.add.using(backend="outbox", run_after=node.now() + timedelta(days=1))
    with transaction.atomic():
        cancelled = backend.handle(later.enqueue(1, 2).id)
        cancelled.cancel()
        approved = backend.reference(tasks.approve).enqueue()
        approved.send_signal("approved", 7)
        with connection.cursor() as cursor:
            assert cursor.execute(
                "SELECT count(*) FROM almanac.outbox WHERE id = ANY(%s)", [[cancelled.id, approved.id]]
            ).fetchone() == (4,)
    assert approved.result(TIMEOUT) == 7
    until(lambda: cancelled.info().status == "cancelled")


def test_only_new_cron_rules_follow_the_time_zone_of_the_site():
    def zone_after_sync(site, **options):
        rules = {"shop.tasks.tick": {"cron": "0 9 1 1 *", **options}}
        backend = {
            "BACKEND": "almanac.django.AlmanacBackend",
            "OPTIONS": {"CLIENT": {"endpoints": other.endpoint, "timeout": next(timeouts)}, "TASKS": rules},
        }
        with override_settings(TASKS={"default": backend}, TIME_ZONE=site):
            call_command("almanac_sync")
        return other.client.get_schedule("default", "task.shop.tasks.tick").time_zone or "UTC"

    timeouts = itertools.count(TIMEOUT)  # Other settings give a new client, as a deploy does.
    with DevNode() as other:
        assert zone_after_sync("America/New_York") == "America/New_York"
        assert zone_after_sync("Asia/Tokyo", time_zone="UTC") == "UTC"
        assert zone_after_sync("Asia/Tokyo", cron="0 10 1 1 *") == "UTC"


def test_signal_follows_its_job_through_the_outbox(tasks):
    with transaction.atomic():
        result = tasks.approve.using(backend="outbox").enqueue()
        default_task_backend.handle(result.id).send_signal("approved", 7, database=connection)
    assert finished(result).return_value == 7


def test_row_that_the_relay_rejects_is_a_failed_result(node, tasks):
    call_command("almanac_sync")
    node.client.call(api.Events.AlterTopic, api.AlterTopicRequest(name="default", max_event_bytes=300_000))
    assert finished(tasks.add.using(backend="outbox").enqueue("x" * 400_000, "")).status == "FAILED"


def test_both_clients_enqueue_and_cancel_through_psycopg(node, dsn):
    queue = node.client.queue("plain")
    task = queue.task(name="t")(lambda n: n)

    async def enqueue():
        async with AsyncAlmanac(node.endpoint) as client, await psycopg.AsyncConnection.connect(dsn) as database:
            with pytest.raises(TypeError, match="needs AsyncAlmanac"):
                task.using(database=database).enqueue(0)
            return str(await client.queue("plain").reference("t").using(database=database).enqueue(7))

    handle = node.client.handle(asyncio.run(enqueue()))
    with node.client.start_serving([queue]), psycopg.connect(dsn, autocommit=True) as database:
        assert handle.result(TIMEOUT) == 7
        later = task.using(database=database, delay=timedelta(days=300), key="k").enqueue(1)
        until(lambda: later.info().status == "pending")
        later.cancel(database=database)
        until(lambda: later.info().status == "cancelled")


def test_only_tasks_of_the_project_are_found():
    for path in "os.getpid", "this.s", "shop.tasks.record", "shop.missing.task", "shop..task", "task":
        assert find_task(path) is None
    assert "this" not in sys.modules


def test_tasks_beside_the_settings_are_found_under_an_override(tasks):
    with override_settings(INSTALLED_APPS=["almanac.django"]):
        assert find_task("shop.tasks.add") is tasks.add


def test_threads_find_the_tasks_of_one_package_at_once():
    paths = [f"shop.reports.{name}.{name}_report" for name in ("daily", "weekly")] * 4
    with ThreadPoolExecutor(len(paths)) as pool:
        assert [task.module_path for task in pool.map(find_task, paths)] == paths


def test_assigned_task_and_static_method_run(tasks):
    assert finished(tasks.negate_task.enqueue(2)).return_value == -2
    assert finished(tasks.Numbers.double.enqueue(2)).return_value == 4


def test_plain_task_may_have_annotations_that_only_the_type_checker_resolves(node, tasks):
    queue = node.client.queue("annotated")
    handle = queue.task()(tasks.negate).enqueue(2)
    with node.client.start_serving([queue]):
        assert handle.result(TIMEOUT) == -2


def outside_the_project():
    pass


def test_task_that_a_worker_cannot_find_is_rejected(tasks):
    with pytest.raises(InvalidTask, match="INSTALLED_APPS"):
        declare(outside_the_project).enqueue()
    with pytest.raises(InvalidTask, match="module-level function"):
        declare(tasks.record).enqueue(1)
    with pytest.raises(InvalidTask, match="module-level function"):
        default_task_backend.reference(declare(tasks.record))


def test_job_whose_arguments_do_not_decode_has_failed(node, tasks):
    call_command("almanac_sync")
    node.client.publish("default", "{", headers={"task": "shop.tasks.add"}, id="garbled")
    result = finished(tasks.add.get_result("default:garbled"))
    assert (result.status, result.args) == ("FAILED", [])


def test_concurrent_jobs_have_their_own_cache_clients_and_inherit_the_rest(node):
    queue = node.client.queue("caches", attempts=1)
    together = threading.Barrier(2)
    tenant = ContextVar("tenant")
    tenant.set("acme")
    clients = {(threading.get_ident(), caches["default"])}

    @queue.task()
    def use_cache():
        clients.add((threading.get_ident(), caches["default"]))
        together.wait(TIMEOUT)
        return tenant.get(), timezone.get_current_timezone_name()

    with timezone.override("Asia/Tokyo"), node.client.start_serving([queue], concurrency=2):
        for handle in queue.enqueue_many([use_cache.prepare()] * 6):
            assert handle.result(TIMEOUT) == ["acme", "Asia/Tokyo"]
    assert (
        len(clients) == len({client for _, client in clients}) == 3
    )  # One belongs to this thread, and one to each slot.


def test_fixture_serves_the_tasks_of_the_project(almanac_node, tasks):
    almanac_node.serve(get_queues())
    result = finished(tasks.add.enqueue(1, 2))
    assert almanac_node.client.handle(result.id.replace(":", "/")).result(TIMEOUT)["value"] == 3


def test_threads_share_one_client():
    with ThreadPoolExecutor() as pool:
        assert pool.submit(lambda: default_task_backend.client).result() is default_task_backend.client


def test_wrong_settings_get_clear_errors(tasks):
    for options in {"URL": ""}, {"OUTBOX": "x"}, {"QUEUES": {"x": {}}}, {"QUEUES": {"default": {"retries": 1}}}:
        with pytest.raises(ImproperlyConfigured):
            AlmanacBackend("wrong", {"OPTIONS": options})
    with pytest.raises(InvalidTask):
        tasks.add.using(priority=1)
    with pytest.raises(CommandError, match="--queues"):
        call_command("almanac_worker", "--queues=missing")
    with pytest.raises(CommandError, match="must have a weight, or none"):
        call_command("almanac_worker", "--queues=urgent=4,default")


@pytest.fixture
def workflows(tasks):
    return importlib.import_module("shop.workflows")


def test_workflow_is_enqueued_and_signalled_through_the_outbox(workflows):
    with transaction.atomic():
        result = workflows.order.using(backend="outbox").enqueue(17)
        default_task_backend.handle(result.id).send_signal("reply", "keep", database=connection)
        result.refresh()
    assert finished(result).return_value == ["ValueError", "keep", 18]
    assert default_task_backend.handle(result.id).result(TIMEOUT) == ["ValueError", "keep", 18]
    assert workflows.order.get_result(result.id).args == [17]


def test_restarted_workflow_keeps_its_result_and_first_arguments(workflows):
    result = finished(workflows.count_down.enqueue(2))
    assert (result.return_value, result.args, result.errors) == ("done", [2], [])


def test_workflow_has_a_cron_rule_and_refuses_misuse(node, workflows):
    [error] = finished(workflows.audit.enqueue()).errors
    assert "put atomic() inside the step" in error.traceback
    call_command("almanac_sync")
    assert node.client.get_schedule("default", "task.shop.workflows.audit")
    with pytest.raises(TypeError, match="only in a worker"):
        workflows.audit.call()


def test_parallel_steps_close_their_connections(workflows):
    handle = default_task_backend.reference(workflows.connect_in_parallel).using(id="parallel").enqueue()
    assert handle.result(TIMEOUT) == {"own": False, "parallel": [True, True]}


def test_settings_of_the_manual_are_valid():
    manual = (Path(__file__).parents[3] / "docs/developing/django.md").read_text()
    for example in re.findall(r"^TASKS = .*?^}", manual, re.MULTILINE | re.DOTALL):
        variables = {}
        exec(example, variables)
        AlmanacBackend("manual", variables["TASKS"]["default"])


def test_package_has_the_schema_of_the_program():
    schema = subprocess.check_output([_program(), "outbox", "schema"], text=True)
    assert resources.files("almanac.django").joinpath("outbox.sql").read_text() == schema


def test_run_of_a_removed_cron_rule_fails(node, tasks):
    queue = node.client.queue("default")
    run = queue.reference("shop.tasks.add").using(headers={"task-cron": "1"}).enqueue(1, 2)
    until(lambda: run.info().failures > 0)
    assert "manage.py almanac_sync --prune" in run.info().error
    assert run.info().status != "dead"  # The queue's single attempt does not apply.
    run.cancel()


def test_run_after_and_cron_rules_follow_the_time(node, tasks):
    call_command("almanac_sync", "--prune")
    assert not node.client.get_schedule("default", "task.shop.tasks.tick").overlap
    due = node.now() + timedelta(days=10)
    with override_settings(USE_TZ=False):
        result = tasks.add.using(run_after=timezone.make_naive(due)).enqueue(1, 2)
        assert timezone.is_naive(result.enqueued_at)
    assert default_task_backend.handle(result.id).info().next_run == due
    failing = tasks.add.using(run_after=due).enqueue(1, "2")
    node.advance_to_next()
    until(lambda: node.client.get("ticked"))
    assert finished(tasks.tick.get_result(node.client.get("ticked").text())).status == "SUCCESSFUL"
    assert tasks.add.get_result(result.id).status == "READY"
    node.advance_to(due)
    assert finished(result).return_value == 3
    finished(failing)
    node.advance(timedelta(days=6))  # The event's ID has now expired.
    assert tasks.add.get_result(result.id).args == [1, 2]
    assert tasks.add.get_result(failing.id).status == "FAILED"


@pytest.mark.parametrize("backend", ["default", "outbox"])
def test_job_that_misses_its_expiry_has_failed(node, tasks, backend):
    queue = default_task_backend.client.queue("default")
    queue.pause()
    try:
        handle = task_backends[backend].reference(tasks.urgent_only).using(expires=60).enqueue()
        until(lambda: handle.info().status == "ready")
        node.advance(61)
    finally:
        queue.resume()
    result = finished(tasks.urgent_only.get_result(f"default:{handle.id}"))
    assert (result.status, result.errors[0].exception_class) == ("FAILED", JobError)
    assert "has expired" in result.errors[0].traceback


def test_job_without_time_for_a_retry_keeps_its_exception(tasks):
    handle = default_task_backend.reference(tasks.throttled).using(expires=3600).enqueue()
    own, late = finished(tasks.throttled.get_result(f"default:{handle.id}")).errors
    assert (own.exception_class, late.exception_class) == (LookupError, JobError)
    assert late.traceback.startswith("expired before its next attempt")


def test_large_result_outlives_its_event(tasks, monkeypatch):
    half = "x" * 100_000
    result = tasks.add.enqueue(half, half)
    until(lambda: tasks.add.get_result(result.id).is_finished)
    monkeypatch.setattr(default_task_backend.client, "get_event", lambda *_, **__: None)
    found = tasks.add.get_result(result.id)
    assert (found.args, found.return_value) == ([], half + half)


def test_reference_signals_or_starts_a_workflow_but_not_through_the_outbox():
    order = default_task_backend.reference(importlib.import_module("shop.workflows").order).using(id="order-17")
    for number in 1, 2:
        assert order.signal_or_start("reply", "yes", number).result(TIMEOUT) == ["ValueError", "yes", number + 1]
    with pytest.raises(ValueError, match="cannot have a transaction or a database"):
        order.using(database=connection).signal_or_start("reply", "yes", 3)
    with pytest.raises(ValueError, match="`unique` does not work with `database`"):
        order.using(database=connection, unique="unfinished").enqueue(3)

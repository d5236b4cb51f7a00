import asyncio
import os
import signal
import subprocess
import sys
from datetime import timedelta

import pytest

from almanac import Almanac, AlmanacError, AsyncAlmanac, JobError, api

TIMEOUT = 60
DAY_MS = 86_400_000


def add(a, b=0):
    return a + b


def policy(almanac, name):
    return almanac.call(api.Groups.Describe, api.GroupsDescribeRequest(topic=name, group="workers")).group.policy


def error_of(handle):
    with pytest.raises(JobError) as raised:
        handle.result(TIMEOUT)
    return raised.value.error or raised.value.status


def test_first_use_creates_the_queue_and_producers_never_alter_it(almanac, proxy, proxied, name):
    task = proxied.queue(name, rate="120/m").task()(add)
    assert not proxy.requests
    handle = task.using(key="a/b").enqueue(1, b=2)
    almanac.queue(name, rate="1/s", attempts=99).reference("add").enqueue(1)

    group = policy(almanac, name)
    assert (group.rate_events, group.max_attempts, group.max_deliveries) == (2, 36, 51)
    assert (group.backoff_max_ms, group.dead_retention_ms) == (3_600_000, 0)
    assert almanac.call(api.Events.DescribeTopic, api.DescribeTopicRequest(name=name)).topic.retention_ms == 7 * DAY_MS
    event = almanac.get_event(name, id=handle.id, key="a/b")
    assert (event.headers, event.json()) == ({"task": b"add"}, {"args": [1], "kwargs": {"b": 2}})
    assert str(handle) == f"{name}/{handle.id}/a%2Fb"
    assert almanac.handle(str(handle)).cancel() == "withdrawn"
    assert error_of(handle) == "cancelled"


def test_middleware_wraps_a_workflow_and_its_child(almanac, name, until):
    queue = almanac.queue(name)
    child = queue.task()(add)
    almanac.middleware(lambda job, call_next: {job.task: call_next()})
    almanac.middleware(lambda _, call_next: [call_next()])

    @queue.workflow()
    def parent(flow):
        almanac.current_job().progress("waiting")
        return flow.run_all("all", [child.prepare(flow.receive("go").value)])[0]

    handle = almanac.transaction(lambda tx: parent.using(transaction=tx).enqueue())
    almanac.start_serving([queue], concurrency=1)
    until(lambda: handle.info().progress == "waiting")
    assert handle.send_signal("go", 7) == "sent"
    assert handle.result(TIMEOUT) == {"parent": [{"add": [7]}]}


def test_asyncio_handle_waits_for_a_job_and_a_queue_that_do_not_exist_yet(node, name):
    almanac = AsyncAlmanac(node.endpoint)
    queue = almanac.queue(name)

    @almanac.middleware
    async def negate(_, call_next):
        return -await call_next()

    @queue.task()
    async def total(n):
        return await almanac.current_job().step("sum", sum, [1] * n)

    async def main():
        async with almanac:
            handle = almanac.handle(f"{name}/7")
            result = asyncio.create_task(handle.result(TIMEOUT))
            assert (await handle.info()).status == "unknown"
            almanac.start_serving([queue])
            many = await queue.enqueue_many([total.prepare(1)] * 2)
            assert many[0].id != many[1].id
            assert await many[1].result(TIMEOUT) == -1
            await almanac.transaction(lambda tx: total.using(id=7, transaction=tx).enqueue(3))
            assert await result == -3

    asyncio.run(main())


def test_pending_job_is_cancelled_in_a_transaction(almanac, name):
    handle = almanac.queue(name).reference("add").using(delay=3600).enqueue()
    assert handle.info().status == "pending"
    almanac.transaction(lambda tx: handle.cancel(transaction=tx))
    assert error_of(handle) == "cancelled"


def test_each_task_has_its_own_attempts_backoff_and_time_limit(almanac_node, until):
    almanac = almanac_node.client
    queue = almanac.queue("q", attempts=1)

    @queue.task(attempts=4, backoff=timedelta(days=1), max_backoff=timedelta(days=3))
    def fails():
        raise ValueError(almanac.current_job().attempt)

    @queue.task(timeout=0.05)
    def hangs():
        until(lambda: almanac.current_job().lost)

    @queue.task(attempts=2, backoff=0.001)
    def advances():
        job = almanac.current_job()
        return [job.step(f"step {n}", lambda n=n: n // (job.attempt > n)) for n in range(4)]

    almanac.start_serving([queue])
    assert error_of(hangs.enqueue()) == "the job exceeded its time limit of 0.05 s"
    assert advances.enqueue().result(TIMEOUT) == [0, 1, 2, 3]
    handle = fails.enqueue()
    for days in 1, 2, 3:
        start = almanac_node.now()
        almanac_node.advance_job("q", "workers", id=handle.id)
        assert (almanac_node.now() - start) / timedelta(days=1) == pytest.approx(days, rel=0.21)
    assert error_of(handle).startswith("ValueError: 4\n  File ")


def test_unusable_jobs_die_and_unknown_tasks_wait(almanac, name, until, logged):
    queue = almanac.queue(name, backoff=0.001)
    seen = set()
    almanac.middleware(lambda job, call_next: seen.add(job.task) or call_next())
    crashed = queue.task(attempts=1)(add).enqueue(1)
    delivery = almanac.call(api.Events.Receive, api.ReceiveRequest(topic=name, group="workers")).events[0]
    expire = api.DeliveryUpdate(id=delivery.id, action=api.DELIVERY_ACTION_EXTEND, duration_ms=1)
    almanac.call(
        api.Events.UpdateDeliveries, api.UpdateDeliveriesRequest(topic=name, group="workers", updates=[expire])
    )
    almanac.start_serving([queue])
    assert crashed.result(TIMEOUT) == 1  # Its only attempt had never started.
    for payload, task, cause in (
        ("", "", "no header"),
        ("{", "add", "Expecting"),
        ([1], "add", "must be"),
        ({"a": 1}, "add", "must be"),
        ("", "add", "missing"),
    ):
        ref = almanac.publish(name, payload, headers={"task": task}).ref
        with pytest.raises(JobError, match=cause):
            almanac.result(name, "workers", ref, timeout=TIMEOUT)

    handle = queue.reference("new").enqueue()
    until(lambda: "has no task 'new'" in logged())
    assert seen == {"", "add", "new"}
    queue.task(name="new")(lambda: almanac.current_job().failures)
    assert handle.result(TIMEOUT) == 0


def test_result_that_cannot_be_stored_does_not_repeat_the_task(almanac, name):
    queue, runs = almanac.queue(name, backoff=0.001), []
    task = queue.task(name="t")(lambda large: runs.append(large) or ("x" * 300_000 if large else object()))
    almanac.start_serving([queue])
    assert "as JSON" in error_of(task.enqueue(False))
    assert "the limit is" in error_of(task.enqueue(True))
    assert runs == [False, True]


def test_producer_creates_a_deleted_queue_again(almanac, name):
    queue = almanac.queue(name)
    task = queue.reference("t")
    queue.sync()
    for enqueue in task.enqueue, lambda: queue.enqueue_many([task.prepare()])[0]:
        almanac.call(api.Events.DeleteTopic, api.DeleteTopicRequest(name=name))
        assert enqueue().info().status != "unknown"

    def enqueue_in_transaction():
        return almanac.transaction(lambda tx: task.using(transaction=tx).enqueue())

    almanac.call(api.Events.DeleteTopic, api.DeleteTopicRequest(name=name))
    with pytest.raises(AlmanacError, match=r"^not_found"):
        enqueue_in_transaction()
    assert enqueue_in_transaction().info().status != "unknown"


def test_long_backoff_raises_the_default_maximum(node, name):
    for hours in 2, 3:
        with Almanac(node.endpoint) as almanac:
            queue = almanac.queue(name, backoff=timedelta(hours=hours))
            queue.task(backoff=timedelta(days=1))(add)
            queue.sync()
            assert policy(almanac, name).backoff_max_ms == hours * 3_600_000


@pytest.mark.parametrize(
    ("old", "new", "field", "expected"),
    [
        ({"key_in_flight": 2}, {"ordered": True}, "key_in_flight", 0),
        ({"backoff": 60}, {"max_backoff": 30}, "backoff_ms", 30_000),
        ({}, {"attempts": 1_000_000}, "max_deliveries", 1_000_000),
    ],
)
def test_deploy_adjusts_the_settings_that_it_does_not_state(node, almanac, name, old, new, field, expected):
    almanac.queue(name, **old).sync()
    with Almanac(node.endpoint) as deployed:
        deployed.queue(name, **new).sync()
    assert getattr(policy(almanac, name), field) == expected


def test_worker_applies_what_its_code_states_and_nothing_else(almanac_node, until, logged):
    almanac, runs = almanac_node.client, []
    old = almanac.queue("q", rate="500/s", max_in_flight=3)
    for task in "kept", "removed":
        old.task(name=task, cron="@hourly", attempts=50)(lambda: runs.append(almanac.current_job().task))
    with almanac.start_serving([old]):
        old.reference("kept").enqueue().result(TIMEOUT)
        almanac_node.advance(timedelta(hours=1))
        until(lambda: "removed" in runs)
    almanac.put_schedule("q", "task.manual", cron="@daily")
    almanac.pause_schedule("q", "task.kept")
    almanac.call(api.Groups.Alter, api.GroupsAlterRequest(topic="q", group="workers", policy={"paused": True}))

    with Almanac(almanac_node.endpoint) as deployed:
        new = deployed.queue("q", rate="7/s", ordered=True)
        new.task(name="kept", cron="0 9 * * *")(lambda: None)
        new.sync()
        until(lambda: "task.removed" in logged())
        assert len(list(almanac.list_schedules("q"))) == 3
        new.sync(prune=True)
    group = policy(almanac, "q")
    assert (group.rate_events, group.max_in_flight, group.max_attempts, group.paused) == (7, 3, 50, True)
    assert [(rule.cron, rule.paused) for rule in almanac.list_schedules("q")] == [
        ("0 9 * * *", True),
        ("@daily", False),
    ]


def test_workers_and_producers_need_no_permission_to_manage(almanac_node):
    call = almanac_node.client.call

    def connect(user):
        token = call(api.Access.CreateToken, api.CreateTokenRequest(token=api.Token(name=user, user=user))).secret
        client = Almanac(almanac_node.endpoint, token=token)
        client.queue("q", retention=timedelta(days=1), rate="1000/m").task(name="t", cron="@yearly")(lambda: 7)
        client.queue("q").task(name="spaces", cron=" 0  3 * * MON ", time_zone="Europe/Berlin")(lambda: None)
        client.queue("q").task(name="year", cron="0 0 3 * * * *", time_zone="UTC")(lambda: None)
        return client

    for user in "publish", "subscribe":
        call(api.Access.CreateUser, api.CreateUserRequest(user=api.User(name=user, grants=[f"{user}:q"])))
    with connect("root") as root, connect("publish") as producer, connect("subscribe") as worker:
        root.call(api.Access.Set, api.AccessSetRequest(on=True))
        with pytest.raises(AlmanacError, match=r"^permission_denied"):
            worker.serve([worker.queue("q")])
        root.queue("q").sync()
        worker.start_serving([worker.queue("q")])
        assert producer.queue("q").reference("t").enqueue().result(TIMEOUT) == 7


def test_command_prunes_a_queue_without_tasks_only_if_it_is_named(node, almanac, name, tmp_path):
    queue = almanac.queue(name)
    queue.task(name="old", cron="@daily")(lambda: None)
    queue.sync()
    (tmp_path / "app.py").write_text(
        f"import almanac\nclient = almanac.Almanac({node.endpoint!r})\nclient.queue({name!r})"
    )
    command = [sys.executable, "-m", "almanac", "sync", "app", "--prune"]
    assert b"is skipped" in subprocess.run(command, cwd=tmp_path, capture_output=True, check=False).stderr
    assert list(almanac.list_schedules(name))
    subprocess.run([*command, "--queues", name], cwd=tmp_path, check=True)
    assert not list(almanac.list_schedules(name))


def test_mistakes_fail_before_any_request(proxy, proxied):
    queue = proxied.queue("q")
    task = queue.task()(add)
    for message, call in {
        "no option 'retries'": lambda: proxied.queue("a", retries=1),
        "no option 'countdown'": lambda: task.using(countdown=1),
        "100/s": lambda: proxied.queue("a", rate="fast"),
        "other options": lambda: proxied.queue("q", attempts=1),
        "must not exceed max_backoff": lambda: proxied.queue("a", backoff=2, max_backoff=1),
        "attempts must be": lambda: queue.task(name="a", attempts=0)(add),
        "already has a task": lambda: queue.task()(add),
        "missing a required": lambda: queue.task(name="a", cron="@daily")(add),
        "needs AsyncAlmanac": lambda: queue.task()(asyncio.sleep),
        "too many": lambda: task.enqueue(1, 2, 3),
        "as JSON": lambda: task.enqueue({1}),
        "`replace` needs": lambda: task.using(replace=True).enqueue(1),
        "of the queue 'b'": lambda: proxied.queue("b").enqueue_many([task.prepare(1)]),
        "share one id": lambda: queue.enqueue_many(task.using(id="x").prepare(n) for n in range(2)),
        "has no tasks": lambda: proxied.serve([proxied.queue("b")]),
        "queue/id": lambda: proxied.handle("17"),
        "only in a task": proxied.current_job,
    }.items():
        with pytest.raises((TypeError, ValueError, RuntimeError), match=message):
            call()
    assert not proxy.requests


APP = """
import os
from almanac import AsyncAlmanac
almanac = AsyncAlmanac({endpoint!r})
os.write(1, b"%d\\n" % os.getpid())
@almanac.queue({name!r}, ack_deadline=2).task()
async def parent():
    return os.getppid()
"""


@pytest.mark.parametrize(("ending", "status"), [(signal.SIGTERM, 0), (signal.SIGKILL, -signal.SIGKILL)])
def test_command_restarts_its_processes_and_leaves_none_behind(node, almanac, name, tmp_path, ending, status):
    (tmp_path / "app.py").write_text(APP.format(endpoint=node.endpoint, name=name))
    command = [sys.executable, "-m", "almanac", "worker", "app", "--processes", "2"]
    with subprocess.Popen(command, cwd=tmp_path, stdout=subprocess.PIPE) as supervisor:
        try:
            _, *children = [int(supervisor.stdout.readline()) for _ in range(3)]
            for child in children:
                os.kill(child, signal.SIGKILL)
            assert almanac.queue(name).reference("parent").enqueue().result(TIMEOUT) == supervisor.pid
        finally:
            supervisor.send_signal(ending)
        supervisor.communicate(timeout=TIMEOUT)  # The output ends only with the last child.
    assert supervisor.returncode == status


def test_command_waits_for_the_cluster_and_a_restart_keeps_later_settings(proxy, almanac, name, tmp_path):
    (tmp_path / "app.py").write_text(APP.format(endpoint=proxy.endpoint, name=name))
    proxy.faults["Level"] = lambda *_: None
    command = [sys.executable, "-m", "almanac", "worker", "app", "--processes", "1"]
    task = almanac.queue(name).reference("parent")
    with subprocess.Popen(command, cwd=tmp_path, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as supervisor:
        try:
            assert b"retries a failed setup" in supervisor.stderr.readline()
            proxy.faults.clear()
            _, child = [int(supervisor.stdout.readline()) for _ in range(2)]
            task.enqueue().result(TIMEOUT)
            almanac.create_group(name, "workers", ack_deadline=3)
            os.kill(child, signal.SIGKILL)
            supervisor.stdout.readline()
            task.enqueue().result(TIMEOUT)
        finally:
            supervisor.terminate()
        supervisor.communicate(timeout=TIMEOUT)
    assert policy(almanac, name).ack_deadline_ms == 3000


def test_options_are_never_dropped(almanac, name):
    queue = almanac.queue(name)
    task = queue.task(name="a")(lambda: None)
    task.using(headers={"x": "1"}).using(headers={"y": "2"}, id="j").enqueue()
    assert {"x", "y"} <= almanac.get_event(name, id="j").headers.keys()
    with almanac.start_serving([queue]), pytest.raises(ValueError, match="before serving"):
        queue.task(name="late", cron="@daily")(lambda: None)


def test_step_whose_value_cannot_be_stored_runs_once(almanac, name):
    queue, calls = almanac.queue(name), []
    task = queue.task(name="a")(lambda: almanac.current_job().step("s", lambda: calls.append(1) or object()))
    with almanac.start_serving([queue]), pytest.raises(JobError, match="the step 's'"):
        task.enqueue().result(60)
    assert calls == [1]


@pytest.mark.parametrize("key", ["zip", "é" * 2000], ids=["short", "long"])
def test_failure_names_its_task_job_step_and_line(almanac, name, logged, key):
    queue = almanac.queue(name, attempts=1)

    def look_up():
        return {}[key]

    task = queue.task(name="order")(lambda: almanac.current_job().step("label", look_up))
    almanac.start_serving([queue])
    handle = task.enqueue()
    with pytest.raises(JobError, match=f"job {handle}"):
        handle.result(TIMEOUT)
    error = error_of(handle)
    first, *frames = error.splitlines()
    assert first.startswith(f"KeyError: '{key[:100]}")
    assert first.endswith(' (in step "label")')
    assert frames[-1] == "    return {}[key]"
    assert all(__file__ in frame for frame in frames[::2])
    assert error == error_of(task.enqueue())
    assert f"""'{handle.id}' (order) of {name}/workers, attempt 1> failed (in step "label")""" in logged()


def test_handle_says_whether_its_job_was_dropped(proxy, proxied, name):
    queue = proxied.queue(name)
    task = queue.reference("t").using(id=17, delay=3600)
    proxy.script("Publish", lambda _, forward: forward() and None)
    assert task.enqueue().duplicate is False
    assert len(proxy.bodies("Publish")) == 2
    assert task.enqueue().duplicate is True
    assert task.using(replace=True).enqueue().duplicate is False
    handles = queue.enqueue_many([task.using(id=18).prepare(), task.prepare()])
    assert [handle.duplicate for handle in handles] == [False, True]
    assert proxied.transaction(lambda tx: task.using(transaction=tx).enqueue()).duplicate is None


def test_signal_commits_with_a_transaction(almanac, name):
    handle = almanac.queue(name).reference("t").enqueue()
    with pytest.raises(ZeroDivisionError):
        almanac.transaction(lambda tx: handle.send_signal("undone", transaction=tx) or 1 / 0)
    almanac.transaction(lambda tx: handle.send_signal("kept", transaction=tx))
    assert [handle.send_signal("undone"), handle.send_signal("kept")] == ["sent", "duplicate"]


def test_calls_that_bypass_the_outbox_name_it(almanac, name, logged):
    task = almanac.queue(name).reference("t")
    task.using(delay=1).enqueue().cancel()
    assert not logged()
    missing = almanac.handle(f"{name}/missing")
    for _ in range(2):
        assert missing.cancel() == "not_found"
    assert logged().count("still in the outbox") == 1
    for call in task.using, missing.cancel, lambda **options: missing.send_signal("go", **options):
        with pytest.raises(TypeError, match="survive a rollback"):
            call(database=None)
    with pytest.raises(AlmanacError, match=r"^not_found.*outbox.*database="):
        missing.send_signal("go")


def test_queue_has_its_partitions_or_warns(almanac, proxied, name, logged):
    almanac.queue(name, partitions=3).sync()
    assert not logged()
    proxied.queue(name, partitions=2).sync()
    assert "3 partitions instead of 2" in logged()


def test_worker_warns_about_an_unintended_endless_retention(almanac, proxied, topic, logged, until):
    proxied.queue(topic, retention=0).sync()
    assert not logged()
    queue = almanac.queue(topic)
    queue.task()(add)
    almanac.start_serving([queue])
    until(lambda: "keeps its finished jobs forever" in logged())


def test_cron_runs_without_overlap_do_not_pile_up(almanac_node):
    almanac = almanac_node.client
    queue = almanac.queue("q")
    queue.task(name="t", cron="@hourly", overlap=False)(lambda: None)
    queue.sync()
    almanac.put_schedule("q", "plain", cron="@hourly", overlap=False)
    almanac_node.advance(timedelta(hours=6))
    assert len(list(almanac.list_events("q", state="due"))) == 2
    assert [schedule.overlap for schedule in almanac.list_schedules("q")] == [False, False]

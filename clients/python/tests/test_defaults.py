"""Dead jobs stay, removed cron rules stop running, and a parent survives a change of queue."""

from datetime import timedelta

import pytest
from workflows import TIMEOUT, error_of

from almanac import Almanac, api

DAY_MS = 86_400_000
CRON = "0 0 1 1 *"
FAST = {"backoff": 0.1, "max_backoff": 0.1}


@pytest.fixture
def deployed(node):
    with Almanac(node.endpoint) as client:
        yield client


def enqueue_run(task):
    """Enqueue what a cron rule would."""
    return task.using(headers={"task-cron": "1"}).enqueue()


@pytest.mark.parametrize(
    ("stored_days", "options", "expected_days"),
    [(30, {}, 0), (30, {"dead_retention": timedelta(days=30)}, 30), (14, {}, 14)],
)
def test_worker_removes_only_the_old_dead_retention(almanac, name, stored_days, options, expected_days):
    queue = almanac.queue(name, **options)
    queue.sync()
    policy = {"dead_retention_ms": stored_days * DAY_MS}
    almanac.call(api.Groups.Alter, api.GroupsAlterRequest(topic=name, group="workers", policy=policy))
    queue.sync()
    described = almanac.call(api.Groups.Describe, api.GroupsDescribeRequest(topic=name, group="workers"))
    assert described.group.policy.dead_retention_ms == expected_days * DAY_MS


@pytest.mark.parametrize("kind", ["task", "workflow"])
def test_run_of_an_unstated_rule_fails_until_a_worker_states_it(almanac, deployed, name, until, kind):
    older, newer = almanac.queue(name, **FAST), deployed.queue(name, **FAST)
    task = getattr(older, kind)(name="purge", attempts=1)(lambda *_: "older")
    getattr(newer, kind)(name="purge", attempts=1, cron=CRON)(lambda *_: "newer")
    with almanac.start_serving([older]):
        assert task.enqueue().result(TIMEOUT) == "older"
        run = enqueue_run(task)
        until(lambda: run.info().failures >= 2)
    assert "'task.purge'" in run.info().error
    assert "--prune" in run.info().error
    with deployed.start_serving([newer]):
        assert run.result(TIMEOUT) == "newer"


def test_started_run_outlives_its_rule(almanac, deployed, name, until):
    def report(flow):
        flow.receive("go")
        return "done"

    older, newer = almanac.queue(name), deployed.queue(name)
    workflow = older.workflow(cron=CRON)(report)
    newer.workflow()(report)
    older.sync()
    with almanac.start_serving([older]):
        run = enqueue_run(workflow)
        until(lambda: run.info().status == "snoozed")
    with deployed.start_serving([newer]):
        run.send_signal("go")
        assert run.result(TIMEOUT) == "done"
    assert almanac.get_schedule(name, "task.report")


@pytest.fixture
def outgrown(almanac, name, until):
    """A parent that waits for a child in one queue, while its code names another."""
    parents, old, wide = (almanac.queue(name + suffix) for suffix in ("", "-old", "-wide"))
    old.task(name="child")(lambda: "old")
    wide.task(name="child")(lambda: "copy")
    current = [old]

    @parents.workflow(attempts=1)
    def parent(flow):
        return flow.run_all("all", [current[0].reference("child").prepare()])

    with almanac.start_serving([parents]):
        handle = parent.enqueue()
        until(lambda: handle.info().status == "snoozed")
        yield handle, old, wide, lambda: current.insert(0, wide)


@pytest.mark.parametrize("exists", [False, True])
def test_parent_finds_children_in_the_queue_of_its_history(almanac, outgrown, exists):
    handle, old, wide, switch = outgrown
    if exists:
        wide.sync()
    switch()
    with almanac.start_serving([old]):
        assert handle.result(TIMEOUT) == ["old"]


def test_parent_cancels_children_in_the_queue_of_its_history(outgrown):
    handle, old, _, switch = outgrown
    switch()
    handle.cancel()
    error_of(handle, "cancelled")
    assert old.jobs.count(state="ready") == 0


def test_parent_prefers_restored_children(almanac, outgrown):
    handle, old, wide, switch = outgrown
    [original] = almanac.list_events(old.name, state="all")
    wide.reference("child").using(id=original.id).enqueue()
    switch()
    with almanac.start_serving([wide]):
        assert handle.result(TIMEOUT) == ["copy"]

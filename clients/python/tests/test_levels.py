"""The client requires a feature level, and checks the newer fields of its requests."""

import asyncio

import pytest

from almanac import AlmanacError, AsyncAlmanac, NewEvent, api
from almanac._transport import levels

OLD_CLUSTER = r"(?s)^unimplemented.*has level 8.*upgrade all nodes to 0\.5\.0.*almanac cluster finalize"
UNIQUE = {"id": "j", "unique": "unfinished"}


def report_level(proxy, level):
    proxy.faults["Level"] = lambda _, forward: (forward()[0], api.LevelResponse(level=level).SerializeToString())


def asked_levels(proxy):
    return [api.LevelRequest.FromString(body).at_least for body in proxy.bodies("Level")]


def test_client_rejects_an_old_cluster_until_its_finalization(proxy, proxied, topic):
    report_level(proxy, 8)
    with pytest.raises(AlmanacError, match=OLD_CLUSTER):
        proxied.put(topic, "x")
    with pytest.raises(AlmanacError, match=OLD_CLUSTER):
        proxied.work(topic, "g", print)
    assert {method for method, _, _ in proxy.requests} == {"Level"}

    report_level(proxy, 9)
    proxied.put(topic, "x")
    proxied.publish(topic, **UNIQUE)
    # With `at_least`, a node that has just started waits until it knows the level.
    assert asked_levels(proxy) == [9, 9, 9]


def test_concurrent_calls_share_a_rejection(proxy):
    async def main():
        async with AsyncAlmanac(proxy.endpoint) as client:
            return await asyncio.gather(*(client.get("key") for _ in range(10)), return_exceptions=True)

    report_level(proxy, 8)
    assert [error.reason for error in asyncio.run(main())] == ["unimplemented"] * 10
    assert asked_levels(proxy) == [9]


def test_client_waits_for_a_node_that_does_not_know_the_level(proxy, proxied):
    proxy.script("Level", lambda *_: (503, b'{"reason": "unavailable", "error": "not yet"}'))
    assert proxied.get("missing") is None


def test_request_for_the_time_does_not_check_the_level_again(proxy, proxied, name, monkeypatch):
    proxied.get(name)
    report_level(proxy, 1)
    monkeypatch.setattr("almanac._transport.session.RequestIds.ready", property(lambda _: len(asked_levels(proxy)) > 1))
    proxied.put(name, "x")
    assert asked_levels(proxy) == [9, 0]


@pytest.mark.parametrize("option", ["attempts", "expires"])
def test_limits_of_a_job_are_refused_below_level_10(proxy, proxied, name, option):
    report_level(proxy, 9)
    queue = proxied.queue(name)
    task = queue.reference("t", workflow=True).using(**{option: 5})
    for call in (
        task.enqueue,
        lambda: queue.enqueue_many([task.prepare()]),
        lambda: proxied.transaction(lambda tx: task.using(transaction=tx).enqueue()),
        lambda: task.using(id="a").signal_or_start("s", None),
    ):
        with pytest.raises(AlmanacError, match=f"`{option}` needs feature level 10.*cluster finalize"):
            call()
    assert not proxy.bodies("Publish") + proxy.bodies("Commit")
    report_level(proxy, 10)
    assert task.enqueue().duplicate is False


def test_stats_and_expiring_cron_rules_are_refused_below_level_10(proxy, proxied, name):
    report_level(proxy, 9)
    queue = proxied.queue(name)
    queue.task(name="tick", cron="@daily", expires=60)(lambda: None)
    for call in queue.stats, queue.sync:
        with pytest.raises(AlmanacError, match="needs feature level 10"):
            call()


def test_refused_job_does_not_fail_its_batch(proxy, name):
    async def main():
        async with AsyncAlmanac(proxy.endpoint) as client:
            task = client.queue(name).reference("t")
            await task.enqueue()
            return await asyncio.gather(task.using(expires=1).enqueue(), task.enqueue(), return_exceptions=True)

    report_level(proxy, 9)
    refused, accepted = asyncio.run(main())
    assert (refused.reason, accepted.duplicate) == ("unimplemented", False)


@pytest.fixture
def level_9_is_new(monkeypatch):
    monkeypatch.setattr(levels, "MIN_LEVEL", 8)
    levels._has_newer_fields.cache_clear()
    yield
    levels._has_newer_fields.cache_clear()


@pytest.mark.usefixtures("level_9_is_new")
def test_newer_field_is_not_sent_below_its_level(proxy, proxied, topic):
    report_level(proxy, 8)
    for call in (
        proxied.queue(topic).reference("sync").using(**UNIQUE).enqueue,
        lambda: proxied.publish(topic, **UNIQUE),
        lambda: proxied.publish_many(topic, [NewEvent(), NewEvent(**UNIQUE)]),
        lambda: proxied.transaction(lambda tx: tx.publish(topic, **UNIQUE)),
    ):
        with pytest.raises(AlmanacError, match=r"(?s)unique_while_unfinished needs feature level 9.*cluster finalize"):
            call()
    assert not proxy.bodies("Publish") + proxy.bodies("Commit")
    assert proxied.publish(topic).outcome == "published"
    report_level(proxy, 9)
    assert proxied.publish(topic, **UNIQUE).outcome == "published"

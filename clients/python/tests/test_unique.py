"""Jobs and events whose ID is taken only while they are unfinished."""

import asyncio
import json
from unittest import mock

import pytest
from workflows import TIMEOUT, error_of, fail

from almanac import AlmanacError, AsyncAlmanac, GiveUp, NewEvent, UnknownOutcomeError, api

UNIQUE = {"id": "user-17", "unique": "unfinished"}


def not_found(*_):
    return 404, json.dumps({"error": "no such topic", "reason": "not_found"}).encode()


def lose_response(_, forward):
    forward()


def test_id_is_taken_until_the_job_ends_and_handles_follow_the_newest(almanac, name):
    queue = almanac.queue(name)
    echo = queue.task(name="echo")(lambda n: n).using(**UNIQUE, key="k")
    first = echo.enqueue(1)
    assert (first.duplicate, echo.enqueue(2).duplicate) == (False, True)
    with almanac.start_serving([queue]):
        assert first.result(TIMEOUT) == 1
        assert not echo.enqueue(3).duplicate
        assert first.result(TIMEOUT) == 3


def test_dead_task_does_not_block_a_unique_enqueue(almanac_node):
    queue = almanac_node.client.queue("q")
    backup = queue.task(name="backup")(lambda fails: fail(GiveUp("no")) if fails else "done").using(**UNIQUE)
    with almanac_node.serve([queue]):
        error_of(backup.enqueue(True))
        almanac_node.advance(8 * 86_400)
        again = backup.enqueue(False)
        assert (again.duplicate, again.result(TIMEOUT)) == (False, "done")


def test_asyncio_client_publishes_and_commits_with_the_option(node, topic):
    async def main():
        async with AsyncAlmanac(node.endpoint) as client:
            task = client.queue(topic).reference("sync").using(**UNIQUE)
            options = {**UNIQUE, "headers": {"task": "sync"}}

            async def publish(tx):
                return tx.publish(topic, **options)

            async def single():
                return (await client.publish(topic, **options)).outcome

            async def many():
                return (await client.publish_many(topic, [NewEvent(**options)]))[0].outcome

            async def committed():
                return (await client.transaction(publish)).outcome

            handle = await task.enqueue()
            for way in single, many, committed:
                assert await way() == "duplicate"
                await handle.cancel()
                assert await way() == "published"
            await handle.cancel()
            await client.transaction(lambda tx: task.using(transaction=tx).enqueue())
            assert (await handle.info()).status == "ready"

    asyncio.run(main())


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"unique": "unfinished"}, "needs an `id`"),
        ({**UNIQUE, "replace": True}, "only one of them"),
        ({"id": "a", "unique": True}, "must be 'unfinished'"),
        ({"id": "a", "unique": ""}, "must be 'unfinished'"),
    ],
)
def test_invalid_options_send_nothing(proxy, proxied, name, options, message):
    task = proxied.queue(name).reference("sync").using(**options)
    for call in (
        task.enqueue,
        task.prepare,
        lambda: proxied.publish(name, **options),
        lambda: proxied.publish_many(name, [NewEvent(**options)]),
        lambda: proxied.transaction(lambda tx: tx.publish(name, **options)),
    ):
        with pytest.raises(ValueError, match=message):
            call()
    assert not proxy.requests


def test_outbox_refuses_the_option(almanac, name):
    database = mock.Mock()
    with pytest.raises(ValueError, match="would merge successive jobs"):
        almanac.queue(name).reference("sync").using(**UNIQUE, database=database).enqueue()
    assert not database.mock_calls


def test_children_refuse_the_option(almanac, name):
    queue = almanac.queue(name)
    child = queue.reference("sync").using(**UNIQUE)
    workflow = queue.workflow(name="workflow")(lambda flow: flow.run_all("all", [child.prepare()]))
    with almanac.start_serving([queue]):
        assert "a child must not have `unique`" in error_of(workflow.enqueue())


@pytest.mark.parametrize("way", ["enqueue", "enqueue_many", "transaction"])
def test_retry_starts_no_second_job_after_the_first_has_ended(almanac, proxy, proxied, name, way):
    queue = almanac.queue(name)
    queue.task(name="sync")(lambda: None)
    task = proxied.queue(name).reference("sync").using(**UNIQUE)
    ways = {
        "enqueue": task.enqueue,
        "enqueue_many": lambda: proxied.queue(name).enqueue_many([task.prepare()]),
        "transaction": lambda: proxied.transaction(lambda tx: task.using(transaction=tx).enqueue()),
    }

    def lose_response_after_the_end(_, forward):
        forward()
        almanac.handle(f"{name}/user-17").result(TIMEOUT)

    method = "Commit" if way == "transaction" else "Publish"
    proxy.script(method, lose_response_after_the_end)
    with almanac.start_serving([queue]):
        ways[way]()
    assert len(proxy.bodies(method)) > 1
    assert len(list(almanac.list_events(name, state="all"))) == 1


def test_unknown_outcome_is_neither_split_nor_sent_to_a_new_queue(proxy, name):
    async def main():
        async with AsyncAlmanac(proxy.endpoint) as client:
            queue = client.queue(name)
            await queue.sync()
            tasks = [queue.reference("sync").using(id=id, unique="unfinished") for id in "ab"]
            return await asyncio.gather(*(task.enqueue() for task in tasks), return_exceptions=True)

    proxy.script("Publish", lose_response, not_found)
    assert [type(outcome) for outcome in asyncio.run(main())] == [UnknownOutcomeError] * 2
    requests = [api.PublishRequest.FromString(body) for body in proxy.bodies("Publish")]
    assert [(len(each.events), each.request_id.number) for each in requests] == [(2, requests[0].request_id.number)] * 2


def test_partly_accepted_batch_is_not_sent_to_a_new_queue(proxy, proxied, name):
    def fail_second(_, forward):
        response = api.PublishResponse.FromString(forward()[1])
        response.results[1].CopyFrom(api.Published(error=api.Error(detail=api.ErrorDetail(reason="not_found"))))
        return 200, response.SerializeToString()

    queue = proxied.queue(name)
    task = queue.reference("sync")
    proxy.script("Publish", fail_second)
    with pytest.raises(AlmanacError) as raised:
        queue.enqueue_many([task.using(**UNIQUE).prepare(), task.prepare()])
    assert raised.value.results[0].outcome == "published"
    assert len(proxy.bodies("Publish")) == 1

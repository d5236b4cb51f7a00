import asyncio
import uuid
from datetime import timedelta

import pytest

from almanac import AlmanacError, AsyncAlmanac, NewEvent, Snooze, api


def test_existing_topic_and_group_get_only_the_stated_settings(almanac, topic):
    def policy_after(**settings):
        almanac.create_group(topic, "g", **settings)
        return almanac.call(api.Groups.Describe, api.GroupsDescribeRequest(topic=topic, group="g")).group.policy

    policy_after(max_attempts=3, key_in_flight=5)
    policy = policy_after(max_in_flight=1)
    assert (policy.max_in_flight, policy.max_attempts, policy.mode) == (1, 3, api.GROUP_MODE_SHARED)
    assert policy_after(ordered=True).mode == policy_after().mode == api.GROUP_MODE_ORDERED
    assert policy_after(ordered=False).mode == api.GROUP_MODE_SHARED
    assert policy_after(backoff=600).backoff_max_ms == 600_000
    assert policy_after(max_backoff=60).backoff_ms == 60_000

    almanac.create_topic(topic, retention=60)
    almanac.create_topic(topic)
    with pytest.raises(AlmanacError, match="has 1 partitions, which cannot change to 2"):
        almanac.create_topic(topic, partitions=2, retention=1)
    assert almanac.call(api.Events.DescribeTopic, api.DescribeTopicRequest(name=topic)).topic.retention_ms == 60_000


@pytest.mark.parametrize("id", [0, 17, uuid.UUID(int=5)])
def test_id_can_be_a_number_or_a_uuid(almanac, topic, id):
    almanac.publish(topic, id=id, delay=60)
    assert almanac.get_event(topic, id=str(id)).id == str(id)
    assert almanac.cancel(topic, id=id) == "cancelled"


def test_negative_delay_means_now(almanac, topic):
    first = almanac.publish(topic, delay=timedelta(milliseconds=-3))
    assert first.due <= almanac.publish(topic).due
    assert Snooze(-0.003).delay_ms == 0


def test_transaction_cancels_a_due_event(almanac, topic):
    almanac.publish(topic, id="due")
    almanac.transaction(lambda tx: tx.cancel(topic, id="due", if_unfinished=True))
    assert almanac.cancel(topic, id="due") == "already_cancelled"


def test_start_applies_only_to_a_new_group(almanac, topic, logged, until):
    almanac.create_group(topic, "g")
    almanac.publish(topic, "early")
    almanac.create_group(topic, "g", start="latest")
    seen = []
    with almanac.start_worker(topic, "g", lambda job: seen.append(job.text())):
        assert until(lambda: seen) == ["early"]
    assert not logged()


def test_batches_of_asyncio_take_asynchronous_iterables_and_refuse_awaitables(node, topic):
    async def stream(item):
        for _ in range(2):
            yield item

    async def main():
        async with AsyncAlmanac(node.endpoint) as client:
            queue = client.queue(topic)
            assert len(await client.publish_many(topic, stream(NewEvent()))) == 2
            assert len(await queue.enqueue_many(stream(queue.reference("t").prepare()))) == 2
            with pytest.raises(TypeError, match="not iterable"):
                await queue.enqueue_many(coroutine := asyncio.sleep(0, []))
            coroutine.close()

    asyncio.run(main())

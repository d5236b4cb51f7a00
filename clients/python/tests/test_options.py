import uuid
from datetime import timedelta
from functools import partial

import pytest

from almanac import AlmanacError, Snooze, api


def test_other_settings_cause_a_warning_or_an_update(almanac, topic, logged, until):
    create_topic, create_group = partial(almanac.create_topic, topic), partial(almanac.create_group, topic, "g")
    create_group(max_attempts=3)
    for _ in range(2):
        create_topic(retention=60)
    create_group(max_in_flight=1)
    until(lambda: "max_in_flight 0 instead of 1" in logged())
    assert logged().count("retention 0 ms instead of 60000 ms") == 1

    create_topic(retention=60, update=True)
    create_group(max_in_flight=1, update=True)
    topics = almanac.call(api.Events.ListTopics, api.ListTopicsRequest()).topics
    assert [each.retention_ms for each in topics if each.name == topic] == [60_000]
    policy = almanac.call(api.Groups.Describe, api.GroupsDescribeRequest(topic=topic, group="g")).group.policy
    assert (policy.max_in_flight, policy.max_attempts) == (1, 3)
    for create in partial(create_topic, partitions=2), partial(create_group, ordered=True):
        with pytest.raises(AlmanacError, match="cannot change"):
            create(update=True)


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


def test_other_start_of_an_existing_group_is_reported(almanac, topic, logged):
    for group, first in ("same", "latest"), ("other", "earliest"):
        almanac.create_group(topic, group, start=first)
        almanac.create_group(topic, group, start="latest")
        assert ("another start" in logged()) == (group == "other")

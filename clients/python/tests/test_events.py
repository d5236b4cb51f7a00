import asyncio
from datetime import datetime, timedelta, timezone

import pytest
from opentelemetry.sdk.trace import TracerProvider

from almanac import AlmanacError, AsyncAlmanac, NewEvent, api, quote
from almanac._transport.session import Session
from almanac.testing import DevNode


def publish_together(endpoint, topic, *options):
    async def publish():
        async with AsyncAlmanac(endpoint) as almanac:
            calls = [almanac.publish(topic, n, **each) for n, each in enumerate(options)]
            return await asyncio.gather(*calls, return_exceptions=True)

    return asyncio.run(publish())


def test_concurrent_publishes_share_a_request(almanac, proxy, topic):
    results = publish_together(proxy.endpoint, topic, *[{}] * 50)
    assert len(proxy.bodies("Publish")) == 1
    assert [almanac.get_event(topic, result.ref).json() for result in results] == list(range(50))


def test_listing_closes_its_stream(monkeypatch, node, topic):
    stream, streams = Session.stream, []
    monkeypatch.setattr(Session, "stream", lambda *args: streams.append(stream(*args)) or streams[-1])

    async def main():
        async with AsyncAlmanac(node.endpoint) as almanac:
            await almanac.publish(topic, delay=3600)
            assert len([event async for event in almanac.list_events(topic)]) == 1
            assert [each.ag_frame for each in streams] == [None]

    asyncio.run(main())


def test_invalid_event_fails_only_its_caller(almanac, node, topic):
    guards = None, "not a guard", None, "key absent", None
    options = [{"only_if": guard, "delay": 3600} for guard in guards]
    options[3]["keyspace"] = "missing"
    results = publish_together(node.endpoint, topic, *options)
    assert [getattr(result, "reason", "") for result in results] == ["", "invalid_argument", "", "not_found", ""]
    assert [event.json() for event in almanac.list_events(topic)] == [0, 2, 4]


def test_publish_many_reports_each_result(almanac, topic):
    almanac.call(api.Events.AlterTopic, api.AlterTopicRequest(name=topic, max_event_bytes=100))
    with pytest.raises(AlmanacError, match=r"^too_large") as failure:
        almanac.publish_many(topic, [NewEvent("small"), NewEvent(bytes(200))])
    assert failure.value.results[0].outcome == "published"
    assert failure.value.results[1].reason == "too_large"


def test_event_keeps_its_fields(almanac, topic):
    due = datetime(2099, 1, 1, microsecond=1, tzinfo=timezone(timedelta(hours=2)))
    almanac.publish(topic, "old", id="a", key=b"\xff", delay=3600)
    published = almanac.publish(topic, "new", id="a", key=b"\xff", at=due, headers={"h": "é"}, replace=True)
    assert (published.outcome, published.due) == ("replaced", due.replace(microsecond=1000))
    event = almanac.get_event(topic, id="a", key=b"\xff")
    assert (event.text(), event.headers, event.due) == ("new", {"h": "é".encode()}, published.due)
    assert almanac.reschedule(topic, published.ref, delay=7200, payload="") == "moved"
    assert almanac.get_event(topic, published.ref).payload == b""
    assert almanac.cancel(topic, id="b") == "not_found"


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"at": datetime.fromisoformat("2099-01-01")}, "must have a time zone"),
        ({"delay": "30m"}, "must be a timedelta"),
        ({"delay": 0, "at": datetime.now(timezone.utc)}, "must not both be set"),
        ({"only_if": ""}, "must not be empty"),
        ({"key": 17}, "expected str or bytes"),
        ({"countdown": 1}, "countdown"),
    ],
)
def test_publish_rejects_bad_options(almanac, options, message):
    with pytest.raises((TypeError, ValueError), match=message):
        almanac.publish("topic", **options)


def test_time_advances_to_guards_and_schedules():
    start = datetime(2030, 1, 1, 12, tzinfo=timezone.utc)
    with DevNode(at=start) as node:
        almanac, word = node.client, "a \"b\" \\ and 'c' “🗓”\n".encode() + b"\xff"
        almanac.create_topic("t", partitions=1)
        almanac.put(word, word)
        almanac.publish("t", delay=3600, id="true", only_if=f"{quote(word)} value = {quote(word)}")
        almanac.publish("t", delay=7200, id="false", only_if=f"{quote(word)} absent")
        almanac.put_schedule("t", "daily", {"n": 1}, cron="0 9 * * *", time_zone="Europe/Berlin")
        assert node.advance_to_next() >= start + timedelta(hours=1)
        assert node.advance_to(start + timedelta(days=2)) <= node.now()
        assert [almanac.get_event("t", id=id).state for id in ("true", "false")] == ["due", "skipped"]
        assert [event.json() for event in almanac.list_events("t", state="due", key="daily")] == [{"n": 1}] * 2
        almanac.pause_schedule("t", "daily")
        almanac.resume_schedule("t", "daily")
        assert almanac.get_schedule("t", "daily").next_run == datetime(2030, 1, 4, 8, tzinfo=timezone.utc)
        almanac.delete_schedule("t", "daily")
        assert not list(almanac.list_schedules("t"))


def test_creation_is_idempotent(almanac, topic):
    almanac.create_topic(topic)
    almanac.create_group(topic, "g", ordered=True, max_attempts=2, start="latest")
    almanac.create_group(topic, "g")
    [group] = almanac.call(api.Groups.List, api.GroupsListRequest(topic=topic)).groups
    assert (group.policy.mode, group.policy.max_attempts) == (api.GROUP_MODE_ORDERED, 2)


def test_generic_call_does_not_reuse_a_request_id(almanac, topic):
    request = api.PublishRequest(topic=topic, events=[api.NewEvent(delay_ms=3_600_000)])
    for _ in range(2):
        almanac.call(api.Events.Publish, request)
    assert sum(len(chunk.events) for chunk in almanac.stream(api.Events.List, api.EventsListRequest(topic=topic))) == 2
    with pytest.raises(TypeError, match=r"takes api\.GetRequest"):
        almanac.call(api.KV.Get, request)


def test_trace_reaches_the_node_and_the_handler(proxy, proxied, almanac, topic, until):
    with TracerProvider().get_tracer("test").start_as_current_span("caller") as span:
        proxied.publish(topic, delay=3600)
        publish_together(proxy.endpoint, topic, {"delay": 3600}, {"delay": 3600})
    alone, shared = (headers["traceparent"] for method, headers, _ in proxy.requests if method == "Publish")
    assert (alone.split("-")[2], shared) == (f"{span.get_span_context().span_id:016x}", None)
    assert [event.traceparent for event in api.PublishRequest.FromString(proxy.bodies("Publish")[1]).events] == [
        alone
    ] * 2

    # A node that traces would have set this header.
    almanac.publish_many(topic, [NewEvent(headers={"traceparent": alone}), NewEvent()])
    jobs = []
    with almanac.start_worker(topic, "g", jobs.append):
        until(lambda: len(jobs) == 2)
    assert [[link.context.span_id for link in job.trace_links] for job in jobs] == [
        [span.get_span_context().span_id],
        [],
    ]


def test_group_limits_reach_the_cluster(almanac, topic):
    almanac.create_group(topic, "g", max_in_flight=20, rate_events=0.5, key_in_flight=3)
    policy = almanac.call(api.Groups.Describe, api.GroupsDescribeRequest(topic=topic, group="g")).group.policy
    assert (policy.max_in_flight, policy.rate_events, policy.key_in_flight) == (20, 0.5, 3)

import asyncio
import threading
from unittest import mock

import pytest
from workflows import TIMEOUT, error_of, fail, retry

from almanac import AlmanacError, AsyncAlmanac, UnknownOutcomeError, api


def declare_chat(queue):
    """The workflow returns its argument and its messages. Its ordering key selects a partition."""

    @queue.workflow()
    def chat(flow, greeting="hello"):
        seen = [greeting]
        while (message := flow.receive("message").value) != "bye":
            seen.append(message)
        return seen

    return chat.using(id="chat-17", key="user-17")


def signals_of(almanac, queue, key=b""):
    event = api.EventRef(message_id="chat-17", ordering_key=key)
    request = api.RecordsDescribeRequest(topic=queue, group="workers", event=event, steps=True)
    return [signal.value for signal in almanac.call(api.Records.Describe, request).record.signals]


def answer_late(*_):
    return 200, api.RecordsSignalResponse(outcome=api.RECORD_OUTCOME_LATE).SerializeToString()


def test_signal_reaches_a_new_a_waiting_and_an_ended_chat(almanac, name, until):
    queue = almanac.queue(name)
    chat = declare_chat(queue)
    with almanac.start_serving([queue]):
        new = chat.signal_or_start("message", "new", "first")
        until(lambda: new.info().status == "snoozed")
        waiting = chat.signal_or_start("message", "waiting", "ignored")
        waiting.send_signal("message", "bye")
        assert new.result(TIMEOUT) == ["first", "new", "waiting"]
        ended = chat.signal_or_start("message", "ended", greeting="second")
        ended.send_signal("message", "bye")
        assert ended.result(TIMEOUT) == ["second", "ended"]
    assert [handle.duplicate for handle in (new, waiting, ended)] == [False, True, False]


def test_another_group_does_not_hold_the_id_of_a_finished_chat(almanac, name):
    queue = almanac.queue(name)
    chat = declare_chat(queue)
    with almanac.start_serving([queue]):
        queue.sync()
        almanac.create_group(name, "audit")
        chat.signal_or_start("message", "bye").result(TIMEOUT)
    assert not chat.signal_or_start("message", "again").duplicate


def test_concurrent_callers_start_one_run_and_store_each_signal_once(node, almanac, name):
    async def call(number):
        async with AsyncAlmanac(node.endpoint) as client:
            chat = client.queue(name).reference("chat", workflow=True).using(id="chat-17", key="user-17")
            return await chat.signal_or_start("message", number)

    async def main():
        return await asyncio.gather(*map(call, range(20)))

    queue = almanac.queue(name)
    chat = declare_chat(queue)
    with almanac.start_serving([queue]):
        assert [handle.duplicate for handle in asyncio.run(main())].count(False) == 1
        assert sorted(chat.signal_or_start("message", "bye").result(TIMEOUT)[1:]) == list(range(20))
    assert len(list(almanac.list_events(name, state="all"))) == 1


def test_chat_that_ends_before_the_signal_starts_again(almanac, proxy, proxied, name):
    queue = almanac.queue(name)
    first = declare_chat(queue).enqueue("first")

    def end_chat_first(_, forward):
        first.send_signal("message", "bye")
        first.result(TIMEOUT)
        return forward()

    proxy.script("Signal", end_chat_first)
    with almanac.start_serving([queue]):
        second = declare_chat(proxied.queue(name)).signal_or_start("message", "late", "second")
        second.send_signal("message", "bye")
        assert (second.duplicate, second.result(TIMEOUT)) == (False, ["second", "late"])


def test_queue_that_is_deleted_before_the_signal_is_created_again(almanac, proxy, proxied, name):
    def delete_queue_first(_, forward):
        almanac.call(api.Events.DeleteTopic, api.DeleteTopicRequest(name=name))
        return forward()

    proxy.script("Signal", delete_queue_first)
    declare_chat(proxied.queue(name)).using(key=None).signal_or_start("message", 1)
    assert signals_of(almanac, name) == [b"1"]


def test_signal_needs_no_group(almanac, proxy, proxied, topic):
    proxy.faults["Create"] = lambda *_: (403, b'{"error": "denied", "reason": "permission_denied"}')
    chat = declare_chat(proxied.queue(topic))
    assert [chat.signal_or_start("message", number).duplicate for number in range(2)] == [False, True]


def test_retried_signal_does_not_reach_the_next_run_too(almanac, proxy, proxied, name):
    queue = almanac.queue(name)
    chat = declare_chat(queue)
    restarted = threading.Event()

    def lose_response_and_start_next_run(_, forward):
        forward()
        chat.signal_or_start("message", "bye").result(TIMEOUT)
        chat.using(unique="unfinished").enqueue("second")
        restarted.set()

    proxy.script("Signal", lose_response_and_start_next_run)
    with almanac.start_serving([queue]):
        declare_chat(proxied.queue(name)).signal_or_start("message", "once")
        assert restarted.wait(TIMEOUT)
        assert chat.signal_or_start("message", "bye").result(TIMEOUT) == ["second"]


def test_signal_with_an_unknown_outcome_is_reported(proxy, proxied, name):
    proxy.script("Signal", lambda *_: None, lambda *_: (404, b'{"error": "gone", "reason": "not_found"}'))
    with pytest.raises(UnknownOutcomeError):
        declare_chat(proxied.queue(name)).signal_or_start("message", "once")
    assert len({api.RecordsSignalRequest.FromString(body).request_id.number for body in proxy.bodies("Signal")}) == 1


def test_repetition_ends_at_the_timeout(monkeypatch, proxy, proxied, name):
    pauses = iter([0.001, 30])  # The second pause would end after the client's timeout.
    monkeypatch.setattr("almanac._tasks.signal_or_start.backoff", lambda _: next(pauses))
    proxy.faults["Signal"] = answer_late
    with pytest.raises(AlmanacError, match=r"deadline_exceeded: the signal was not stored"):
        declare_chat(proxied.queue(name)).signal_or_start("message", "late")
    assert len({api.RecordsSignalRequest.FromString(body).request_id.number for body in proxy.bodies("Signal")}) == 3


@pytest.mark.parametrize("remedy", ["retry", "cancel"])
def test_dead_workflow_gets_no_signal_until_the_remedy(almanac, name, remedy):
    queue = almanac.queue(name)
    broken = True
    chat = queue.workflow(name="chat")(lambda flow: fail() if broken else flow.receive("message").value)
    chat = chat.using(id="chat-17")
    with almanac.start_serving([queue]):
        dead = chat.enqueue()
        error_of(dead)
        with pytest.raises(AlmanacError, match=r"^workflow_dead: .* \(retry it"):
            chat.signal_or_start("message", "refused")
        assert not signals_of(almanac, name)
        broken = False
        if remedy == "retry":
            retry(almanac, dead)
        else:
            dead.cancel(force=True)
        assert chat.signal_or_start("message", "accepted").result(TIMEOUT) == "accepted"


def test_cancelling_workflow_gets_no_signal(almanac, name, until):
    queue = almanac.queue(name)
    chat = queue.workflow(name="chat")(lambda flow: flow.receive("message").value).using(id="chat-17")
    with almanac.start_serving([queue]):
        handle = chat.enqueue()
        until(lambda: handle.info().status == "snoozed")
    handle.cancel()
    with pytest.raises(AlmanacError, match=r"^workflow_cancelling"):
        chat.signal_or_start("message", "refused")
    assert not signals_of(almanac, name)
    with almanac.start_serving([queue]):
        error_of(handle, "cancelled")
        assert chat.signal_or_start("message", "accepted").result(TIMEOUT) == "accepted"


def test_signal_after_the_last_receive_restarts_the_workflow(almanac, name, caplog):
    queue = almanac.queue(name)
    returning = threading.Event()
    may_return = threading.Event()

    @queue.workflow()
    def chat(flow, run):
        message = flow.receive("message").value
        flow.step("last", lambda: returning.set() or may_return.wait(TIMEOUT))
        return [run, message]

    with almanac.start_serving([queue]):
        chat.using(id="chat-17").signal_or_start("message", "first", 0)
        assert returning.wait(TIMEOUT)
        handle = chat.using(id="chat-17").signal_or_start("message", "second", run=1)
        may_return.set()
        assert (handle.duplicate, handle.result(TIMEOUT)) == (True, [1, "second"])
    assert "unread" not in caplog.text


def test_workflow_that_never_receives_the_signal_is_dead(almanac, name):
    queue = almanac.queue(name)
    deaf = queue.workflow(name="deaf")(lambda flow: "done")
    handle = deaf.using(id="chat-17").signal_or_start("message", "unread")
    with almanac.start_serving([queue]):
        assert "signalOrStart" in error_of(handle)


def test_arguments_that_no_restart_could_have_are_refused(almanac, name):
    with pytest.raises(ValueError, match="the limit is"):
        declare_chat(almanac.queue(name)).signal_or_start("message", 1, "x" * 255 * 1024)


def test_task_that_holds_the_id_does_not_drop_a_signal_silently(almanac, name):
    queue = almanac.queue(name)
    queue.reference("task").using(id="chat-17", key="user-17").enqueue().send_signal("message")
    with pytest.raises(AlmanacError, match="another task"):
        declare_chat(queue).signal_or_start("message", "dropped")


def test_invalid_calls_send_nothing(proxy, proxied, name):
    queue = proxied.queue(name)
    chat = declare_chat(queue)
    calls = {
        "needs a workflow": lambda: queue.reference("task").using(id="a").signal_or_start("m", 1),
        r"needs `using\(id": lambda: chat.using(id=None).signal_or_start("m", 1),
        "without `replace`": lambda: chat.using(replace=True).signal_or_start("m", 1),
        "a database": lambda: chat.using(database=mock.Mock()).signal_or_start("m", 1),
        "a transaction": lambda: proxied.transaction(lambda tx: chat.using(transaction=tx).signal_or_start("m", 1)),
        "a name must be": lambda: chat.signal_or_start("", 1),
        "cannot be stored as JSON": lambda: chat.signal_or_start("m", object()),
        "too many positional": lambda: chat.signal_or_start("m", 1, "a", "b"),
    }
    for message, call in calls.items():
        with pytest.raises((TypeError, ValueError), match=message):
            call()
    assert not proxy.requests

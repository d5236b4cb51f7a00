"""Workflows that start again with an empty history."""

from contextlib import suppress
from datetime import date

import pytest
from pydantic import BaseModel
from workflows import TIMEOUT, error_of, history_of

from almanac import AsyncAlmanac, Cancelled, Flow, api
from almanac._blocking import bridge


@pytest.fixture
def start(proxied, name):
    def start(function, *args):
        queue = proxied.queue(name, backoff=0.001, max_backoff=0.001, partitions=1, pydantic=True)
        handle = queue.workflow(name="chat")(function).enqueue(*args)
        proxied.start_serving([queue])
        return handle

    return start


def answer_first_restart(proxy, result):
    """Answer the first restart without forwarding it."""

    def fault(body, forward):
        if api.RecordsWriteRequest.FromString(body).writes[0].action != api.RECORD_ACTION_RESTART:
            return forward()
        del proxy.faults["Write"]
        if result is None:
            return forward() and None
        return 200, api.RecordsWriteResponse(results=[result]).SerializeToString()

    proxy.faults["Write"] = fault


def count_to_one(flow, number=0):
    flow.step("work", int)
    return number or flow.restart(number + 1)


def test_restart_keeps_unread_signals_and_changes_the_keys(almanac, name):
    queue = almanac.queue(name, partitions=1)
    keys = []

    @queue.workflow()
    def chat(flow, messages):
        message = flow.receive("message").value
        flow.step("answer", lambda: keys.append(flow.step_key))
        return messages if message is None else flow.restart(messages=[*messages, message])

    handle = chat.enqueue([])
    for message in 1, 2, 3, None:
        handle.send_signal("message", message)
    almanac.start_serving([queue])
    assert handle.result(TIMEOUT) == [1, 2, 3]
    job_key, _, step_hash = keys[0].rpartition("-")
    assert keys[1:] == [f"{job_key}-{run}-{step_hash}" for run in (1, 2, 3)]
    first, *others = history_of(almanac, handle)
    assert first == {"version": 2, "restart": {"run": 3, "args": {"args": [], "kwargs": {"messages": [1, 2, 3]}}}}
    assert [entry["version"] for entry in others] == [1, 1]


def test_asyncio_restart_keeps_a_signal_that_is_received_after_the_call(node, name):
    client = AsyncAlmanac(node.endpoint)
    queue = client.queue(name, partitions=1)

    @queue.workflow()
    async def chat(flow, earlier=None):
        message = (await flow.receive("message")).value
        if earlier:
            return [earlier, message]
        try:
            return flow.restart(message)
        finally:
            await flow.receive("message")

    async def run():
        async with client:
            handle = await chat.enqueue()
            for message in "a", "b":
                await handle.send_signal("message", message)
            client.start_serving([queue])
            return await handle.result(TIMEOUT)

    assert bridge.run(run()) == ["a", "b"]


class State(BaseModel):
    day: date
    limit: int = 5


def test_asyncio_restart_may_be_awaited(node, name):
    client = AsyncAlmanac(node.endpoint)
    queue = client.queue(name, partitions=1)

    @queue.workflow()
    async def chat(flow, number=0):
        await flow.sleep("pause", 0)
        return number or await flow.restart(1)

    async def run():
        async with client, client.start_serving([queue]):
            return await (await chat.enqueue()).result(TIMEOUT)

    assert bridge.run(run()) == 1


def test_arguments_of_a_restart_are_converted_like_those_of_an_enqueue(start):
    def chat(flow: Flow, state: State | None) -> list[str]:
        flow.step("work", int)
        if state is None:
            return flow.restart(State(day=date(2030, 1, 2)))
        return [state.day.strftime("%d"), *state.model_fields_set]

    assert start(chat, None).result(TIMEOUT) == ["02", "day"]


@pytest.mark.parametrize("swallows", [False, True])
def test_restart_does_not_escape_a_cancel(almanac, name, start, swallows):
    runs = set()

    def chat(flow, run):
        runs.add(run)
        flow.step("work", lambda: almanac.handle(f"{name}/{almanac.current_job().id}").cancel())
        if swallows:
            with suppress(Cancelled):
                flow.receive("message")
        return flow.restart(run + 1)

    error_of(start(chat, 0), "cancelled")
    assert runs == ({0} if swallows else {0, 1})


MISUSES = {
    "must make a call before": lambda flow: flow.changed("new") and flow.restart(),
    "restart twice": lambda flow: flow.step("a", int) or (flow.restart() and flow.restart()),
    "must return the value": lambda flow: flow.step("a", int) or (flow.restart() and None),
    "must not make calls": lambda flow: flow.step("a", flow.restart),
    "do not fit": lambda flow: flow.step("a", int) or flow.restart(1),
    "but the limit is": lambda flow, _=None: flow.step("a", int) or flow.restart("x" * 300_000),
}


@pytest.mark.parametrize("message", MISUSES)
def test_misuse_of_restart_makes_the_job_dead(start, message):
    assert message in error_of(start(MISUSES[message]))


@pytest.mark.parametrize("result", [None, api.RecordWritten(outcome=api.RECORD_OUTCOME_DUPLICATE)])
def test_restart_survives_a_lost_response_and_a_changed_history(proxy, proxied, name, result):
    answer_first_restart(proxy, result)
    queue = proxied.queue(name, partitions=1, ack_deadline=10 * TIMEOUT)
    handle = queue.workflow()(count_to_one).enqueue()
    proxied.start_serving([queue])
    assert handle.result(TIMEOUT) == 1
    assert "Write" not in proxy.faults


def test_rejected_restart_makes_the_job_dead(proxy, start):
    error = api.Error(message="no restart", detail=api.ErrorDetail(reason="invalid_argument"))
    answer_first_restart(proxy, api.RecordWritten(error=error))
    assert "no restart" in error_of(start(count_to_one))

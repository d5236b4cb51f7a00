"""The requests of a workflow's steps and waits, and the cancels that must not slip between them."""

import json
import math
import time
from urllib.request import Request, urlopen

import pytest
from workflows import TIMEOUT, error_of, history_of

from almanac import AsyncAlmanac, api
from almanac._blocking import bridge
from almanac._worker.lease import Lease
from almanac._workflows import attempt, record

ACTIONS = {api.RECORD_ACTION_STEP: "STEP", api.RECORD_ACTION_SUSPEND: "SUSPEND"}


@pytest.fixture(params=["blocking", "asyncio"])
def start(request, node, proxy, proxied, name):
    """Runs a generator that yields the calls of a flow, and returns the job's handle."""
    client = proxied if request.param == "blocking" else AsyncAlmanac(proxy.endpoint)
    queue = client.queue(name, partitions=1)

    def start(calls):
        def blocking(flow):
            list(calls(flow))

        async def asynchronous(flow):
            for call in calls(flow):
                await call

        async def serve():
            client.start_serving([queue])
            return await workflow.using(id="job").enqueue()

        workflow = queue.workflow(name="w")(blocking if client is proxied else asynchronous)
        if client is not proxied:
            return node.client.handle(str(bridge.run(serve())))
        client.start_serving([queue])
        return node.client.handle(str(workflow.using(id="job").enqueue()))

    yield start
    if client is not proxied:
        bridge.run(client.close())


@pytest.fixture
def no_timed_reads(monkeypatch):
    monkeypatch.setattr(record, "_MAX_CANCEL_CHECK_AGE", math.inf)
    monkeypatch.setattr(record, "_MAX_CHECKING_WRITE_TIME", math.inf)
    monkeypatch.setattr(attempt, "_READ_INTERVAL_MS", 10 * TIMEOUT * 1000)


@pytest.fixture(params=[9, 10])
def level(request, monkeypatch):
    """A cluster below level 10 ignores `known_signals`."""
    send = Lease.send

    def send_to_old_cluster(lease, update):
        if isinstance(update, api.RecordWrite):
            update.ClearField("known_signals")
        return send(lease, update)

    if request.param == 9:
        monkeypatch.setattr(Lease, "send", send_to_old_cluster)
    return request.param


def cancel(node, name):
    """Cancel the only job of a queue without an event loop, which the caller may be blocking."""
    body = json.dumps({"topic": name, "events": [{"message_id": "job"}]}).encode()
    url = f"http://{node.endpoint}/almanac.v1.Events/Cancel"
    urlopen(Request(url, body, {"Content-Type": "application/json"})).close()


def requests_of(proxy):
    names = []
    for method, _, body in proxy.requests:
        if method == "Load":
            names.append("SUMMARY" if api.RecordsLoadRequest.FromString(body).summary else "LOAD")
        elif method == "Write":
            [write] = api.RecordsWriteRequest.FromString(body).writes
            names.append(ACTIONS.get(write.action, "OTHER") + write.name)
    return " ".join(names)


@pytest.mark.usefixtures("no_timed_reads")
def test_step_needs_one_request_and_a_wait_shares_its_suspension(node, proxy, start, until, level):
    def calls(flow):
        yield flow.step("a", int)
        yield flow.step("b", int)
        yield flow.sleep("c", 3600)

    handle = start(calls)
    until(lambda: handle.info().status == "snoozed")
    want = {
        9: "LOAD STEP#0 SUMMARY STEP#1 SUMMARY STEP#2 SUMMARY STEP#3 SUSPEND",
        10: "LOAD STEP#0 STEP#1 STEP#2 SUSPEND#3",
    }
    assert requests_of(proxy) == want[level]
    last = history_of(node.client, handle)[3]
    assert (last["strict"], last["began"][0]["call"]) == (True, "sleep c")


def test_suspension_counts_a_step_outside_the_history(node, proxy, start, until):
    """Middleware in another language can store such a step."""

    def calls(flow):
        yield flow.sleep("c", 3600)

    def add_other_step(body, forward):
        request = api.RecordsWriteRequest.FromString(body)
        request.writes[0].name = "audit"
        url = f"http://{node.endpoint}/almanac.v1.Records/Write"
        urlopen(Request(url, request.SerializeToString(), {"Content-Type": "application/proto"})).close()
        return forward()

    proxy.script("Write", add_other_step)
    handle = start(calls)
    until(lambda: handle.info().status == "snoozed")
    assert requests_of(proxy).count("SUSPEND") == 2  # The first attempt has not seen the step.


def test_suspension_with_an_entry_survives_a_lost_response(node, proxy, start, until):
    def calls(flow):
        yield flow.step("a", int)
        yield flow.receive("go")

    proxy.script("Write", *[lambda _, forward: forward()] * 2, lambda _, forward: forward() and None)
    handle = start(calls)
    until(lambda: requests_of(proxy).count("SUSPEND#2") == 2)
    assert handle.info().status == "snoozed"
    handle.send_signal("go")
    handle.result(TIMEOUT)
    assert len(history_of(node.client, handle)) == 4


@pytest.mark.usefixtures("no_timed_reads", "level")
def test_cancel_during_a_step_stops_the_next(node, name, start):
    effects = []

    def calls(flow):
        yield flow.step("a", lambda: cancel(node, name))
        yield flow.step("b", lambda: effects.append("b"))

    error_of(start(calls), "cancelled")
    assert effects == []


@pytest.mark.usefixtures("level")
def test_cancel_while_the_function_blocks_stops_the_next_step(node, name, start):
    effects = []

    def calls(flow):
        yield flow.step("a", int)
        cancel(node, name)
        time.sleep(record._MAX_CANCEL_CHECK_AGE)
        yield flow.step("b", lambda: effects.append("b"))

    error_of(start(calls), "cancelled")
    assert effects == []


def test_cancel_while_a_response_is_delayed_stops_the_next_step(node, proxy, name, start):
    effects = []

    def calls(flow):
        yield flow.step("a", int)
        yield flow.step("b", lambda: effects.append("b"))

    def delay(_, forward):
        response = forward()
        cancel(node, name)
        time.sleep(0.1)
        return response

    proxy.script("Write", lambda _, forward: forward(), delay)
    error_of(start(calls), "cancelled")
    assert effects == []

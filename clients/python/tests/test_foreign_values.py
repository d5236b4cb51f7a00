"""How Pydantic's queues read the values that other languages, and older releases, have written."""

import json
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import timedelta
from typing import Annotated, Any, Literal

import pytest
from pydantic import Base64Bytes, BaseModel, Field, model_validator
from typing_extensions import TypedDict
from workflows import TIMEOUT, error_of, history_of

from almanac import Almanac, Snooze, api
from almanac._steps.children import hash_of


class Refund(BaseModel):
    user_id: int = 0
    amount_cents: int = 0


@dataclass
class Batch:
    refunds: Sequence[Refund]
    next_batch: "Batch | None" = None


class Row(TypedDict):
    user_id: int


class Aliased(BaseModel):
    id: int = Field(0, validation_alias="order_id", serialization_alias="pk")


class Open(BaseModel, extra="allow"):
    user_id: int = 0


class Legacy(Refund):
    @model_validator(mode="before")
    @classmethod
    def rename(cls, data):
        return {"user_id": data["uid"]}


class Pause(BaseModel):
    kind: Literal["pause"] = "pause"
    max_wait: timedelta = timedelta()


class Stop(BaseModel):
    kind: Literal["stop"]


class Seconds(BaseModel, ser_json_timedelta="float"):
    wait: timedelta


Command = Annotated[Stop | Pause, Field(discriminator="kind")]
REFUND = Refund(user_id=17, amount_cents=4200)
FROM_GO = {"UserID": 17, "AmountCents": 4200}
HALF_MINUTE = timedelta(seconds=30)


@pytest.fixture
def queue(almanac, name):
    return almanac.queue(name, pydantic=True, attempts=1, partitions=1)


@pytest.fixture
def send(almanac, queue):
    """Returns the handle of a job with a raw argument, and the values that its task has got."""

    def send(annotation, value, **options):
        received = []

        @queue.task()
        def task(value: annotation):
            received.append(value)

        almanac.start_serving([queue])
        return queue.reference("task").using(**options).enqueue(value), received

    return send


@pytest.mark.parametrize(
    ("annotation", "sent", "expected"),
    [
        (Refund, FROM_GO, REFUND),
        (Refund, {"UserID": 1, "user_id": 17, "amount-cents": 4200, "note": ""}, REFUND),
        (Refund, {}, Refund()),
        (Batch, {"Refunds": [], "nextBatch": {"refunds": [FROM_GO]}}, Batch([], Batch([REFUND]))),
        (dict[str, tuple[Row, Refund]], {"A_b": [{"userId": 1}, FROM_GO]}, {"A_b": ({"user_id": 1}, REFUND)}),
        (Aliased, {"OrderID": 7}, Aliased(order_id=7)),
        (Aliased, {"pk": 0}, Aliased()),
        (Open, {"UserID": 7}, Open(UserID=7)),
        (Legacy, {"uid": 7}, Legacy(uid=7)),
        (str | list[int] | Refund, FROM_GO, REFUND),
        (dict[str, int] | Refund, FROM_GO, FROM_GO),
        (Command, {"Kind": "pause", "MaxWait": "PT30S"}, Pause(max_wait=HALF_MINUTE)),
        (timedelta, "P1Y35D", timedelta(days=400)),
        (timedelta | int, 30, 30),
        (Seconds, {"wait": 30.0}, Seconds(wait=HALF_MINUTE)),
        (float, 1234567890123456800, 1.2345678901234568e18),
        (int, "9007199254740993", 2**53 + 1),
    ],
)
def test_reader_converts_an_unambiguous_form(send, annotation, sent, expected):
    handle, received = send(annotation, sent)
    handle.result(TIMEOUT)
    assert received == [expected]


@pytest.mark.parametrize(
    ("annotation", "sent", "problem"),
    [
        (Refund, {"user": 17, "cents": 4200}, "no member of 'user', 'cents' fits Refund"),
        (Batch, {"refunds": [{"user": 17}]}, "fits Refund"),
        (timedelta, 30_000_000_000, "has no unit"),
        (Command, {"kind": "pause", "max_wait": 30}, "has no unit"),
        (Sequence[timedelta | None], ["P1M"], "has months"),
        (float, 2**53 + 1, "would round"),
        (Refund, {"user_id": None}, "valid integer"),
    ],
)
def test_reader_refuses_an_ambiguous_form(send, annotation, sent, problem):
    handle, received = send(annotation, sent)
    assert problem in error_of(handle)
    assert not received


def test_keywords_and_results_are_matched_like_members(node, almanac, queue):
    @queue.task()
    def refund(user_id: int, *, amount_cents: int = 0):
        return {"UserID": user_id, "AmountCents": amount_cents}

    def declaration(**_) -> Refund: ...

    almanac.start_serving([queue])
    with Almanac(node.endpoint) as caller:
        task = caller.queue(queue.name, pydantic=True).task(name="refund")(declaration)
        assert task.enqueue(**FROM_GO).result(TIMEOUT) == REFUND


@pytest.mark.parametrize("annotation", [list[bytes], list[Base64Bytes]])
def test_worker_refuses_base64_for_plain_bytes(send, annotation):
    handle, received = send(annotation, ["bm90ZQ=="], headers={"task-bytes": "base64"})
    if annotation == list[bytes]:
        assert "annotate pydantic.Base64Bytes" in error_of(handle)
    else:
        handle.result(TIMEOUT)
        assert received == [[b"note"]]


@pytest.mark.parametrize(("annotation", "header"), [(bytes, b"text"), (Base64Bytes, None), (Any, b"text")])
def test_caller_states_that_its_bytes_are_text(almanac, queue, annotation, header):
    def function(data: annotation): ...

    task = queue.reference("t") if annotation is Any else queue.task(function)
    assert almanac.get_event(queue.name, id=task.enqueue(b"bm90ZQ==").id).headers.get("task-bytes") == header


@pytest.mark.parametrize(
    ("annotation", "header"),
    [(bytes, b"text"), (list[bytes], b"text"), (Base64Bytes, None), (tuple[bytes, Base64Bytes], None), (str, None)],
)
def test_caller_states_that_it_reads_bytes_as_text(almanac, queue, annotation, header):
    @queue.task()
    def download() -> annotation: ...

    headers = almanac.get_event(queue.name, id=download.enqueue().id).headers
    assert (headers.get("task-bytes"), headers.get("task-result-bytes")) == (None, header)


def test_worker_checks_the_bytes_of_arguments_and_result_separately(almanac, queue):
    @queue.task()
    def decode(data: Base64Bytes) -> bytes:
        return data

    def enqueue(header):
        return queue.reference(decode.name).using(headers={header: "base64"}).enqueue("bm90ZQ==")

    almanac.start_serving([queue])
    assert enqueue("task-bytes").result(TIMEOUT) == "note"
    assert "reads the result's bytes as base64" in error_of(enqueue("task-result-bytes"))


@pytest.fixture
def resume(almanac, queue):
    """Returns a function that starts a workflow with a history, as an older worker has left it."""

    def resume(workflow, argument, *entries):
        handle = queue.reference(workflow.name, workflow=True).enqueue(argument)

        @almanac.middleware
        def write_history(job, call_next):
            for number, entry in enumerate(entries):
                value = json.dumps({"version": 1, **entry}).encode()
                write = api.RecordWrite(
                    delivery_id=job._delivery.id, action=api.RECORD_ACTION_STEP, name=f"#{number}", value=value
                )
                request = api.RecordsWriteRequest(topic=queue.name, group="workers", writes=[write])
                almanac.call(api.Records.Write, request)
            return call_next()

        almanac.start_serving([queue])
        return handle

    return resume


@pytest.mark.parametrize("strict", [False, True])
def test_workflow_that_an_older_worker_has_started_keeps_its_values(queue, resume, strict):
    @queue.task()
    def child(prices) -> Refund: ...

    @queue.workflow()
    def order(flow, refund: Refund):
        [result] = flow.run_all("all", [child.prepare({17: 100})])
        return refund.user_id, result.user_id

    call = "children all"
    published = {
        "call": call,
        "queue": queue.name,
        "idPrefix": "x",
        "hashes": [hash_of(child.prepare({"17": 100})._event)],
    }
    collected = {"call": call, "results": [{"status": "succeeded", "value": FROM_GO}]}
    handle = resume(
        order,
        FROM_GO,
        {"began": [{"call": call, "at": 1}], "published": published} | ({"strict": True} if strict else {}),
        {"collected": collected, "outcomes": [{"call": call, "end": 2}]},
    )
    assert handle.result(TIMEOUT) == ([17, 17] if strict else [0, 0])


def entries_of_child(child, value):
    call = "children all"
    hashes = [hash_of(child.prepare()._event)]
    published = {"call": call, "queue": child._queue.name, "idPrefix": "x", "hashes": hashes}
    collected = {"call": call, "results": [{"status": "succeeded", "value": value}]}
    return [
        {"strict": True, "began": [{"call": call, "at": 1}], "published": published},
        {"collected": collected, "outcomes": [{"call": call, "end": 2}]},
    ]


OLD_STEP = {"began": [{"call": "step next", "at": 1}]}


@pytest.mark.parametrize(
    ("value", "later", "seen", "version"),
    [({"user_id": 17}, [], 17, 1), (FROM_GO, [], 17, 3), (FROM_GO, [OLD_STEP], 0, 1), ("junk", [OLD_STEP], None, 1)],
)
def test_mixed_workers_agree_on_the_result_of_a_child(almanac, queue, resume, value, later, seen, version):
    @queue.task()
    def child() -> Refund: ...

    @queue.workflow()
    def order(flow, _):
        try:
            user_id = flow.run_all("all", [child.prepare()])[0].user_id
        except ValueError:
            user_id = None
        return flow.step("next", lambda: user_id)

    handle = resume(order, None, *entries_of_child(child, value), *later)
    assert handle.result(TIMEOUT) == seen
    assert history_of(almanac, handle)[-1]["version"] == version


def test_result_of_a_child_that_is_refused_is_no_failure_for_the_function(queue, resume):
    @queue.task()
    def child() -> Refund: ...

    @queue.workflow()
    def order(flow, _):
        try:
            flow.run_all("all", [child.prepare()])
        except Exception:
            return "refunded"

    handle = resume(order, None, *entries_of_child(child, {"other": 1}))
    assert 'decode the stored value of "children all"' in error_of(handle)


@pytest.mark.parametrize(("sent", "version"), [(REFUND, 1), (FROM_GO, 3)])
def test_only_arguments_that_an_older_worker_would_misread_keep_it_off(almanac, queue, sent, version):
    @queue.workflow()
    def order(flow, refund: Refund):
        flow.sleep("pause", 0.2)
        return refund.user_id

    almanac.start_serving([queue])
    handle = queue.reference("order", workflow=True).enqueue(sent)
    assert handle.result(TIMEOUT) == 17
    assert {entry["version"] for entry in history_of(almanac, handle)} == {version}


def test_run_that_an_older_worker_has_started_may_publish_outside_a_step(almanac, queue, resume):
    almanac.create_topic(f"{queue.name}-events")

    @queue.workflow()
    def order(flow, _):
        almanac.publish(f"{queue.name}-events")
        return flow.step("next", int)

    assert resume(order, None, OLD_STEP).result(TIMEOUT) == 0


def test_task_with_a_stored_step_keeps_the_arguments_that_an_older_worker_has_accepted(almanac, queue):
    @queue.task()
    def wait(pause: timedelta):
        return pause.seconds

    @almanac.middleware
    def start_as_an_older_worker(job, call_next):
        if job.attempt == 1:
            job.step("charge", int)
            raise Snooze(0)
        return call_next()

    almanac.start_serving([queue])
    assert queue.reference("wait").enqueue(30).result(TIMEOUT) == 30


def test_call_that_an_older_worker_has_stored_after_a_cancel_still_runs(almanac, queue, resume):
    @queue.workflow()
    def order(flow, _):
        try:
            flow.sleep("long", 3600)
        except Exception:
            return flow.step("refund", str, "refunded")

    handle = resume(
        order,
        None,
        {"began": [{"call": "sleep long", "at": 1, "until": 2}], "outcomes": [{"cancel": True, "end": 1}]},
        {"began": [{"call": "step refund", "at": 1}]},
    )
    assert handle.result(TIMEOUT) == "refunded"
    assert not any("strict" in entry for entry in history_of(almanac, handle))


def test_entries_with_calls_are_marked_as_strict(almanac, queue):
    @queue.workflow()
    def order(flow, again: bool):
        flow.step("a", int)
        flow.step("b", int)
        return flow.restart(False) if again else None

    almanac.start_serving([queue])
    for again in False, True:
        handle = order.enqueue(again)
        handle.result(TIMEOUT)
        entries = history_of(almanac, handle)
        assert [entry.get("strict", False) for entry in entries] == ["began" in entry for entry in entries]

"""Pydantic's conversion of the arguments of workflows, and of the values of their steps."""

import sys
from dataclasses import dataclass, field
from datetime import date, datetime, timedelta, timezone
from enum import IntEnum
from functools import partial
from typing import TypeVar
from uuid import UUID, uuid4

import pytest
from pydantic import BaseModel, Field, FutureDatetime, SecretStr, field_validator
from workflows import TIMEOUT, error_of, history_of

from almanac import Almanac, AsyncAlmanac, Flow
from almanac._blocking import bridge

DAY = date(2030, 1, 2)
Model = TypeVar("Model", bound=BaseModel)


class Receipt(BaseModel):
    cents: int


class Size(IntEnum):
    LARGE = 2


def charge(cents: "Undefined") -> "Receipt":  # noqa: F821
    return Receipt(cents=cents)


@pytest.fixture
def queue(almanac, name):
    return almanac.queue(name, backoff=0.01, max_backoff=0.01, attempts=10_000, partitions=1, pydantic=True)


@pytest.fixture
def start(almanac, queue, name):
    def start(function, *args):
        queue.workflow(name=name)(function)
        almanac.start_serving([queue])
        return queue.reference(name, workflow=True).enqueue(*args)

    return start


def test_only_step_values_that_json_refuses_are_converted(almanac, start):
    seen = []

    def plain() -> tuple[Size, date]:
        return Size.LARGE, "2030-01-02"

    def days(_) -> list[date]:
        return [DAY]

    def order(flow):
        values = [flow.step("charge", charge, 9), flow.transaction("days", days), flow.step("plain", plain)]
        values += flow.all({"partial": partial(charge, 1), "class": partial(Receipt, cents=2)})
        seen.append(values)
        flow.sleep("pause", 0.2)

    handle = start(order)
    handle.result(TIMEOUT)
    assert seen == [[Receipt(cents=9), [DAY], [2, "2030-01-02"], Receipt(cents=1), Receipt(cents=2)]] * len(seen)
    outcomes = [entry["outcomes"][0] for entry in history_of(almanac, handle)[1:4]]
    assert [(outcome["value"], outcome.get("converted")) for outcome in outcomes] == [
        ({"cents": 9}, True),
        (["2030-01-02"], True),
        ([2, "2030-01-02"], None),
    ]


def test_asyncio_step_returns_a_model(node, name):
    client = AsyncAlmanac(node.endpoint)
    queue = client.queue(name, partitions=1, pydantic=True)

    async def pay(_=None) -> Receipt:
        return Receipt(cents=9)

    @queue.workflow()
    async def order(flow):
        return (await flow.step("a", pay)).cents + (await flow.transaction("b", pay)).cents

    async def run():
        async with client, client.start_serving([queue]):
            return await (await order.enqueue()).result(TIMEOUT)

    assert bridge.run(run()) == 18


def generic() -> Model:
    return Receipt(cents=9)


@pytest.mark.parametrize("function", [lambda: DAY, generic])
def test_step_without_a_concrete_annotation_is_told_to_add_one(start, function):
    assert "return annotation" in error_of(start(lambda flow: flow.step("day", function)))


def test_step_may_be_a_method_that_returns_self(start):
    handle = start(lambda flow: flow.step("parse", Receipt.model_validate, {"cents": 9}).cents)
    assert handle.result(TIMEOUT) == 9


@pytest.mark.parametrize("what", ["argument", "step"])
def test_value_that_has_become_invalid_is_a_mismatch_until_a_deploy(start, until, what):
    invalid = set()
    effects = []

    class Booking(BaseModel):
        source: str

        @field_validator("source")
        @classmethod
        def check(cls, source):
            assert source not in invalid
            return source

    def stay(flow: Flow, booking: Booking):
        try:
            flow.step("book", Booking, source="step")
            flow.receive("arrival")
        except Exception:
            effects.append("refund")
            raise

    handle = start(stay, {"source": "argument"})
    until(lambda: handle.info().status == "snoozed")
    invalid.add(what)
    handle.send_signal("arrival")
    error = until(lambda: handle.info().error)
    assert ("accepts its arguments" if what == "argument" else "accepts this value") in error
    invalid.clear()
    handle.result(TIMEOUT)
    assert not effects


def test_invalid_arguments_without_a_history_make_the_job_dead(start):
    def order(flow: Flow, receipt: Receipt): ...

    assert "are invalid" in error_of(start(order, {"cents": "many"}))


class Order(BaseModel):
    id: UUID = Field(default_factory=uuid4)


class Stay(BaseModel):
    nights: list[FutureDatetime]


@dataclass
class Parcel:
    id: UUID = field(default_factory=uuid4)


@pytest.mark.parametrize("annotation", [Order, Parcel])
@pytest.mark.parametrize("sent", [{}, {"id": str(UUID(int=7))}])
def test_generated_default_is_the_same_in_every_replay(almanac, start, until, annotation, sent):
    seen = []

    def ship(flow: Flow, order: annotation):
        seen.append((order.id, getattr(order, "model_fields_set", None)))
        flow.receive("packed")

    handle = start(ship, sent)
    until(lambda: handle.info().status == "snoozed")
    handle.send_signal("packed")
    handle.result(TIMEOUT)
    assert seen[1:] == [seen[0]]
    assert ("arguments" in history_of(almanac, handle)[0]) == (not sent)
    assert {entry["version"] for entry in history_of(almanac, handle)} == {1 if sent else 3}


def test_generated_default_that_a_deploy_adds_is_the_same_in_every_replay(node, almanac, name, until):
    seen = set()

    class NumberedReceipt(Receipt):
        id: UUID = Field(default_factory=uuid4)

    def deploy(client, annotation):
        def ship(flow: Flow, receipt: annotation):
            seen.add(getattr(receipt, "id", None))
            for _ in range(2):
                flow.receive("packed")

        queue = client.queue(name, pydantic=True)
        queue.workflow(ship)
        client.start_serving([queue])
        return queue.reference("ship", workflow=True)

    with Almanac(node.endpoint) as old:
        handle = almanac.handle(str(deploy(old, Receipt).enqueue({"cents": 9})))
        until(lambda: handle.info().status == "snoozed")
    deploy(almanac, NumberedReceipt)
    handle.send_signal("packed")
    until(lambda: len(seen) == 2 and handle.info().status == "snoozed")
    handle.send_signal("packed")
    handle.result(TIMEOUT)
    assert len(seen) == 2


@pytest.mark.parametrize("order", [{}, Order()])
def test_generated_default_that_cannot_be_stored_is_refused_before_the_first_step(almanac, start, order):
    def ship(flow: Flow, order: Order, password: SecretStr):
        return flow.step("ship", password.get_secret_value)

    handle = start(ship, order, "hunter2")
    if order:
        assert handle.result(TIMEOUT) == "hunter2"
    else:
        assert "would differ in each replay" in error_of(handle)
        assert history_of(almanac, handle) == []


def test_step_with_integer_keys_is_converted_by_its_annotation(start):
    def prices() -> dict[int, int]:
        return {17: 100}

    assert start(lambda flow: flow.step("load", prices)[17]).result(TIMEOUT) == 100


@pytest.mark.skipif(sys.version_info < (3, 14), reason="annotations are lazy from Python 3.14")
def test_annotations_that_pydantic_does_not_need_may_exist_only_for_the_type_checker(start):
    def pay(prices: Missing[int]) -> Receipt:  # noqa: F821
        return Receipt(cents=sum(prices))

    def order(flow: Missing, first: Receipt) -> int:  # noqa: F821
        return flow.step("pay", pay, [first.cents, 250]).cents

    assert start(order, {"cents": 100}).result(TIMEOUT) == 350


def test_future_type_is_reported(start, logged):
    def book(flow: Flow, stay: Stay): ...

    start(book, {"nights": [datetime.now(timezone.utc) + timedelta(days=1)]}).result(TIMEOUT)
    assert "validates the argument 'stay'" in logged()

"""Typed values in the arguments, steps, signals and results of tasks."""

import asyncio
import enum
from collections.abc import Iterable
from dataclasses import dataclass
from datetime import datetime, timezone
from decimal import Decimal
from functools import wraps
from typing import Any, Literal, NamedTuple
from uuid import UUID, uuid4
from zoneinfo import ZoneInfo

import pytest
from pydantic import BaseModel, Field, HttpUrl, PrivateAttr, SecretStr, field_serializer
from workflows import error_of

from almanac import Almanac, AsyncAlmanac, JobError

TIMEOUT = 60


class Plan(str, enum.Enum):
    FREE = "free"


class Point(NamedTuple):
    x: int


@dataclass
class Line:
    price: Decimal


class Order(BaseModel, strict=True):
    id: UUID = Field(validation_alias="orderId", serialization_alias="ID")
    at: datetime
    lines: dict[int, Line]


ORDER = Order(orderId=UUID(int=7), at=datetime(2030, 1, 1, tzinfo=timezone.utc), lines={1: Line(Decimal("0.10"))})


def test_pydantic_converts_arguments_and_results(almanac, name, logged):
    queue = almanac.queue(name, pydantic=True, attempts=1)

    @queue.task()
    def price(line: "Line") -> Decimal:
        return line.price

    @queue.workflow()
    def prices(flow, order: Order) -> bool:
        return flow.run_all("prices", [price.prepare(order.lines[1])]) == [Decimal("0.10")]

    @queue.task()
    def bill(order: Order, *ids: UUID, note=None, **plans: Plan) -> Order:
        assert (order, ids, note) == (ORDER, (ORDER.id,), [1])
        assert plans["old"] is Plan.FREE
        return order

    almanac.start_serving([queue])
    assert bill.enqueue(ORDER, ORDER.id, note=[1], old=Plan.FREE).result(TIMEOUT) == ORDER
    assert prices.enqueue(ORDER).result(TIMEOUT) is True
    assert queue.enqueue_many([price.prepare(line=ORDER.lines[1])])[0].result(TIMEOUT) == Decimal("0.10")
    assert queue.reference("price").enqueue(ORDER.lines[1]).result(TIMEOUT) == "0.10"
    assert not logged()


def test_pydantic_converts_for_asyncio(node, name):
    async def same(order: Order) -> Order:
        assert order == ORDER
        return order

    async def main():
        async with AsyncAlmanac(node.endpoint) as almanac:
            queue = almanac.queue(name, pydantic=True, attempts=1)
            handle = await queue.task()(same).enqueue(ORDER)
            almanac.start_serving([queue])
            return await handle.result(TIMEOUT)

    assert asyncio.run(main()) == ORDER


def test_pydantic_reports_what_it_cannot_convert(almanac, name):
    queue = almanac.queue(name, pydantic=True)

    @queue.task()
    def wrong(id: UUID, password: SecretStr | None = None) -> int:
        return id

    almanac.start_serving([queue])
    with pytest.raises(ValueError, match="valid UUID"):
        wrong.enqueue("x")
    with pytest.raises(JobError, match="arguments of wrong are invalid"):
        queue.reference("wrong").enqueue("x").result(TIMEOUT)
    with pytest.raises(JobError, match="result is unusable"):
        wrong.enqueue(ORDER.id).result(TIMEOUT)
    for task in wrong, queue.reference("wrong"):
        with pytest.raises(TypeError, match="asterisks"):
            task.enqueue(ORDER.id, SecretStr("x"))


class Charge(BaseModel):
    amount: float | None = None
    token: str = Field("", exclude=True)


class Traced(Charge):
    _trace: UUID = PrivateAttr(default_factory=uuid4)


class Signed(Charge):
    _signer: str = ""


def signed():
    charge = Signed()
    charge._signer = "Ann"
    return charge


class Login(BaseModel):
    password: SecretStr

    @field_serializer("password", when_used="json")
    def reveal(self, password):
        return password.get_secret_value()


@dataclass
class Created:
    id: int


@dataclass
class Deleted:
    id: int


class Color(enum.Enum):
    RED = "red"


class Mail(BaseModel):
    subject: str | None = None


class Swapped(BaseModel):
    id: int = Field(alias="pk")
    external: int = Field(alias="id")


class Tip(Charge):
    pass


class Refund(BaseModel):
    amount: float | None = None


class Unvalidated(BaseModel):
    discount: Decimal = 0
    plan: Plan = "free"
    url: HttpUrl = "https://example.com"
    tags: set[str] = []


class Untyped(BaseModel):
    discount: Any = Decimal(0)


class DriverUUID(UUID):
    pass


class Tier(str, enum.Enum):
    FREE = "free"


def echo(queue, annotation):
    def same(value: annotation) -> annotation:
        return value

    return queue.task(name=queue.name)(same)


@pytest.mark.parametrize(
    ("annotation", "value", "change"),
    [
        (dict, {17: 1}, "other keys"),
        (dict[str, Any], {"a": [Decimal(1)]}, "Decimal becomes str"),
        (list, [Plan.FREE, Point(1), {Plan.FREE: 1}], None),
        (list, [Color.RED], "Color becomes str"),
        (Traced, Traced(), None),
        (Signed, signed(), "private attributes"),
        (Login, Login(password="x"), None),
        (Created | Deleted, Created(1), None),
        (Created | Deleted, Deleted(1), "Deleted becomes Created"),
        (Swapped, Swapped(pk=1, id=2), None),
        (Mail | Refund, Refund(), None),
        (dict[str, Mail], {"__all__": Mail(), "b": Mail(subject="s")}, None),
        (Charge, Tip(), "Tip becomes Charge"),
        (Charge | Refund, Refund(amount=1), "Refund becomes Charge"),
        (Charge, Charge(token="t"), "excluded field"),
        (datetime, datetime(2030, 1, 1, tzinfo=ZoneInfo("Europe/Berlin")), None),
        (dict, {"a": (1, 2.0, (), None)}, None),
        (Unvalidated, Unvalidated(), None),
        (Untyped, Untyped(), "Decimal becomes str"),
        (UUID, DriverUUID(int=7), None),
        (Plan | Tier, Tier.FREE, "Tier becomes Plan"),
    ],
)
@pytest.mark.filterwarnings("ignore:Pydantic serializer warnings")
def test_pydantic_refuses_a_value_that_it_would_change(almanac, name, annotation, value, change):
    queue = almanac.queue(name, pydantic=True)

    @queue.task()
    def result() -> annotation:
        return value

    task = echo(queue, annotation)
    almanac.start_serving([queue])
    if change:
        with pytest.raises(TypeError, match=change):
            task.enqueue(value)
        assert change in error_of(result.enqueue())
    else:
        task.enqueue(value).result(TIMEOUT)


def test_pydantic_refuses_infinity(almanac, name):
    queue = almanac.queue(name, pydantic=True)
    for task in echo(queue, Charge), queue.reference("t"):
        with pytest.raises(TypeError, match="has no inf"):
            task.enqueue(Charge(amount=float("inf")))


class Patch(BaseModel):
    kind: Literal["patch"] = "patch"
    id: UUID = Field(default_factory=uuid4)
    name: str | None = None
    email: str | None = None
    added: list[str] = Field(default_factory=list)
    removed: list[str] = Field(default_factory=list)


def test_pydantic_omits_only_unset_fields_that_are_none(almanac, name, logged):
    queue = almanac.queue(name, pydantic=True)
    patch = Patch(name=None)
    patch.added.append("tag")
    handle = echo(queue, dict[UUID, list[Patch]]).enqueue({ORDER.id: [patch]})
    almanac.start_serving([queue])
    [received] = handle.result(TIMEOUT)[ORDER.id]
    assert received.model_dump(exclude_unset=True) == {
        "kind": "patch",
        "id": patch.id,
        "name": None,
        "added": ["tag"],
        "removed": [],
    }
    [warning] = logged().splitlines()
    assert "they arrive as set" in warning


def test_unresolved_annotation_fails_the_producer_and_the_start_of_a_worker(almanac, name):
    queue = almanac.queue(name, pydantic=True)
    task = echo(queue, "Missing")
    with pytest.raises(TypeError, match="TYPE_CHECKING"):
        task.enqueue(1)
    with pytest.raises(TypeError, match="TYPE_CHECKING"):
        almanac.start_serving([queue])


def test_decorator_that_supplies_an_argument_needs_keywords(almanac, name):
    def pay(client: Almanac, amount: Decimal = Decimal()) -> Decimal:
        return 2 * amount

    queue = almanac.queue(name, pydantic=True)
    task = queue.task()(wraps(pay)(lambda *args, **kwargs: pay(almanac, *args, **kwargs)))
    almanac.start_serving([queue])
    with pytest.raises(TypeError, match="by keyword"):
        task.enqueue(Decimal(5))
    assert task.enqueue(amount=Decimal(5)).result(TIMEOUT) == 10


def test_pydantic_writes_sets_in_one_order(almanac, name):
    letters = "abcdefghijklmnop"
    handle = echo(almanac.queue(name, pydantic=True), dict[int, set[str]]).enqueue({1: set(letters)})
    assert almanac.get_event(name, id=handle.id).json() == {"args": [{"1": list(letters)}]}


def test_pydantic_refuses_an_iterator_and_a_field_as_a_default(almanac, name):
    queue = almanac.queue(name, pydantic=True)
    with pytest.raises(TypeError, match="use a list"):
        echo(queue, Iterable[int]).enqueue([1])
    field = Field(5)
    with pytest.raises(TypeError, match="Annotated"):
        queue.task(name="t")(lambda n=field: n).enqueue()

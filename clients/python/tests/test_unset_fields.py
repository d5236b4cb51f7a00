"""A Pydantic model must have the same unset fields in a job as in a direct call."""

import json
import zlib
from dataclasses import dataclass
from uuid import UUID

import pytest
from pydantic import BaseModel, Field, RootModel
from workflows import TIMEOUT, history_of


class Address(BaseModel, frozen=True):
    city: str = ""
    zip: str = Field("", alias="postalCode")


class Change(BaseModel):
    name: str | None = None
    active: bool = True
    roles: list[str] = Field(default_factory=list)
    address: Address = Address()


@dataclass
class Batch:
    changes: dict[UUID, RootModel[list[Change]]]


RENAME = Change(name="Anna")
# The client of 0.3.0 has produced both for `update.prepare(RENAME)`.
PAYLOAD = b'{"args":[{"name":"Anna","active":true,"roles":[],"address":{"city":"","postalCode":""}}]}'
CHILD_HASH = "a3mneWtB"


@pytest.fixture
def queue(almanac, name):
    return almanac.queue(name, pydantic=True, attempts=1)


@pytest.fixture
def update(queue):
    @queue.task()
    def update(change: Change) -> dict:
        return change.model_dump(exclude_unset=True)

    return update


def test_unset_fields_survive_each_way_to_enqueue(almanac, queue, update, logged):
    @queue.workflow()
    def workflow(flow, change: Change):
        return flow.run_all("children", [update.prepare(change)])[0]

    handles = [
        update.enqueue(RENAME),
        update.enqueue(change=RENAME),
        *queue.enqueue_many([update.prepare(RENAME)]),
        almanac.transaction(lambda tx: update.using(transaction=tx).enqueue(RENAME)),
        workflow.enqueue(RENAME),
    ]
    almanac.start_serving([queue])
    assert [handle.result(TIMEOUT) for handle in handles] == [{"name": "Anna"}] * 5
    assert not logged()


def test_unset_fields_survive_in_nested_models(almanac, queue):
    @queue.task()
    def update_all(user: UUID, batch: Batch):
        return batch.changes[user].model_dump(exclude_unset=True)

    user = UUID(int=7)
    changes = [{"active": True}, {"name": None, "address": {"city": "Oslo"}}, {}]
    handle = update_all.enqueue(user, Batch({user: RootModel[list[Change]](changes)}))
    almanac.start_serving([queue])
    assert handle.result(TIMEOUT) == changes


def test_unset_fields_change_neither_the_payload_nor_the_hash(almanac, name, queue, update):
    @queue.workflow()
    def workflow(flow, change: Change):
        flow.run_all("children", [update.prepare(change)])

    handle = workflow.enqueue(RENAME)
    almanac.start_serving([queue])
    handle.result(TIMEOUT)
    assert almanac.get_event(name, id=handle.id).payload == PAYLOAD
    [published] = [entry["published"] for entry in history_of(almanac, handle) if "published" in entry]
    assert published["hashes"] == [CHILD_HASH]


def test_header_does_not_apply_to_a_replaced_payload(almanac, name, queue, update):
    handle = update.using(delay=3600).enqueue(RENAME)
    almanac.reschedule(name, id=handle.id, delay=0, payload={"args": [{"active": False}]})
    almanac.start_serving([queue])
    assert handle.result(TIMEOUT) == {"active": False}


def test_header_that_does_not_fit_is_ignored(almanac, queue, update):
    branches = [7, {".": 7}, {".": [[], "removed"], "name": {".": ["x"]}}]
    trees = [json.dumps({"crc32": zlib.crc32(PAYLOAD), "args": {"0": branch}}) for branch in branches]
    all_set = Change(**RENAME.model_dump(by_alias=True))
    almanac.start_serving([queue])
    for header in b"\xff", "[]", *trees:
        assert update.using(headers={"task-unset": header}).enqueue(all_set).result(TIMEOUT) == RENAME.model_dump()


@pytest.mark.parametrize(
    ("annotation", "value"), [(list[Change], [RENAME] * 1000), (set[Address], {Address(city="Oslo")})]
)
@pytest.mark.parametrize("by_reference", [False, True])
def test_unset_fields_survive_in_collections_and_references(almanac, queue, annotation, value, by_reference):
    @queue.task()
    def task(models: annotation):
        return [sorted(model.model_fields_set) for model in models]

    handle = (queue.reference("task") if by_reference else task).enqueue(value)
    almanac.start_serving([queue])
    assert handle.result(TIMEOUT) == task(value)


def test_unset_fields_survive_in_the_value_of_a_step(almanac, queue):
    def read() -> Change:
        return RENAME

    handle = queue.workflow(name="w")(lambda flow: flow.step("read", read).model_dump(exclude_unset=True)).enqueue()
    almanac.start_serving([queue])
    assert handle.result(TIMEOUT) == {"name": "Anna"}

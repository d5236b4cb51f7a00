"""Typed values in the arguments, steps, signals and results of tasks."""

import enum
from typing import NamedTuple

import pytest

TIMEOUT = 60


class Plan(str, enum.Enum):
    FREE = "free"


class Point(NamedTuple):
    x: int


@pytest.mark.parametrize(
    ("value", "loss"),
    [
        ({"a": [{17: 1}]}, "int keys"),
        ({Plan.FREE: 1}, "Plan keys"),
        (Plan.FREE, "member of Plan"),
        (Point(1), "a Point"),
        ({"a": (1, 2.5, None, True, "b")}, None),
    ],
)
def test_type_that_json_changes_gets_one_warning_in_each_place(almanac, name, logged, value, loss):
    queue = almanac.queue(name)

    @queue.task(name=name)
    def task(_):
        for step in "ab":
            almanac.current_job().step(step, lambda: value)
        return value

    almanac.start_serving([queue], concurrency=1)
    for _ in range(2):
        handle = task.enqueue(value)
        handle.send_signal("s", value)
        handle.result(TIMEOUT)
    assert logged().count(loss or "JSON") == (4 if loss else 0)

"""The values of queues without Pydantic."""

import enum
import sys
from functools import partial
from typing import NamedTuple

import pytest
from workflows import TIMEOUT, error_of


class Plan(str, enum.Enum):
    FREE = "free"


class Point(NamedTuple):
    x: int


def test_keys_that_json_changes_are_refused_in_each_place(almanac, name):
    value = {"a": [{17: 1}]}
    queue = almanac.queue(name, attempts=1)
    result = queue.task(name="result")(lambda *_: value)
    step = queue.task(name="step")(lambda: almanac.current_job().step("a", lambda: value))
    progress = queue.task(name="progress")(lambda: almanac.current_job().progress(value))
    workflow_step = queue.workflow(name="step")(lambda flow: flow.step("a", lambda: value))
    children = queue.workflow(name="children")(lambda flow: flow.run_all("a", [result.prepare(value)]))
    restart = queue.workflow(name="restart")(lambda flow, *_: flow.step("a", int) or flow.restart(value))
    handle = result.enqueue()
    for send in result.enqueue, lambda _: queue.enqueue_many([result.prepare(value)]), partial(handle.send_signal, "s"):
        with pytest.raises(TypeError, match="int keys would become str"):
            send(value)
    almanac.start_serving([queue])
    for task in result, step, progress, workflow_step, children, restart:
        assert "int keys would become str" in error_of(task.enqueue())


@pytest.mark.skipif(sys.version_info < (3, 15), reason="frozendict is new in Python 3.15")
def test_keys_of_a_frozendict_are_checked(almanac, name):
    with pytest.raises(TypeError, match="int keys"):
        almanac.queue(name).reference("t").enqueue(frozendict({17: 1}))  # noqa: F821


def test_json_accepts_values_whose_data_stays_the_same(almanac, name, logged):
    queue = almanac.queue(name)
    handle = queue.task(name="t")(lambda value: value).enqueue({Plan.FREE: (Plan.FREE, Point(1), 2.5, None)})
    almanac.start_serving([queue])
    assert handle.result(TIMEOUT) == {"free": ["free", [1], 2.5, None]}
    assert not logged()

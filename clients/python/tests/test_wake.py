"""A parent continues as soon as its children have ended."""

from collections.abc import Callable
from datetime import timedelta
from typing import Any

from workflows import TIMEOUT

from almanac import Flow
from almanac.testing import DevNode


def test_parent_continues_before_its_next_poll(
    almanac_node: DevNode, until: Callable[[Callable[[], Any]], Any]
) -> None:
    parents = almanac_node.client.queue("parents", partitions=1)
    children = almanac_node.client.queue("children", partitions=1)

    @children.task()
    def child() -> None:
        pass

    @parents.workflow()
    def parent(flow: Flow) -> None:
        flow.run_all("all", [child.prepare() for _ in range(50)])

    almanac_node.serve([parents])
    handle = parent.enqueue()
    until(lambda: handle.info().status == "snoozed")
    almanac_node.advance(timedelta(hours=1))  # The parent now polls once a minute.
    next_poll = almanac_node.advance_job(handle).next_run
    almanac_node.serve([children])
    handle.result(TIMEOUT)
    assert next_poll
    assert almanac_node.now() < next_poll

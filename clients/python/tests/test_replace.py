"""Jobs that replace a running job with the same ID."""

import threading

import pytest
from workflows import TIMEOUT


@pytest.mark.parametrize("fails", [False, True])
def test_newest_job_waits_for_the_replaced_attempt(almanac, name, fails):
    queue = almanac.queue(name, partitions=1)
    started = threading.Event()
    may_end = threading.Event()
    log = []

    @queue.task
    def sync(n):
        log.append(f"start {n}")
        started.set()
        assert may_end.wait(TIMEOUT)
        log.append(f"end {n}")
        if fails and n == 1:
            raise ValueError("broken")
        return n

    other = queue.task(name="other")(lambda: None)
    change = sync.using(id="user-17", replace=True).enqueue
    with almanac.start_serving([queue], concurrency=5):
        first = change(1)
        assert started.wait(TIMEOUT)
        change(2)
        change(3)
        other.enqueue().result(TIMEOUT)
        may_end.set()
        assert first.result(TIMEOUT) == 3
    assert log == ["start 1", "end 1", "start 3", "end 3"]

"""Weights among the queues of a worker."""

import asyncio
import math
import subprocess
import sys

import pytest
from workflows import TIMEOUT

from almanac import AsyncAlmanac
from almanac._worker.shares import Shares


def simulate(shares, backlogs, slots, polls):
    """Serve the polls as a node does, and return the queues of the jobs in their order."""
    started = []
    for _ in range(polls):
        counts = {}
        for queue in shares.order(backlogs):
            counts[queue] = min(backlogs[queue], slots - sum(counts.values()))
            backlogs[queue] -= counts[queue]
            started += [queue] * counts[queue]
        shares.charge(counts)
    return started


@pytest.mark.parametrize("slots", [1, 7, 100])
def test_shares_follow_the_weights_of_the_queues_with_a_backlog(slots):
    shares = Shares({"a": 0.5, "idle": 100, "b": 4, "c": 1.5})
    started = simulate(shares, {"a": math.inf, "idle": 0, "b": math.inf, "c": math.inf}, slots, 120)
    assert [started.count(queue) / slots for queue in "abc"] == pytest.approx([10, 80, 30], abs=1)


@pytest.mark.parametrize(("busy", "idle"), ["ab", "ba"])
@pytest.mark.parametrize("slots", [1, 100])
def test_idle_queue_saves_no_credit(busy, idle, slots):
    shares = Shares({"a": 1, "b": 4})
    assert len(simulate(shares, {busy: math.inf, idle: 0}, slots, 100)) == 100 * slots
    assert simulate(shares, {busy: math.inf, idle: math.inf}, slots, 5).count("a") == slots


def test_queue_that_is_left_out_of_polls_saves_no_credit():
    shares = Shares({"a": 1, "b": 1})
    simulate(shares, {"a": math.inf}, 1, 100)
    assert simulate(shares, {"a": math.inf, "b": math.inf}, 1, 4).count("a") == 2


def test_blocking_worker_starts_jobs_by_weight(almanac, name):
    started = []
    events, reports = almanac.queue(f"{name}-events"), almanac.queue(f"{name}-reports")
    handles = []
    for queue in events, reports:
        task = queue.task(name="note")(lambda queue: started.append(queue))
        handles += queue.enqueue_many(task.prepare(queue.name) for _ in range(20))
    with almanac.start_serving([(reports, 1), (events, 4)], concurrency=1):
        for handle in handles:
            handle.result(TIMEOUT)
    assert started[:20].count(reports.name) == 4


def test_asyncio_worker_starts_jobs_by_weight(node, name):
    started = []

    async def note(queue):
        started.append(queue)

    async def main():
        async with AsyncAlmanac(node.endpoint) as client:
            weights = {client.queue(f"{name}-a"): 1, client.queue(f"{name}-b"): 2}
            handles = []
            for queue in weights:
                task = queue.task(note)
                handles += await queue.enqueue_many(task.prepare(queue.name) for _ in range(9))
            async with client.start_serving(weights, concurrency=1):
                await asyncio.gather(*(handle.result(TIMEOUT) for handle in handles))

    asyncio.run(main())
    assert started[:9].count(f"{name}-a") == 3


def test_invalid_weights_are_refused(almanac, name):
    first, second = almanac.queue(f"{name}-a"), almanac.queue(f"{name}-b")
    with pytest.raises(ValueError, match="must have a weight, or none"):
        almanac.start_serving([(first, 1), second])
    for weight in 0, -1, math.inf, math.nan, "4", None, True:
        with pytest.raises(ValueError, match="positive, finite number"):
            almanac.start_serving([(first, 1), (second, weight)])


def test_command_takes_weights(almanac, node, name, tmp_path):
    (tmp_path / "app.py").write_text(
        "import itertools, almanac\n"
        f"client = almanac.Almanac({node.endpoint!r})\n"
        "turns = itertools.count()\n"
        "for suffix in 'ab':\n"
        f"    client.queue({name!r} + suffix).task(name='turn')(lambda: next(turns))\n"
    )
    light, _ = [[almanac.queue(name + suffix).reference("turn").enqueue() for _ in range(6)] for suffix in "ab"]
    command = [sys.executable, "-m", "almanac", "worker", "app", "--concurrency=1", "--queues"]
    with subprocess.Popen([*command, f"{name}a=1,{name}b=2"], cwd=tmp_path) as worker:
        try:
            assert sum(handle.result(TIMEOUT) < 6 for handle in light) == 2
        finally:
            worker.terminate()
    refusal = subprocess.run([*command, f"{name}a=x"], cwd=tmp_path, capture_output=True, text=True)
    assert "must be a number, as in events=4" in refusal.stderr

"""Runs one phase of the table of costs for Celery or the blocking Python client. See costs.py."""

import itertools
import json
import sys
from collections.abc import Callable, Iterable
from functools import partial

from celery import Celery

from almanac import Almanac, Flow, NewEvent, Transaction

VALUE = "x" * 100
READS = 10


def measure(items: int, work: Callable[[], object], rounds: int = 1) -> None:
    """Do the work once to warm up, and then for the measured rounds."""
    work()
    input("ready\n")
    for _ in range(rounds):
        work()
    input(json.dumps({"items": items * rounds}) + "\n")


def measure_reads(size: int, read: Callable[[], Iterable[object]]) -> None:
    def read_all() -> None:
        if (found := sum(1 for _ in read())) != size:
            raise RuntimeError(f"read {found} of {size} items")

    measure(size, read_all, READS)


def put_keys(almanac: Almanac, size: int) -> None:
    def put(tx: Transaction) -> None:
        for n in range(size):
            tx.put(f"keys/{n}", VALUE)

    almanac.transaction(put)


def scan(almanac: Almanac, size: int) -> None:
    put_keys(almanac, size)
    measure_reads(size, lambda: almanac.scan(prefix="keys/"))


def list_events(almanac: Almanac, size: int) -> None:
    almanac.publish_many("bench", [NewEvent(VALUE, delay=3600) for _ in range(size)])
    measure_reads(size, lambda: almanac.list_events("bench"))


def watch(almanac: Almanac, size: int) -> None:
    first = almanac.revision() + 1
    put_keys(almanac, size)
    measure_reads(size, lambda: itertools.islice(almanac.watch(prefix="keys/", from_revision=first), size))


def enqueue(almanac: Almanac, size: int) -> None:
    task = almanac.queue("jobs").reference("job")
    measure(size, lambda: [task.enqueue(n) for n in range(size)])


def run_steps(almanac: Almanac, size: int, sleeps: bool) -> None:
    queue = almanac.queue("jobs")

    @queue.workflow()
    def run(flow: Flow) -> None:
        for n in range(size):
            flow.step(f"step-{n}", lambda: VALUE)
            if sleeps:
                flow.sleep(f"sleep-{n}", 0.03)

    with almanac.start_serving([queue]):
        measure(size, lambda: run.enqueue().result())


def enqueue_with_celery(address: str, size: int) -> None:
    """Like a task of Almanac, this one can have a result."""
    app = Celery(broker=f"redis://{address}", backend=f"redis://{address}")

    @app.task(name="job")
    def job(n: int) -> int:
        return n

    measure(size, lambda: [job.delay(n) for n in range(size)])


PHASES: dict[str, Callable[[Almanac, int], None]] = {
    "scan": scan,
    "list": list_events,
    "watch": watch,
    "enqueue": enqueue,
    "step": partial(run_steps, sleeps=False),
    "sleep": partial(run_steps, sleeps=True),
}

if __name__ == "__main__":
    system, address, phase, size = sys.argv[1:]
    if system == "celery":
        enqueue_with_celery(address, int(size))
    else:
        PHASES[phase](Almanac(address), int(size))

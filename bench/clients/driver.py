"""Measures one phase for Celery or for one of the Python clients. See compare.py."""

import asyncio
import itertools
import json
import os
import sys
import threading
import time
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, contextmanager
from datetime import datetime, timedelta, timezone
from typing import Any, Protocol

from celery import Celery

from almanac import Almanac, AsyncAlmanac, AsyncTransaction, Job, NewEvent

CALLERS = 64
CONCURRENCY = 100
HOUR = timedelta(hours=1)
NUMBERS = itertools.count()

Handler = Callable[[Any], None]


class System(Protocol):
    def add(self, payload: object, due: datetime) -> None: ...

    def add_concurrently(self, until: float) -> int:
        """Add jobs from all callers, and return their number."""

    def fill(self, seconds: int) -> int:
        """Add enough due jobs for about that many seconds, and return their number."""

    def worker(self, handler: Handler) -> AbstractContextManager[object]: ...


def from_threads(add: Callable[[object], object], until: float) -> int:
    def caller(_: int) -> int:
        added = 0
        while time.monotonic() < until:
            add({"n": added})
            added += 1
        return added

    with ThreadPoolExecutor(CALLERS) as callers:
        return sum(callers.map(caller, range(CALLERS)))


class Blocking:
    def __init__(self, address: str) -> None:
        self.address, self.almanac = address, Almanac(address)

    def add(self, payload: object, due: datetime) -> None:
        self.almanac.publish("bench", payload, at=due)

    def add_concurrently(self, until: float) -> int:
        return from_threads(lambda payload: self.almanac.publish("bench", payload, delay=HOUR), until)

    def fill(self, seconds: int) -> int:
        for _ in range(10 * seconds):
            self.almanac.publish_many("bench", [NewEvent({"n": next(NUMBERS)}) for _ in range(1000)])
        return 10_000 * seconds

    def worker(self, handler: Handler) -> AbstractContextManager[object]:
        return self.almanac.start_worker("bench", "workers", lambda job: handler(job.json()), concurrency=CONCURRENCY)


class Asyncio(Blocking):
    def add_concurrently(self, until: float) -> int:
        async def caller(almanac: AsyncAlmanac) -> int:
            added = 0
            while time.monotonic() < until:
                await self.call(almanac, next(NUMBERS))
                added += 1
            return added

        async def main() -> int:
            async with AsyncAlmanac(self.address) as almanac:
                return sum(await asyncio.gather(*(caller(almanac) for _ in range(CALLERS))))

        return asyncio.run(main())

    def call(self, almanac: AsyncAlmanac, n: int) -> Awaitable[object]:
        async def both(tx: AsyncTransaction) -> None:
            tx.put(f"orders/{n}", "open")
            tx.publish("bench", {"n": n}, id=f"job-{n}")

        match phase:
            case "publish":
                return almanac.publish("bench", {"n": n}, id=f"job-{n}")
            case "put":
                return almanac.put(f"orders/{n}", "open")
            case "transaction":
                return almanac.transaction(both)
        return almanac.publish("bench", {"n": n}, delay=HOUR)

    @contextmanager
    def worker(self, handler: Handler) -> Iterator[None]:
        stop = threading.Event()

        async def handle(job: Job) -> None:
            handler(job.json())

        async def update(job: Job, tx: AsyncTransaction) -> None:
            key = f"orders/{job.json()['n']}"
            tx.put(key, "seen again" if await tx.get(key) else "seen")
            await handle(job)

        async def main() -> None:
            async with AsyncAlmanac(self.address) as almanac:
                chosen = almanac.transactional(update) if phase == "process-in-transaction" else handle
                almanac.start_worker("bench", "workers", chosen, concurrency=CONCURRENCY)
                await asyncio.to_thread(stop.wait)

        with ThreadPoolExecutor(1) as thread:
            running = thread.submit(asyncio.run, main())
            try:
                yield
            finally:
                stop.set()
                running.result()


class CeleryOnRedis:
    """Celery with a pool of threads. It keeps its default of acking a job before running it."""

    def __init__(self, address: str) -> None:
        self.app = Celery(broker=f"redis://{address}")
        self.app.conf.update(task_ignore_result=True, broker_pool_limit=CALLERS, worker_redirect_stdouts=False)
        self.handler: Handler = print

        @self.app.task(name="job")
        def job(payload: object) -> None:
            self.handler(payload)

        self.task = job

    def add(self, payload: object, due: datetime) -> None:
        self.task.apply_async([payload], eta=due)

    def add_concurrently(self, until: float) -> int:
        return from_threads(lambda payload: self.task.apply_async([payload], countdown=HOUR.seconds), until)

    def fill(self, seconds: int) -> int:
        return from_threads(self.task.delay, time.monotonic() + seconds)

    @contextmanager
    def worker(self, handler: Handler) -> Iterator[None]:
        """Start a worker, which runs until the process exits. Stopping it would add to its time."""
        self.handler, ready = handler, threading.Event()
        worker = self.app.WorkController(
            pool="threads",
            prefetch_multiplier=100,  # The default of 4 makes a pool of threads several times slower.
            concurrency=CONCURRENCY,
            hostname="bench@localhost",
            ready_callback=lambda _: ready.set(),
            without_mingle=True,
            without_gossip=True,
            without_heartbeat=True,
        )
        threading.Thread(target=worker.start, daemon=True).start()
        ready.wait()
        yield


def schedule(system: System, seconds: int) -> dict[str, Any]:
    system.add_concurrently(time.monotonic() + 0.5)  # Celery takes long to open its connections.
    start = time.monotonic()
    return {"jobs": system.add_concurrently(start + seconds), "seconds": time.monotonic() - start}


def process(system: System, seconds: int) -> dict[str, Any]:
    backlog, calls = system.fill(seconds), []
    with system.worker(lambda _: calls.append(time.monotonic())):
        while len(calls) < backlog and not (calls and time.monotonic() > calls[0] + seconds):
            time.sleep(0.01)
    return {"jobs": len(calls), "seconds": calls[-1] - calls[0]}


def lateness(system: System, seconds: int) -> dict[str, Any]:
    late_ms: list[float] = []
    system.add({}, datetime.now(timezone.utc) + HOUR)  # This opens the connection.
    with system.worker(lambda payload: late_ms.append(time.time() * 1000 - payload["due_ms"])):
        start = time.time()
        for n in range(100 * seconds):
            time.sleep(max(0, start + n / 100 - time.time()))
            due_ms = int(time.time() * 1000) + 1000
            system.add({"due_ms": due_ms}, datetime.fromtimestamp(due_ms / 1000, timezone.utc))
        while len(late_ms) < 100 * seconds:
            time.sleep(0.01)
    return {"lateness_ms": late_ms}


if __name__ == "__main__":
    name, address, phase, seconds = sys.argv[1:]
    systems = {"almanac": Blocking, "almanac-asyncio": Asyncio, "celery": CeleryOnRedis}
    phases = {"process": process, "process-in-transaction": process, "lateness": lateness}
    phases |= dict.fromkeys(["schedule", "publish", "put", "transaction"], schedule)
    print(json.dumps(phases[phase](systems[name](address), int(seconds))), flush=True)
    os._exit(0)  # Celery's worker is still running.

"""The programs that the scenarios in internal/test/clients run. They use both clients."""

import asyncio
import json
import random
import signal
import ssl
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import interpreter_asyncio
import interpreter_blocking

from almanac import (
    Almanac,
    AsyncAlmanac,
    AsyncHandle,
    AsyncTransaction,
    BlockingJob,
    Entry,
    Flow,
    Job,
    JobError,
    Transaction,
)

program, settings = sys.argv[1], json.loads(sys.argv[2])
name: str = settings["name"]


def options() -> dict[str, Any]:
    tls = None
    if settings.get("ca"):
        tls = ssl.create_default_context(cafile=settings["ca"])
        if settings.get("cert"):
            tls.load_cert_chain(settings["cert"], settings["key"])
    credentials = {option: settings.get(option) for option in ("user", "password")}
    return {
        "endpoints": settings["endpoints"],
        "timeout": (settings.get("timeoutMs") or 60_000) / 1000,
        "tls": tls,
        **credentials,
    }


def say(line: str) -> None:
    sys.stdout.write(line + "\n")
    sys.stdout.flush()


def number(entry: Entry | None) -> int:
    return int(entry.value) if entry else 0


def writes() -> None:
    def count(tx: Transaction) -> None:
        tx.get("settings")
        tx.put(f"{name}/counter", number(tx.get(f"{name}/counter")) + 1)
        tx.publish(name, "tx")

    def write(i: int) -> None:
        almanac.put(f"{name}/put/{i}", "x")
        almanac.put(f"{name}/absent/{i}", "x", if_absent=True)
        almanac.put(f"{name}/gone/{i}", "x")
        if not almanac.delete(f"{name}/gone/{i}"):
            raise RuntimeError(f"the key {name}/gone/{i} did not exist")
        almanac.publish(name, str(i))
        almanac.transaction(count)

    with Almanac(**options()) as almanac, ThreadPoolExecutor(8) as callers:
        list(callers.map(write, range(40)))


async def transfers() -> None:
    stop = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: stop.set())

    async def caller(counter: str) -> None:
        async def transfer(tx: AsyncTransaction) -> None:
            source, target = (f"{name}/{account}" for account in random.sample(range(10), 2))
            changes = {source: -1, target: 1, counter: 1}
            for key, entry in zip(changes, await asyncio.gather(*map(tx.get, changes)), strict=True):
                tx.put(key, number(entry) + changes[key])

        while not stop.is_set():
            await almanac.transaction(transfer)
            say("committed")

    async with AsyncAlmanac(**options()) as almanac:
        await asyncio.gather(*(caller(f"{name}/count/{i}") for i in range(4)))


def work() -> None:
    def sleep(job: Job) -> None:
        say(f"start {job.id}")
        time.sleep(int(job.payload) / 1000)
        say(f"{'lost' if job.lost else 'done'} {job.id}")

    with Almanac(**options()) as almanac:
        almanac.work(name, "workers", sleep, concurrency=10)


async def work_in_transaction() -> None:
    async def count(job: Job, tx: AsyncTransaction) -> None:
        tx.put(f"{name}/{job.id}", number(await tx.get(f"{name}/{job.id}")) + 1)

    async with AsyncAlmanac(**options()) as almanac:
        await almanac.work(name, "workers", almanac.transactional(count), concurrency=10)


def reach(point: str) -> None:
    if point == settings.get("crashAt"):
        say(f"crash {point}")
        signal.raise_signal(signal.SIGKILL)


def run_workflow(job: BlockingJob) -> str:
    def draw() -> str:
        reach("in step")
        return str(random.random())

    def charge(tx: Transaction) -> None:
        tx.put(f"{name}/charges", number(tx.get(f"{name}/charges")) + 1)
        reach("in transaction")

    reach("start")
    value = job.step("draw", draw)
    say(f"value {value}")
    reach("after step")
    job.transaction("charge", charge)
    reach("after transaction")
    job.progress(1)
    reach("after progress")
    return value


def workflow() -> None:
    with Almanac(**options()) as almanac:
        almanac.publish(name, "", id="parent")
        almanac.send_signal(name, "approved", "yes", id="parent")
        with almanac.start_worker(name, "workers", run_workflow, results=True):
            say(f"result {almanac.result(name, 'workers', id='parent')}")


def serve() -> None:
    almanac = Almanac(**options())
    queue = almanac.queue(name)

    @queue.task()
    def double(n: int) -> int:
        return 2 * n

    @queue.workflow(name="sum")
    def total(flow: Flow, numbers: list[int]) -> int:
        parts = flow.run_all("parts", map(double.prepare, numbers))
        return sum(part for part in parts if isinstance(part, int))

    @queue.workflow()
    def greet(flow: Flow) -> str:
        received = flow.receive("name")
        assert received
        return f"hello {received.value}"

    def charge() -> None:
        raise RuntimeError("declined")

    @queue.task(attempts=2)
    def fail() -> None:
        almanac.current_job().step("charge", charge)

    @queue.task(cron="0 0 1 1 *", time_zone="Europe/Berlin", overlap=False)
    def tick() -> None:
        pass

    with almanac:
        say("serving")
        almanac.serve([queue], concurrency=10)


async def status_of(handle: AsyncHandle[Any]) -> str:
    try:
        await handle.result()
    except JobError as error:
        return error.status
    return "succeeded"


async def enqueue() -> None:
    async with AsyncAlmanac(**options()) as almanac:
        queue = almanac.queue(name)
        double = queue.reference("double")
        for n in 21, 0:
            handle = await double.using(id="a/b c").enqueue(n)
            say(f"got handle {handle} {json.dumps(handle.duplicate)}")
        say(f"got double {await handle.result()}")

        handles = await queue.enqueue_many(map(double.prepare, [1, 2, 3]))
        results = await asyncio.gather(*(handle.result() for handle in handles))
        say(f"got all {' '.join(map(str, results))}")

        handle = await queue.reference("sum", workflow=True).enqueue([1, 2, 3])
        say(f"got sum {await handle.result()}")

        handle = await queue.reference("greet", workflow=True).enqueue()
        await handle.send_signal("name", "Ada")
        say(f"got greet {await handle.result()}")

        handle = await queue.reference("fail").using(id="fail").enqueue()
        say(f"got fail {await status_of(handle)}")

        handle = await double.using(delay=3600).enqueue(1)
        await handle.cancel()
        say(f"got cancel {await status_of(handle)}")


def priorities() -> None:
    def nap(ms: int) -> None:
        say(f"start {almanac.current_job().id}")
        time.sleep(ms / 1000)

    with Almanac(**options()) as almanac:
        queues = [almanac.queue(name), almanac.queue(f"{name}-low")]
        for queue in queues:
            queue.task()(nap)
        almanac.serve(queues, concurrency=1)


def interpret() -> None:
    with Almanac(**options()) as almanac:
        interpreter_blocking.serve(almanac, settings)


async def interpret_asyncio() -> None:
    async with AsyncAlmanac(**options()) as almanac:
        await interpreter_asyncio.serve(almanac, settings)


def mirror() -> None:
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    source, target = f"{name}/in/".encode(), f"{name}/out/".encode()

    def copy(entry: Entry, deleted: bool) -> None:
        key = target + entry.key.removeprefix(source)
        if deleted:
            almanac.delete(key)
        else:
            almanac.put(key, b"%d:%b" % (entry.revision, entry.value))

    with Almanac(**options()) as almanac:
        revision = almanac.revision()
        for entry in almanac.scan(prefix=source, revision=revision):
            copy(entry, deleted=False)
        say("watching")
        for change in almanac.watch(prefix=source, from_revision=revision + 1):
            copy(change, change.deleted)


if asyncio.iscoroutine(main := globals()[program.replace("-", "_")]()):
    asyncio.run(main)

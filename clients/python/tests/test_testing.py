import asyncio
import socket
import subprocess
import sys
import time
from datetime import datetime, timezone

import pytest

from almanac import Almanac, AsyncAlmanac, testing
from almanac.testing import DevNode


def test_node_ends_if_its_test_is_killed(until):
    test = "import os, almanac.testing as t; node = t.DevNode(); print(node.endpoint, flush=True); os._exit(0)"
    host, port = subprocess.check_output([sys.executable, "-c", test], text=True).split(":")

    def refused():
        with socket.socket() as probe:
            return probe.connect_ex((host, int(port)))

    until(refused)


def test_failed_start_names_its_cause(monkeypatch):
    with pytest.raises(RuntimeError, match="2000"):
        DevNode(at=datetime(1999, 1, 1, tzinfo=timezone.utc))
    monkeypatch.setenv("ALMANAC_BIN", "/missing")
    with pytest.raises(FileNotFoundError, match="ALMANAC_BIN"):
        DevNode()


def test_each_node_serves_the_tasks_that_another_client_has_declared(proxy, proxied, name):
    queue = proxied.queue(name)
    task = queue.task(name="t")(lambda: proxied.put("ran", "", if_absent=True))
    task.enqueue()
    proxy.requests.clear()
    for _ in range(2):
        with DevNode() as node:
            node.attach(proxied)
            handle = task.enqueue()
            node.serve([queue])
            assert handle.result(60) == node.client.get("ran").revision
    assert not proxy.requests
    task.enqueue()
    assert proxy.bodies("Publish")


def test_node_serves_asyncio_tasks(almanac_node, proxy):
    queue = AsyncAlmanac(proxy.endpoint).queue("q")
    task = queue.task()(asyncio.sleep)

    async def main():
        async with almanac_node.serve([queue]):
            return await (await task.enqueue(0, 7)).result(60)

    assert asyncio.run(main()) == 7
    assert not proxy.requests


def trial_on(client):
    queue = client.queue("trials")

    @queue.workflow()
    async def trial(flow):
        await flow.sleep("trial", 14 * 86400)

    return queue, trial


def test_advance_job_async_lets_the_worker_run(almanac_node):
    queue, trial = trial_on(AsyncAlmanac())

    async def main():
        async with almanac_node.serve([queue]):
            return await almanac_node.advance_job_async(await trial.enqueue())

    assert asyncio.run(main()).status == "succeeded"


@pytest.mark.parametrize("has_started", [False, True])
def test_advance_job_reports_that_it_blocks_the_worker(almanac_node, monkeypatch, until, has_started):
    monkeypatch.setattr(testing, "_BLOCKED_PATIENCE", 0.1)
    queue, trial = trial_on(AsyncAlmanac())

    async def main():
        almanac_node.attach(queue._spec.client)
        handle = await trial.enqueue()
        async with almanac_node.serve([queue]):
            if has_started:
                get_job = almanac_node.client.get_job
                await asyncio.to_thread(until, lambda: get_job("trials", "workers", id=handle.id).status == "snoozed")
            with pytest.raises(TimeoutError, match=r"blocks the event loop.*advance_job_async"):
                almanac_node.advance_job(handle)

    asyncio.run(main())


@pytest.mark.parametrize("is_attached", [True, False])
def test_advance_job_in_a_coroutine_waits_for_another_worker(almanac_node, monkeypatch, until, is_attached):
    monkeypatch.setattr(testing, "_BLOCKED_PATIENCE", 0)
    with Almanac(almanac_node.endpoint) as other:
        if is_attached:
            almanac_node.attach(other)
        queue = other.queue("q")
        handle = queue.task(name="slow")(lambda: time.sleep(1) or "done").enqueue()
        other.start_serving([queue], name=None if is_attached else "another process")
        until(lambda: other.get_job("q", "workers", id=handle.id).status != "ready")

        async def main():
            blocked = AsyncAlmanac().queue("q")
            blocked.task(name="slow")(asyncio.sleep)
            async with almanac_node.serve([blocked]):
                return almanac_node.advance_job(handle)

        assert asyncio.run(main()).status == "succeeded"


def test_advance_job_mentions_the_event_loop_if_it_knows_no_worker(almanac_node):
    handle = almanac_node.client.queue("q").task(name="t")(lambda: None).enqueue()

    async def main():
        almanac_node.advance_job(handle, timeout=0.1)

    with pytest.raises(TimeoutError, match=r"has a worker.*advance_job_async"):
        asyncio.run(main())
    with pytest.raises(TimeoutError, match=r"has a worker$"):
        almanac_node.advance_job(handle, timeout=0.1)

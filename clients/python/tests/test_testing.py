import asyncio
import socket
import subprocess
import sys
from datetime import datetime, timezone

import pytest

from almanac import AsyncAlmanac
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

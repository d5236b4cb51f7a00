"""Many callers wait for their results with few requests."""

import asyncio
import threading

import pytest

from almanac import AsyncAlmanac, JobError, NewEvent, api
from almanac._transport.http import Connections

TIMEOUT = 60


async def await_one_by_one(endpoint, topic, count, pause):
    """Return the number of polls that were open when all callers had arrived."""
    async with AsyncAlmanac(endpoint) as client:
        await client.create_group(topic, "g")
        await client.publish_many(topic, [NewEvent(id=n, delay=3600) for n in range(count)])
        callers = []
        for n in range(count):
            callers.append(asyncio.create_task(client.result(topic, "g", id=n)))
            if pause:
                await asyncio.sleep(pause)
        polls = sum(len(poller._polls) for poller in client._state.pollers.values())
        for n, caller in enumerate(callers):
            await client.cancel(topic, id=n)
            with pytest.raises(JobError, match="cancelled"):
                await asyncio.wait_for(caller, TIMEOUT)
        return polls


def test_results_do_not_make_the_other_callers_ask_again(node, topic, monkeypatch):
    post, sent = Connections.post, []

    def count_ids(self, node, path, headers, body, timeout):
        if "Await" in path:
            sent.extend(api.RecordsAwaitRequest.FromString(body).events)
        return post(self, node, path, headers, body, timeout)

    monkeypatch.setattr(Connections, "post", count_ids)
    assert asyncio.run(await_one_by_one(node.endpoint, topic, 300, pause=0.001)) < 20
    assert len(sent) < 20 * 300


@pytest.mark.parametrize("response", [(501, b'{"reason": "unimplemented"}'), None], ids=["refused", "broken"])
def test_results_arrive_without_the_stream(proxy, topic, response):
    proxy.faults["AwaitAll"] = lambda *_: response
    asyncio.run(await_one_by_one(proxy.endpoint, topic, 3, pause=0))
    assert proxy.bodies("AwaitAll")


def test_renewed_poll_takes_over_the_other_small_ones(proxy, topic, until):
    renew, finish = threading.Event(), threading.Event()

    def hold(*_):
        finish.wait(TIMEOUT)

    proxy.script("Await", lambda *_: renew.wait(TIMEOUT) and (200, b""), *[hold] * 3)
    proxy.faults["AwaitAll"] = hold

    async def main():
        callers = []
        async with AsyncAlmanac(proxy.endpoint) as client:
            for n in range(3):
                callers.append(asyncio.create_task(client.result(topic, "g", id=n)))
                await asyncio.to_thread(until, lambda: len(proxy.bodies("Await")) >= len(callers))
            renew.set()
            await asyncio.to_thread(until, lambda: proxy.bodies("AwaitAll"))
        await asyncio.gather(*callers, return_exceptions=True)

    asyncio.run(main())
    finish.set()
    assert len(api.RecordsAwaitRequest.FromString(proxy.bodies("AwaitAll")[0]).events) == 3

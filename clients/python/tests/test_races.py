"""A signal counts as read only if it has reached the code of the workflow's function."""

import asyncio

import pytest
from workflows import TIMEOUT

from almanac import AsyncAlmanac, JobError


@pytest.fixture
def result_of(node, name):
    """Runs a workflow, whose `send(value)` returns once an open receive has taken the signal."""

    async def run(body):
        client = AsyncAlmanac(node.endpoint)
        queue = client.queue(name, partitions=1)

        async def signal(value):
            await chat.using(id="chat").signal_or_start("m", value, "restarted")

        @queue.workflow()
        async def chat(flow, run):
            async def send(value):
                await flow.step(f"send {value}", signal, value)
                await flow.sleep(f"after {value}", 0.001)
                await flow.sleep(f"replay after {value}", 0.1)

            return await body(flow, send) if run == "first" else [run, await next_value(flow)]

        async with client, client.start_serving([queue]):
            handle = await chat.using(id="chat").enqueue("first")
            return await handle.result(TIMEOUT)

    return lambda body: asyncio.run(run(body))


async def next_value(flow):
    signal = await flow.receive("m", timeout=0.1)
    return signal and signal.value


async def race(*tasks):
    done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    return done


async def lose(flow):
    reply = asyncio.create_task(flow.receive("m"))
    await flow.step("ask", int)
    await race(reply, asyncio.create_task(flow.sleep("patience", 0.001)))
    return reply


def test_loser_leaves_its_signal_to_a_later_receive(result_of):
    async def body(flow, send):
        await lose(flow)
        await send("a")
        return await next_value(flow), await next_value(flow)

    assert result_of(body) == ["a", None]


def test_receive_that_is_cancelled_late_leaves_its_signal(result_of):
    async def body(flow, send):
        reply = asyncio.create_task(flow.receive("m"))
        await send("a")
        reply.cancel()
        return await next_value(flow), await next_value(flow)

    assert result_of(body) == ["a", None]


def test_loop_with_one_deadline_counts_each_signal_once(result_of):
    async def body(flow, send):
        await send("a")
        deadline = asyncio.create_task(flow.sleep("deadline", 0.001))
        bids = 0
        while deadline not in await race(asyncio.create_task(flow.receive("m")), deadline):
            bids += 1
        await send("b")
        return bids, await next_value(flow), await next_value(flow)

    assert result_of(body) == [1, "b", None]


def test_signal_that_only_a_loser_has_taken_restarts_the_workflow(result_of):
    async def body(flow, send):
        await lose(flow)
        await send("a")

    assert result_of(body) == ["restarted", "a"]


def test_restart_keeps_the_signal_that_only_a_loser_has_taken(result_of):
    async def body(flow, send):
        await lose(flow)
        await send("a")
        return flow.restart("second")

    assert result_of(body) == ["second", "a"]


def test_receive_that_is_joined_with_a_reminder_is_no_loser(result_of):
    async def body(flow, send):
        async def remind(value):
            await flow.sleep(f"wait {value}", 0.001)
            await send(value)

        rounds = [await asyncio.gather(flow.receive("m"), remind(value)) for value in "ab"]
        return [reply.value for reply, _ in rounds], await next_value(flow)

    assert result_of(body) == [["a", "b"], None]


@pytest.mark.parametrize("use", ["await", "result", "done", "race", "gather"])
def test_loser_has_read_its_signal_after_a_later_use(result_of, use):
    async def body(flow, send):
        reply = await lose(flow)
        await send("a")
        match use:
            case "await":
                await reply
            case "result":
                reply.result()
            case "done":
                reply.done()
            case "race":
                await race(reply)
            case "gather":
                await asyncio.gather(reply)
        await flow.step("record", int)
        return [await next_value(flow)]

    assert result_of(body) == [None]


async def lose_wrapped(flow):
    async def get_value():
        return (await flow.receive("m")).value

    reply = asyncio.create_task(get_value())
    await race(reply, asyncio.create_task(flow.sleep("patience", 0.001)))
    return reply


def test_receive_is_misuse_after_a_wrapped_loser_has_taken_a_signal(result_of):
    async def body(flow, send):
        await lose_wrapped(flow)
        await send("a")
        return await next_value(flow)

    with pytest.raises(JobError, match=r"lost a race.*timeout"):
        result_of(body)


def test_signal_that_only_a_wrapped_loser_has_taken_restarts_the_workflow(result_of):
    async def body(flow, send):
        await lose_wrapped(flow)
        await send("a")

    assert result_of(body) == ["restarted", "a"]


def test_wrapped_loser_has_read_its_signal_once_it_is_awaited(result_of):
    async def body(flow, send):
        reply = await lose_wrapped(flow)
        await send("a")
        return await reply, await next_value(flow)

    assert result_of(body) == ["a", None]


def test_loop_that_has_lost_a_race_still_reads_its_signals(result_of):
    async def body(flow, send):
        seen = []

        async def inbox():
            while True:
                seen.append((await flow.receive("m")).value)

        loop = asyncio.create_task(inbox())
        await race(loop, asyncio.create_task(flow.sleep("patience", 0.001)))
        await send("a")
        await send("b")
        loop.cancel()
        return seen

    assert result_of(body) == ["a", "b"]

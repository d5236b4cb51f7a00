import asyncio

import pytest
from workflows import TIMEOUT

from almanac import Almanac, AsyncAlmanac


def test_blocking_decorators_need_no_parentheses(almanac, name):
    queue = almanac.queue(name)

    @queue.task
    def double(number):
        return 2 * number

    @queue.workflow
    def parent(flow, number):
        return flow.run_all("all", [double.prepare(number)])

    assert (double.name, parent.name, queue.task(hex, name="other").name) == ("double", "parent", "other")
    with almanac.start_serving([queue]):
        assert parent.enqueue(21).result(TIMEOUT) == [42]


def test_asyncio_decorators_need_no_parentheses(node, name):
    client = AsyncAlmanac(node.endpoint)
    queue = client.queue(name)

    @queue.task
    async def double(number):
        return 2 * number

    @queue.workflow
    async def parent(flow, number):
        return await flow.run_all("all", [double.prepare(number)])

    async def main():
        async with client, client.start_serving([queue]):
            return await (await parent.enqueue(21)).result(TIMEOUT)

    assert asyncio.run(main()) == [42]


@pytest.mark.parametrize("client", [Almanac, AsyncAlmanac])
def test_name_as_first_argument_has_a_remedy(client):
    queue = client().queue("mail")
    for decorator in queue.task, queue.workflow:
        with pytest.raises(TypeError, match="pass a name as name="):
            decorator("welcome")

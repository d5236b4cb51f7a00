import asyncio

import pytest

from almanac import AsyncAlmanac, api


def test_concurrent_calls_share_a_request_but_not_an_outcome(proxy, topic):
    large = b"x" * 300_000  # Its reply would delay the others.

    async def main():
        async with AsyncAlmanac(proxy.endpoint) as almanac:
            await almanac.put(topic, large)
            return await asyncio.gather(
                almanac.get(topic),
                almanac.put(topic, "", if_absent=True),
                almanac.transaction(lambda tx: tx.cancel(topic, id="none")),
                return_exceptions=True,
            )

    entry, absent, refused = asyncio.run(main())
    assert [method for method, *_ in proxy.requests][-3:] == ["Put", "Stream", "Get"]
    assert (entry.value, absent.reason, refused.refused.outcome) == (large, "compare_failed", "not_found")


def test_call_that_waits_for_a_reservation_does_not_delay_its_batch(node, name):
    async def main():
        async with AsyncAlmanac(node.endpoint) as almanac:
            await almanac.call(api.Transactions.Turn, api.TurnRequest(spans=[api.RangeRequest(key=name.encode())]))
            waiting, free = (asyncio.create_task(almanac.put(key, "")) for key in (name, f"{name}/free"))
            await free
            assert await almanac.get(name) is None
            await waiting

    asyncio.run(main())


@pytest.mark.parametrize("fault", [lambda _, forward: (200, forward()[1][:-3]), lambda *_: (413, b"")])
def test_writes_of_a_failed_batch_take_effect_once(almanac, proxy, name, fault):
    proxy.script("Stream", fault)

    async def main():
        async with AsyncAlmanac(proxy.endpoint) as client:
            await client.revision()
            return await asyncio.gather(*(client.put(f"{name}/{n}", "") for n in range(10)))

    revisions = asyncio.run(main())
    assert len(api.StreamRequest.FromString(proxy.bodies("Stream")[0]).calls) == 10
    assert [(entry.version, entry.revision) for entry in almanac.scan(prefix=f"{name}/")] == [(1, r) for r in revisions]


def test_calls_in_a_batch_keep_their_permissions(almanac_node):
    call = almanac_node.client.call
    call(api.Access.CreateUser, api.CreateUserRequest(user=api.User(name="ada", grants=["write:default/own"])))
    root, ada = (
        call(api.Access.CreateToken, api.CreateTokenRequest(token=api.Token(name=user, user=user))).secret
        for user in ("root", "ada")
    )

    async def main():
        async with AsyncAlmanac(almanac_node.endpoint, token=root) as almanac:
            await almanac.call(api.Access.Set, api.AccessSetRequest(on=True))
        async with AsyncAlmanac(almanac_node.endpoint, token=ada) as almanac:
            await almanac.put("own", "")
            return await asyncio.gather(almanac.put("own", ""), almanac.put("other", ""), return_exceptions=True)

    revision, denied = asyncio.run(main())
    assert revision > 0
    assert denied.reason == "permission_denied"

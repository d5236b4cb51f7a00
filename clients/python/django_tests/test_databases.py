"""Jobs, signals and cancels commit and roll back with the transactions of each library."""

import asyncio
import inspect
import subprocess
from contextlib import AsyncExitStack, closing
from datetime import datetime, timezone
from functools import partial

import asyncpg
import psycopg
import psycopg2
import psycopg_pool
import pytest
from pydantic import BaseModel
from sqlalchemy import NullPool, create_engine
from sqlalchemy.ext.asyncio import AsyncSession, async_scoped_session, async_sessionmaker, create_async_engine
from sqlalchemy.orm import Session, scoped_session, sessionmaker

from almanac import AlmanacError, AsyncAlmanac, JobError
from almanac.testing import _program

TIMEOUT = 60
TEXT = "%s :p1 $1 {} ' \\ \0 é"


@pytest.fixture(scope="module", autouse=True)
def outbox(node, postgres, dsn, relay):
    with psycopg.connect(dsn, autocommit=True) as admin:
        admin.execute(subprocess.check_output([_program(), "outbox", "schema"]))
    queue = node.client.queue("sql")
    queue.workflow(name="t")(lambda flow, text: [text, flow.receive("go").value])
    queue.sync()
    with pytest.MonkeyPatch.context() as patch, relay(), node.client.start_serving([queue]):
        for name, value in {
            "PGHOST": postgres,
            "PGPORT": "5432",
            "PGUSER": "postgres",
            "PGDATABASE": "postgres",
        }.items():
            patch.setenv(name, value)
        yield


def engine(driver):
    return create_engine(f"postgresql+{driver}://", poolclass=NullPool)


def async_engine(driver):
    return create_async_engine(f"postgresql+{driver}://", poolclass=NullPool)


BLOCKING = {
    "psycopg": psycopg.connect,
    "psycopg2": lambda: psycopg2.connect(""),
    "Session": lambda: Session(engine("psycopg")),
    "scoped_session": lambda: scoped_session(sessionmaker(engine("psycopg2"))),
    "Connection": lambda: engine("psycopg").connect(),
}
ASYNCHRONOUS = {
    "async psycopg": psycopg.AsyncConnection.connect,
    "AsyncSession": lambda: AsyncSession(async_engine("asyncpg")),
    "async_scoped_session": lambda: async_scoped_session(
        async_sessionmaker(async_engine("psycopg")), asyncio.current_task
    ),
    "AsyncConnection": lambda: async_engine("asyncpg").connect(),
}


async def done(call):
    """Let one scenario use both clients."""
    return await call if inspect.isawaitable(call) else call


async def check_transactions(client, database, commit, rollback):
    task = client.queue("sql").reference("t", workflow=True).using(database=database, key="k")
    kept = await done(task.using(delay=0.001).enqueue(TEXT))
    await done(commit())

    discarded = await done(task.enqueue(""))
    await done(kept.send_signal("go", "discarded", database=database))
    await done(kept.cancel(database=database))
    await done(rollback())

    cancelled = await done(task.using(at=datetime(2099, 1, 1, tzinfo=timezone.utc)).enqueue(""))
    await done(cancelled.cancel(database=database))
    await done(kept.send_signal("go", TEXT, database=database))
    await done(commit())

    assert await done(kept.result(TIMEOUT)) == [TEXT, TEXT]
    assert (await done(discarded.info())).status == "unknown"
    with pytest.raises(JobError, match="cancelled"):
        await done(cancelled.result(TIMEOUT))


@pytest.mark.parametrize("library", BLOCKING)
def test_blocking_library(node, library):
    with closing(BLOCKING[library]()) as database:
        asyncio.run(check_transactions(node.client, database, database.commit, database.rollback))
        with pytest.raises(TypeError, match="needs Almanac"):
            asyncio.run(AsyncAlmanac(node.endpoint).handle("sql/1").cancel(database=database))


@pytest.mark.parametrize("library", ASYNCHRONOUS)
def test_asynchronous_library(node, library):
    async def main():
        async with AsyncAlmanac(node.endpoint) as client, AsyncExitStack() as cleanup:
            database = await done(ASYNCHRONOUS[library]())
            cleanup.push_async_callback(database.close)
            await check_transactions(client, database, database.commit, database.rollback)
            with pytest.raises(TypeError, match="needs AsyncAlmanac"):
                node.client.handle("sql/1").cancel(database=database)

    asyncio.run(main())


def test_asyncpg(node):
    async def main():
        async with AsyncAlmanac(node.endpoint) as client, asyncpg.create_pool(min_size=1) as pool:
            for database in await asyncpg.connect(), await pool.acquire():
                try:
                    await database.execute("BEGIN")
                    ends = (partial(database.execute, f"{end} AND CHAIN") for end in ("COMMIT", "ROLLBACK"))
                    await check_transactions(client, database, *ends)
                finally:
                    await database.close()
            with pytest.raises(TypeError, match="a pool"):
                await client.handle("sql/1").cancel(database=pool)

    asyncio.run(main())


def test_pool_is_refused(node):
    for pool in psycopg_pool.ConnectionPool(open=False), engine("psycopg"), sessionmaker():
        with pytest.raises(TypeError, match="a pool"):
            node.client.queue("sql").reference("t").using(database=pool).enqueue("")


@pytest.mark.parametrize("driver", ["psycopg", "psycopg2"])
def test_signal_asks_for_the_current_schema(node, driver):
    with engine(driver).connect() as database:
        database.exec_driver_sql("DROP FUNCTION almanac.signal")
        with pytest.raises(AlmanacError, match="almanac outbox schema"):
            node.client.handle("sql/1").send_signal("go", database=database)


class Change(BaseModel):
    name: str = ""
    active: bool = True


def test_unset_fields_survive_the_outbox(node):
    queue = node.client.queue("changes", pydantic=True)

    @queue.task()
    def update(change: Change):
        return change.model_dump(exclude_unset=True)

    queue.sync()
    with psycopg.connect() as database:
        handle = update.using(database=database).enqueue(Change(name=TEXT))
    with node.client.start_serving([queue]):
        assert handle.result(TIMEOUT) == {"name": TEXT}

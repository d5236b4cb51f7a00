"""Calls the SQL functions of the outbox through the application's connection to PostgreSQL."""

import inspect
import json
from contextlib import closing
from typing import Any, Protocol

from almanac._encoding import decode_time
from almanac._events import NewEvent, encode_event
from almanac._task_format import Address

Statement = tuple[str, list[object]]


class Connection(Protocol):
    """A connection of psycopg, psycopg2 or Django."""

    def cursor(self) -> Any: ...


def publish(queue: str, new: NewEvent) -> Statement:
    event = encode_event(new, "")
    sql = (
        "SELECT almanac.publish(%s::text, %s::text, id => %s::text, key => %s::text,"
        " at => %s::timestamptz, delay => %s::interval, replace => %s::boolean, headers => %s::jsonb)"
    )
    return sql, [
        queue,
        event.payload.decode(),
        event.message_id,
        event.ordering_key.decode() or None,
        decode_time(event.due_ms) if event.due_ms else None,
        # An interval of days would follow the session's daylight saving time.
        f"{event.delay_ms / 1000:.3f} seconds" if event.delay_ms else None,
        event.replace,
        json.dumps({header.name: header.value.decode() for header in event.headers}),
    ]


def cancel(job: Address) -> Statement:
    return "SELECT almanac.cancel(%s::text, %s::text, key => %s::text)", [job.queue, job.id, job.key.decode() or None]


def execute(connection: Connection, statement: Statement) -> None:
    cursor = connection.cursor()
    if inspect.iscoroutinefunction(cursor.execute):
        raise TypeError("an asynchronous connection needs AsyncAlmanac, not Almanac")
    with closing(cursor):
        cursor.execute(*statement)


async def execute_async(connection: Connection, statement: Statement) -> None:
    cursor = connection.cursor()
    if not inspect.iscoroutinefunction(cursor.execute):
        raise TypeError("AsyncAlmanac needs an AsyncConnection of psycopg")
    async with cursor:
        await cursor.execute(*statement)

"""The calls of the outbox's SQL functions, and the explanations of errors that it can cause."""

import json
from collections.abc import Iterator
from contextlib import contextmanager

from almanac import api
from almanac._core.errors import AlmanacError
from almanac._core.values import decode_time
from almanac._events import records
from almanac._events.address import Address
from almanac._events.events import NewEvent, encode_event
from almanac._events.job import note_cancel
from almanac._tasks.database import Statement, is_missing_function

MISSING_JOB_REMEDY = "a job that is still in the outbox can only be reached through the outbox, with `database=`"


def publish(queue: str, new: NewEvent) -> Statement:
    if new.unique is not None:
        raise ValueError(
            "`unique` does not work with `database`, because a replay of the outbox would merge successive jobs; "
            "enqueue the job without `database` after the commit"
        )
    event = encode_event(new, "")
    sql = (
        "SELECT almanac.publish({}, {}, id => {}, key => {},"
        " at => {}::timestamptz, delay => {}::interval, replace => {}::boolean, headers => {}::jsonb)"
    )
    values = [
        queue,
        event.payload.decode(),
        event.message_id,
        event.ordering_key.decode() or None,
        decode_time(event.due_ms).isoformat() if event.due_ms else None,
        # An interval of days would follow the session's daylight saving time.
        f"{event.delay_ms / 1000:.3f} seconds" if event.delay_ms else None,
        str(event.replace),
        json.dumps({header.name: header.value.decode() for header in event.headers}),
    ]
    return Statement(sql, values)


def cancel(job: Address) -> Statement:
    note_cancel(job.id)
    return Statement("SELECT almanac.cancel({}, {}, key => {})", [job.queue, job.id, job.key.decode() or None])


def signal(job: Address, name: str, value: object) -> Statement:
    encoded = records.encode_signal(job.queue, api.EventRef(), name, value).value
    values = [job.queue, job.id, name, encoded.decode(), job.key.decode() or None]
    return Statement("SELECT almanac.signal({}, {}, {}, {}::json, key => {})", values)


@contextmanager
def explaining_old_schema() -> Iterator[None]:
    try:
        yield
    except Exception as error:
        if not is_missing_function(error):
            raise
        remedy = "apply `almanac outbox schema` again, or run Django's `migrate`, as the role that installed it"
        raise AlmanacError("unimplemented", "the outbox has no function almanac.signal", remedy) from error


@contextmanager
def explaining_missing_job() -> Iterator[None]:
    try:
        yield
    except AlmanacError as error:
        if error.reason == "not_found":
            error.remedy = "; ".join(filter(None, [error.remedy, MISSING_JOB_REMEDY]))
        raise

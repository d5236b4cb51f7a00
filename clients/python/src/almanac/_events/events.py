"""Events and schedules, and their conversion from and to messages."""

import json
from collections.abc import Iterable, Mapping
from dataclasses import KW_ONLY, dataclass
from datetime import datetime, timedelta
from typing import Any, Literal, TypedDict

from almanac import api
from almanac._core import tracing
from almanac._core.published import EventRef, Published
from almanac._core.values import (
    Duration,
    Headers,
    Key,
    MessageId,
    decode_headers,
    decode_time,
    due_and_delay_ms,
    encode_headers,
    encode_id,
    encode_key,
    encode_value,
)

CancelOutcome = Literal["cancelled", "withdrawn", "handed_out", "already_cancelled", "not_found"]
RescheduleOutcome = Literal["moved", "already_due", "already_cancelled", "not_found"]
EventState = Literal["pending", "due", "cancelled", "skipped"]
Uniqueness = Literal["unfinished"]


def enum_names(prefix: str) -> dict[int, Any]:
    """Map the values of an enum to their names, in lower case and without the prefix."""
    return {value: name.removeprefix(prefix).lower() for name, value in vars(api).items() if name.startswith(prefix)}


PUBLISH_OUTCOMES = enum_names("PUBLISH_OUTCOME_")
CHANGE_OUTCOMES = enum_names("EVENT_ANSWER_")
_STATES = enum_names("EVENT_STATE_")
_STANDINGS = enum_names("EVENT_STANDING_")


class EventOptions(TypedDict, total=False):
    """The keyword arguments of `publish`, which `NewEvent` describes."""

    id: MessageId | None
    key: Key | None
    headers: Headers | None
    delay: Duration | None
    at: datetime | None
    replace: bool
    unique: Uniqueness | None
    only_if: str | None
    keyspace: str | None


@dataclass(slots=True)
class NewEvent:
    """An event to publish. Without `delay` or `at`, it is due immediately."""

    payload: object = b""
    """Bytes, text, or any other value as JSON."""
    _: KW_ONLY
    id: MessageId | None = None
    """The message ID, by which the topic detects duplicates."""
    key: Key | None = None
    """The ordering key."""
    headers: Headers | None = None
    delay: Duration | None = None
    at: datetime | None = None
    replace: bool = False
    """Replace the unfinished event with the same ID, after the attempt that may be running."""
    only_if: str | None = None
    """A guard that must hold at the due time, such as `orders/17 value = open`."""
    keyspace: str | None = None
    """The keyspace of the guard's keys, if it is not the client's."""
    unique: Uniqueness | None = None
    """With "unfinished", the event is a duplicate exactly if the newest one with its ID and key is
    unfinished, however old that is. It needs `id`, and excludes `replace`."""


class HasPayload:
    __slots__ = ()
    payload: bytes

    def text(self) -> str:
        """Return the payload as UTF-8 text."""
        return self.payload.decode()

    def json(self) -> Any:
        """Return the payload, parsed as JSON."""
        return json.loads(self.payload)


@dataclass(frozen=True, slots=True)
class Event(HasPayload):
    """An event as its topic stores it."""

    id: str
    key: bytes
    payload: bytes
    headers: Mapping[str, bytes]
    due: datetime
    state: EventState
    ref: EventRef
    groups: Mapping[str, Literal["unsettled", "in_flight", "retrying", "acked", "dead"]]
    """The event's state in each group. Only `get_event` reports it."""


@dataclass(frozen=True, slots=True)
class Schedule(HasPayload):
    """A recurring schedule. Only `get_schedule` reports its payload and headers."""

    name: str
    cron: str | None
    time_zone: str | None
    every: timedelta | None
    catch_up: bool
    payload: bytes
    headers: Mapping[str, bytes]
    paused: bool
    next_run: datetime | None
    overlap: bool = True


def check_unique(event: NewEvent) -> None:
    if event.unique is None:
        return
    if event.unique != "unfinished":
        raise ValueError(f"`unique` must be 'unfinished' or None, but is {event.unique!r}")
    if not encode_id(event.id):
        raise ValueError("`unique` needs an `id`; pass the same one for all jobs that must not overlap")
    if event.replace:
        raise ValueError("`unique` keeps an unfinished job, and `replace` does not; pass only one of them")


def encode_event(event: NewEvent, default_keyspace: str) -> api.NewEvent:
    check_unique(event)
    due_ms, delay_ms = due_and_delay_ms(event.at, event.delay)
    guard = None
    if event.only_if is not None:
        if not event.only_if:
            raise ValueError("`only_if` must not be empty; pass None for an event without a guard")
        guard = api.Guard(text=event.only_if, keyspace=default_keyspace if event.keyspace is None else event.keyspace)
    return api.NewEvent(
        payload=encode_value(event.payload),
        message_id=encode_id(event.id),
        ordering_key=None if event.key is None else encode_key(event.key),
        headers=encode_headers(event.headers),
        due_ms=due_ms,
        delay_ms=delay_ms,
        replace=event.replace,
        unique_while_unfinished=event.unique is not None,
        only_if=guard,
        traceparent=tracing.traceparent(),
    )


def encode_ref(ref: EventRef | None, id: MessageId | None, key: Key | None) -> api.EventRef:
    if ref is None and (text := encode_id(id)):
        if key is None:  # A handle passes an empty key instead, so that it cannot find another job.
            return api.EventRef(message_id=text, search=True)
        return api.EventRef(message_id=text, ordering_key=encode_key(key))
    if isinstance(ref, EventRef) and id is None and key is None:
        return api.EventRef(partition=ref.partition, handle=api.Position(due_ms=ref.due_ms, sequence=ref.sequence))
    raise ValueError("identify the event either by an EventRef, or by id= and optionally key=")


def encode_reschedule(
    topic: str, event: api.EventRef, at: datetime | None, delay: Duration | None, payload: object
) -> api.EventsRescheduleRequest:
    if at is None and delay is None:
        raise ValueError("specify `at` or `delay`; delay=0 makes the event due immediately")
    due_ms, delay_ms = due_and_delay_ms(at, delay)
    encoded = None if payload is None else encode_value(payload)
    return api.EventsRescheduleRequest(topic=topic, event=event, due_ms=due_ms, delay_ms=delay_ms, payload=encoded)


def decode_published(result: api.Published) -> Published:
    ref = EventRef(result.partition, result.handle.due_ms, result.handle.sequence)
    return Published(PUBLISH_OUTCOMES[result.outcome], decode_time(result.position.due_ms), ref)


def decode_event(event: api.StoredEvent, groups: Iterable[api.EventGroup] = ()) -> Event:
    return Event(
        id=event.message_id,
        key=event.ordering_key,
        payload=event.payload,
        headers=decode_headers(event.headers),
        due=decode_time(event.position.due_ms),
        state=_STATES[event.state],
        ref=EventRef(event.partition, event.handle.due_ms, event.handle.sequence),
        groups={group.group: _STANDINGS[group.standing] for group in groups},
    )


def decode_schedule(schedule: api.Schedule) -> Schedule:
    definition = schedule.definition
    return Schedule(
        name=schedule.name,
        cron=definition.cron or None,
        time_zone=definition.time_zone or None,
        every=timedelta(milliseconds=definition.every_ms) or None,
        catch_up=definition.catch_up_all,
        payload=definition.payload,
        headers=decode_headers(definition.headers),
        paused=schedule.paused,
        next_run=decode_time(schedule.next_ms) if schedule.next_ms else None,
        overlap=not definition.no_overlap,
    )

"""Conversions between Python's values and those of the API."""

import json
from collections.abc import Iterable, Mapping
from datetime import datetime, timedelta, timezone
from uuid import UUID

from almanac import api

Key = str | bytes
"""Text, which is stored as UTF-8, or bytes."""
Duration = timedelta | float
"""A timedelta, or a number of seconds."""
MessageId = str | int | UUID
"""A message ID. It is stored as text."""
Headers = Mapping[str, str | bytes]

_EPOCH = datetime(1970, 1, 1, tzinfo=timezone.utc)
_MILLISECOND = timedelta(milliseconds=1)
_to_json = json.JSONEncoder(ensure_ascii=False, allow_nan=False, separators=(",", ":")).encode


def encode_key(key: Key) -> bytes:
    if isinstance(key, str):
        return key.encode()
    if isinstance(key, bytes | bytearray | memoryview):
        return bytes(key)
    raise TypeError(f"expected str or bytes, not {type(key).__name__}")


def encode_id(id: MessageId | None) -> str | None:
    if isinstance(id, bool):
        raise TypeError("an ID must be a str, an int or a UUID, not bool")
    if isinstance(id, int):
        return f"{id:d}"
    return str(id) if isinstance(id, UUID) else id


def encode_value(value: object) -> bytes:
    """Keep bytes, encode text as UTF-8, and encode anything else as JSON."""
    if isinstance(value, bytes | bytearray | memoryview):
        return bytes(value)
    return (value if isinstance(value, str) else _to_json(value)).encode()


def encode_json(what: str, value: object) -> bytes:
    try:
        return _to_json(value).encode()
    except (TypeError, ValueError) as error:
        raise TypeError(f"{what} cannot be stored as JSON: {error}") from error


def encode_headers(headers: Headers | None) -> list[api.Header]:
    return [api.Header(name=name, value=encode_key(value)) for name, value in (headers or {}).items()]


def decode_headers(headers: Iterable[api.Header]) -> dict[str, bytes]:
    return {header.name: header.value for header in headers}


def duration_ms(duration: Duration) -> int:
    """Return whole milliseconds. They are rounded up, so that no event is early."""
    if isinstance(duration, int | float):
        duration = timedelta(seconds=duration)
    if not isinstance(duration, timedelta):
        raise TypeError(f"a duration must be a timedelta or a number of seconds, not {duration!r}")
    if duration < timedelta():
        raise ValueError(f"a duration must not be negative, but is {duration.total_seconds()} s")
    return -(-duration // _MILLISECOND)


def delay_ms(delay: Duration) -> int:
    """A delay is often computed from a time that has just passed, so a negative one means now."""
    seconds = delay.total_seconds() if isinstance(delay, timedelta) else delay
    return 0 if isinstance(seconds, int | float) and seconds < 0 else duration_ms(delay)


def optional_ms(duration: Duration | None) -> int | None:
    return None if duration is None else duration_ms(duration)


def time_limit(timeout: Duration | None) -> float | None:
    """Return an optional timeout in seconds."""
    timeout_ms = optional_ms(timeout)
    if timeout_ms == 0:
        raise ValueError("the timeout must be positive, or None for no limit")
    return None if timeout_ms is None else timeout_ms / 1000


def time_ms(time: datetime | None) -> int:
    """Return milliseconds since 1970, rounded up. In the API, 0 means that no time is set."""
    if time is None:
        return 0
    if not isinstance(time, datetime):
        raise TypeError(f"a time must be a datetime, not {time!r}")
    if time.utcoffset() is None:
        raise ValueError(f"the time {time} must have a time zone, such as tzinfo=timezone.utc")
    return max(1, -((_EPOCH - time) // _MILLISECOND))


def due_and_delay_ms(at: datetime | None, delay: Duration | None) -> tuple[int, int]:
    if at is not None and delay is not None:
        raise ValueError("`at` and `delay` must not both be set")
    return time_ms(at), 0 if delay is None else delay_ms(delay)


def decode_time(ms: int) -> datetime:
    return _EPOCH + ms * _MILLISECOND


def quote(word: Key) -> str:
    """Quote a key or a value for `only_if`, so that none of its characters is read as syntax."""
    plain = range(ord(" "), ord("~") + 1)
    return '"' + "".join(chr(b) if b in plain and b not in b'"\\' else f"\\x{b:02x}" for b in encode_key(word)) + '"'

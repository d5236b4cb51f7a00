"""The format of a history's entries, which all clients share."""

from collections.abc import Iterable, Mapping
from typing import Any, TypedDict, TypeVar

from almanac._core.values import encode_json
from almanac._events.records import MAX_VALUE_BYTES

T = TypeVar("T")

VERSION = 1
_RESTART_VERSION = 2  # A worker that knows no restarts would use the job's first arguments.
STRICT_VERSION = 3  # It means the same as 1, but keeps off 0.5.0, which would read other values.
MAX_ENTRIES = 1000
MAX_BYTES = 4 * 1024 * 1024
MAX_MESSAGE_BYTES = 4096

_FIELD_BYTES = len(',"outcomes":[]')  # for the array that `fitting` fills


class Began(TypedDict, total=False):
    call: str
    at: int
    until: int
    names: list[str]


class Error(TypedDict, total=False):
    type: str
    message: str


class Outcome(TypedDict, total=False):
    call: str
    start: int
    end: int
    attempts: int
    value: Any
    converted: bool
    unset: Mapping[str, Any]
    error: Error
    signal: int
    name: str
    cancel: bool


class Published(TypedDict, total=False):
    call: str
    queue: str
    idPrefix: str
    hashes: list[str]
    keys: list[str]


class ChildResult(TypedDict, total=False):
    index: int
    status: str
    value: Any
    error: str
    expired: bool


class Collected(TypedDict, total=False):
    call: str
    results: list[ChildResult]


class StoredArguments(TypedDict, total=False):
    args: Any
    unset: Mapping[str, Any]


class Restart(StoredArguments, total=False):
    run: int


class Entry(TypedDict, total=False):
    version: int
    strict: bool
    arguments: StoredArguments
    began: list[Began]
    outcomes: list[Outcome]
    retrying: dict[str, int]
    published: Published
    collected: Collected
    forget: list[str]
    restart: Restart
    notBefore: dict[str, int]


def name_of(number: int) -> str:
    return f"#{number}"


def is_supported(entry: Entry) -> bool:
    return entry.get("version") in ([_RESTART_VERSION] if entry.get("restart") else [VERSION, STRICT_VERSION])


def encode(entry: Entry, version: int = VERSION) -> bytes:
    fields = {name: value for name, value in entry.items() if value}
    version = _RESTART_VERSION if entry.get("restart") else version
    return encode_json("an entry of the history", {"version": version, **fields})


def fitting(entry: Entry, items: Iterable[T]) -> list[T]:
    """Return as many of the first items as the entry can take in addition, which may be none."""
    room = MAX_VALUE_BYTES - len(encode(entry)) - _FIELD_BYTES
    taken = []
    for item in items:
        room -= len(encode_json("an entry of the history", item)) + len(",")
        if room < 0:
            break
        taken.append(item)
    return taken

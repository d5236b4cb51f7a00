"""The feature levels that the client and its requests need."""

from collections.abc import Iterable, Iterator, Mapping
from functools import cache
from typing import Any

from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

from almanac import api
from almanac._core.errors import AlmanacError
from almanac._core.job_headers import ATTEMPTS_HEADER, EXPIRES_HEADER

MIN_LEVEL = 9

# The API states no level for headers and methods. These came with one level.
_JOB_CONTROL_LEVEL = 10
_HEADER_OPTIONS = {ATTEMPTS_HEADER: "a job's own `attempts`", EXPIRES_HEADER: "`expires`"}

_OPTION: Any = api.LevelRequest.DESCRIPTOR.file.pool.FindExtensionByName("almanac.v1.level")


def old_cluster(level: int) -> AlmanacError:
    message = f"this client needs feature level {MIN_LEVEL}, but the cluster has level {level}"
    return AlmanacError("unimplemented", message, "upgrade all nodes to 0.5.0, and run `almanac cluster finalize`")


def unsupported(feature: str, needed: int, level: int) -> AlmanacError:
    message = f"{feature} needs feature level {needed}, but the cluster has level {level}"
    return AlmanacError("unimplemented", message, "upgrade all nodes, and run `almanac cluster finalize`")


def newer_features(message: Message, level: int) -> Iterator[tuple[str, int]]:
    """Yield the description and level of each part of a message that may exceed a known level."""
    for name, needed in _newer_fields(message):
        yield f"the field {name}", needed
    if level >= _JOB_CONTROL_LEVEL:
        return
    if isinstance(message, api.JobsStatsRequest):
        yield "`stats`", _JOB_CONTROL_LEVEL
    for event in _events_in(message):
        for header in event.headers:
            if header.name in _HEADER_OPTIONS:
                yield _HEADER_OPTIONS[header.name], _JOB_CONTROL_LEVEL


def _events_in(message: Message) -> Iterable[api.NewEvent | api.ScheduleDefinition]:
    match message:
        case api.NewEvent():
            return [message]
        case api.PublishRequest():
            return message.events
        case api.CommitRequest():
            return [event for item in message.items for event in item.publish.events]
        case api.SchedulesPutRequest():
            return [message.definition]
    return []


def _newer_fields(message: Message) -> Iterator[tuple[str, int]]:
    """Yield the name and level of each field that is set, and that `MIN_LEVEL` lacks."""
    if not _has_newer_fields(message.DESCRIPTOR):
        return
    for field, value in message.ListFields():
        if _level_of(field) > MIN_LEVEL:
            yield field.full_name, _level_of(field)
        if field.message_type:
            for inner in _messages_in(value):
                yield from _newer_fields(inner)


def _messages_in(value: Any) -> list[Message]:
    if isinstance(value, Message):
        return [value]
    items = value.values() if isinstance(value, Mapping) else value
    return [item for item in items if isinstance(item, Message)]


@cache
def _has_newer_fields(descriptor: Any) -> bool:
    """Most types of requests have none at any depth, so their calls inspect nothing."""
    seen = {descriptor}
    pending = [descriptor]
    while pending:
        for field in pending.pop().fields:
            if _level_of(field) > MIN_LEVEL:
                return True
            if field.message_type and field.message_type not in seen:
                seen.add(field.message_type)
                pending.append(field.message_type)
    return False


@cache
def _level_of(field: Any) -> int:
    # Only the classes of the API's private pool know the option.
    options: Any = GetMessageClass(_OPTION.containing_type).FromString(field.GetOptions().SerializeToString())
    return int(options.Extensions[_OPTION])

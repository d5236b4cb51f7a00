"""The feature levels that the client and the fields of its requests need."""

from collections.abc import Iterator, Mapping
from functools import cache
from typing import Any

from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

from almanac import api
from almanac._core.errors import AlmanacError

MIN_LEVEL = 9

_OPTION: Any = api.LevelRequest.DESCRIPTOR.file.pool.FindExtensionByName("almanac.v1.level")


def old_cluster(level: int) -> AlmanacError:
    message = f"this client needs feature level {MIN_LEVEL}, but the cluster has level {level}"
    return AlmanacError("unimplemented", message, "upgrade all nodes to 0.5.0, and run `almanac cluster finalize`")


def unsupported_field(field: str, needed: int, level: int) -> AlmanacError:
    message = f"the field {field} needs feature level {needed}, but the cluster has level {level}"
    return AlmanacError("unimplemented", message, "upgrade all nodes, and run `almanac cluster finalize`")


def newer_fields(message: Message) -> Iterator[tuple[str, int]]:
    """Yield the name and level of each field that is set, and that `MIN_LEVEL` lacks."""
    if not _has_newer_fields(message.DESCRIPTOR):
        return
    for field, value in message.ListFields():
        if _level_of(field) > MIN_LEVEL:
            yield field.full_name, _level_of(field)
        if field.message_type:
            for inner in _messages_in(value):
                yield from newer_fields(inner)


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

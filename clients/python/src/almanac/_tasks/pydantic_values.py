"""Writes and reads one value with Pydantic, and finds what that would change."""

import dataclasses
import json
import math
from collections import deque
from collections.abc import Iterator, Mapping
from datetime import datetime
from enum import Enum
from typing import Any, Literal, get_args, get_origin

from pydantic import BaseModel, RootModel, Secret, SecretBytes, SecretStr, TypeAdapter

from almanac._core.warnings import warn_once

Adapter = TypeAdapter[Any]

# Plain JSON does not distinguish these types either.
_FAMILIES = (list, tuple), (int, float), dict, str


def dump(what: str, adapter: Adapter, value: object) -> Any:
    _check(what, value)
    # Fields keep their names, because their aliases for writing and for reading may differ.
    return json.loads(adapter.dump_json(value, by_alias=False, round_trip=True, exclude=_omissions(value) or None))


def load(adapter: Adapter, value: object) -> object:
    # A strict model accepts text as a UUID or a datetime only if it parses the JSON itself.
    return adapter.validate_json(json.dumps(value), by_name=True)


def changes(sent: Any, received: Any) -> Iterator[str]:
    """Describe the differences by their types, so that each is reported only once."""
    name = type(sent).__name__
    if _family(sent) != _family(received):
        yield f"{name} becomes {type(received).__name__}; annotate its exact type, and give a union a discriminator"
    elif isinstance(sent, datetime) and sent.tzinfo and sent.tzinfo.utcoffset(None) is None:
        yield "a time zone becomes a fixed offset; pass the time in UTC, and the zone separately"
    elif parts := _parts(sent):
        others = _parts(received)
        if {(_family(key), key) for key in parts} != {(_family(key), key) for key in others}:
            yield f"{name} gets other keys; annotate their type"
        for key in parts.keys() & others.keys():
            yield from changes(parts[key], others[key])
    elif _is_comparable(sent) and (sent != received) is True:  # An array compares its elements.
        yield f"{name} gets another value; look for an excluded field, or a validator that is not idempotent"


def _check(what: str, value: object) -> None:
    if isinstance(value, float) and not math.isfinite(value):  # Pydantic would write null.
        raise TypeError(f"{what} cannot be stored as JSON, which has no {value}")
    if _is_secret(value):
        warn_once(f"Pydantic replaces a secret in {what} with asterisks; let the task look it up")
    for part in _parts(value).values():
        _check(what, part)


def _omissions(value: object) -> dict[Any, Any]:
    """Return the fields to leave out, so that they are also unset for the reader."""
    if isinstance(value, RootModel):
        return _omissions(value.root)
    omissions = {key: _stays_unset(value, key) or _omissions(part) for key, part in _parts(value).items()}
    return {key: omission for key, omission in omissions.items() if omission}


def _stays_unset(model: object, name: Any) -> bool:
    """Unlike `exclude_unset`, it keeps generated values, changed defaults and discriminators."""
    if not isinstance(model, BaseModel) or name in model.model_fields_set:
        return False
    field = type(model).model_fields.get(name)
    if not field or _is_tag(field.annotation):
        return False
    if field.default_factory in (list, dict, set):
        return not getattr(model, name)
    return (getattr(model, name) == field.default) is True


def _is_tag(annotation: object) -> bool:
    return get_origin(annotation) is Literal and len(get_args(annotation)) == 1


def _parts(value: Any) -> Mapping[Any, object]:
    if isinstance(value, BaseModel):
        return {name: vars(value).get(name) for name in type(value).model_fields} | (value.model_extra or {})
    if isinstance(value, list | tuple | deque):
        return dict(enumerate(value))
    if dataclasses.is_dataclass(value):
        return {field.name: getattr(value, field.name, None) for field in dataclasses.fields(value)}
    return value if isinstance(value, dict) else {}


def _family(value: object) -> object:
    if isinstance(value, Enum) or hasattr(value, "_fields"):
        return type(value)
    return next((family for family in _FAMILIES if isinstance(value, family)), type(value))


def _is_secret(value: object) -> bool:
    return isinstance(value, Secret | SecretStr | SecretBytes)


def _is_comparable(value: object) -> bool:
    """An empty tuple may become a list, and a secret has its own warning."""
    return type(value).__eq__ is not object.__eq__ and not isinstance(value, tuple) and not _is_secret(value)

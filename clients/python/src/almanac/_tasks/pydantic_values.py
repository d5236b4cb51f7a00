"""Writes and reads one value with Pydantic, and finds what that would change."""

import dataclasses
import json
import math
from collections import deque
from collections.abc import Iterator, Mapping
from contextlib import suppress
from datetime import datetime
from enum import Enum
from itertools import product
from typing import Any, NamedTuple

from pydantic import BaseModel, RootModel, Secret, SecretBytes, SecretStr, TypeAdapter

from almanac._core.warnings import warn_once
from almanac._tasks.unset import NAMES, Unset, warn_about_unset

Adapter = TypeAdapter[Any]

_ANY: Adapter = TypeAdapter(Any)
# Plain JSON does not distinguish these types either.
_FAMILIES = (list, tuple), (int, float), dict, str


class Dumped(NamedTuple):
    form: object
    unset: Unset
    """The unset fields that the form includes, and that would therefore arrive as set."""


def dump(what: str, adapter: Adapter, value: object) -> Dumped:
    """Return the first form that reads back unchanged, or else warn and return the closest."""
    _check(what, value)
    readable: list[tuple[list[str], object, object]] = []
    errors = []
    # A model's aliases for writing may differ from those for reading.
    for by_alias, omissions in product([True, False], [_omissions(value), {}]):
        try:
            form = _write(adapter, value, by_alias=by_alias, exclude=omissions or None)
            received = load(adapter, form)
            found = list(_changes(value, received))
        except Exception as error:  # A validator can raise anything for a form that it does not expect.
            errors.append(error)
            continue
        readable.append((found, form, received))
        if not found:
            break
    if not readable:
        raise errors[0]
    found, form, received = min(readable, key=lambda candidate: len(candidate[0]))
    for change in found:
        warn_once(f"Pydantic changes {what}: {change}")
    return Dumped(form, _find_unset(what, value, received))


def dump_untyped(what: str, value: object) -> Any:
    """Write all fields by name, because nothing can be read back without an annotation."""
    _check(what, value)
    if _count_unset(value):
        warn_about_unset(what, "a reference does not know the task's annotations")
    return _write(_ANY, value, by_alias=False)


def load(adapter: Adapter, value: object) -> object:
    # A strict model accepts text as a UUID or a datetime only if it parses the JSON itself.
    return adapter.validate_json(json.dumps(value), by_name=True)


def differ(first: object, second: object) -> bool:
    return any(_changes(first, second))


def warn_about_future(what: str, adapter: Adapter) -> None:
    """Warn of a type whose values become invalid while a workflow waits."""
    parts: list[object] = [adapter.core_schema]
    seen = set()
    for part in parts:
        if id(part) in seen or not isinstance(part, dict | list | tuple):
            continue
        seen.add(id(part))
        if isinstance(part, dict) and part.get("type") in ("date", "datetime") and part.get("now_op") == "future":
            warn_once(
                f"Each replay validates {what} again, and fails once its FutureDatetime or FutureDate has passed; "
                "annotate a plain datetime or date, and check it before the enqueue or in a step"
            )
            return
        parts.extend(part.values() if isinstance(part, dict) else part)


def unset_tree(branches: Mapping[Any, object]) -> Unset:
    return {_branch_name(key): branch for key, branch in branches.items() if branch}


def mark_unset(value: object, unset: object) -> None:
    """Ignore the branches that do not fit, because a deploy may have changed the models."""
    if not isinstance(unset, dict):
        return
    names = unset.get(NAMES)
    if isinstance(value, BaseModel) and isinstance(names, list):
        value.model_fields_set.difference_update(map(str, names))
    for key, part in _parts(value).items():
        mark_unset(part, unset.get(_branch_name(key)))


def _find_unset(what: str, sent: object, received: object) -> Unset:
    if isinstance(sent, set | frozenset) and _count_unset(sent) > _count_unset(received):
        warn_about_unset(what, "the members of a set have no positions")
    others = _parts(received)
    branches: dict[Any, object] = {
        key: _find_unset(what, part, others[key]) for key, part in _parts(sent).items() if key in others
    }
    if isinstance(sent, BaseModel) and isinstance(received, BaseModel):
        branches[NAMES] = sorted(_unset_fields(sent) & received.model_fields_set)
    return unset_tree(branches)


def _count_unset(value: object) -> int:
    own = len(_unset_fields(value)) if isinstance(value, BaseModel) else 0
    parts = value if isinstance(value, set | frozenset) else _parts(value).values()
    return own + sum(map(_count_unset, parts))


def _unset_fields(model: BaseModel) -> set[str]:
    return type(model).model_fields.keys() - model.model_fields_set


def _branch_name(key: object) -> str:
    """The text of an enum's member depends on the version of Python."""
    return str(key.value if isinstance(key, Enum) else key)


def _changes(sent: Any, received: Any) -> Iterator[str]:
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
            yield from _changes(parts[key], others[key])
        if isinstance(sent, BaseModel) and any(_changes(sent.__pydantic_private__, received.__pydantic_private__)):
            yield f"{name} loses its private attributes; make them fields"
    elif _is_comparable(sent) and (sent != received) is True:  # An array compares its elements.
        yield f"{name} gets another value; look for an excluded field, or a validator that is not idempotent"


def _write(adapter: Adapter, value: object, **options: Any) -> object:
    form = json.loads(adapter.dump_json(value, round_trip=True, **options))
    with suppress(TypeError):  # A set of models would become one of dictionaries, which have no hash.
        _sort_sets(adapter.dump_python(value, round_trip=True, **options), form)
    return form


def _sort_sets(typed: object, form: object) -> None:
    """A set's order differs between processes, and `run_all` identifies a child by its payload."""
    for typed_part, form_part in zip(_parts(typed).values(), _parts(form).values(), strict=False):
        _sort_sets(typed_part, form_part)
    if isinstance(typed, set | frozenset) and isinstance(form, list):
        form.sort(key=json.dumps)


def _check(what: str, value: object) -> None:
    if isinstance(value, float) and not math.isfinite(value):  # Pydantic would write null.
        raise TypeError(f"{what} cannot be stored as JSON, which has no {value}")
    if isinstance(value, Iterator):
        raise TypeError(f"{what} has an iterator, which can be read only once; use a list, also in the annotation")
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
    """Partial updates need this for None. Other defaults may differ in the reader's process."""
    return isinstance(model, BaseModel) and name not in model.model_fields_set and vars(model).get(name) is None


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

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

from almanac._core.json import DICTS
from almanac._tasks.unset import NAMES, Unset

Adapter = TypeAdapter[Any]

_ANY: Adapter = TypeAdapter(Any)
# Plain JSON does not distinguish these types either.
_FAMILIES = (list, tuple), (int, float), DICTS, str
_HARMLESS = ""  # a difference after which the data is still the same
_MASK = "**********"
_SECRET = "a secret would become asterisks; let the task look it up, or pass `.get_secret_value()` as a str"


class Dumped(NamedTuple):
    form: object
    unset: Unset
    """The unset fields that the form includes, and that would therefore arrive as set."""
    loss: str = ""
    """Describes how the value would change, if it would."""
    has_text_bytes: bool = False


def dump(what: str, adapter: Adapter, value: object) -> Dumped:
    """Return the first form that reads back unchanged, or else the closest.

    A workflow's history has the hashes of such forms, so the choice between them must not change.
    """
    leaves = _checked_leaves(what, value)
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
        if set(found) <= {_SECRET}:
            break
    if not readable:
        raise errors[0]
    found, form, received = min(readable, key=lambda candidate: len(candidate[0]) - candidate[0].count(_SECRET))
    loss = _describe(what, next(filter(None, found), ""))
    return Dumped(form, _find_unset(value, received), loss, _has_text_bytes(leaves, form))


def dump_untyped(what: str, value: object) -> Dumped:
    """Write all fields by name, because nothing can be read back without an annotation."""
    leaves = _checked_leaves(what, value)
    form = _write(_ANY, value, by_alias=False)
    is_masked = any(map(_is_secret, leaves)) and _MASK in json.dumps(form)  # A serializer may reveal a secret.
    loss = _describe(what, _SECRET if is_masked else "")
    return Dumped(form, _find_unset(value, value), loss, _has_text_bytes(leaves, form))


def load(adapter: Adapter, value: object) -> object:
    # A strict model accepts text as a UUID or a datetime only if it parses the JSON itself.
    return adapter.validate_json(json.dumps(value), by_name=True)


def differ(first: object, second: object) -> bool:
    return any(change != _HARMLESS for change in _changes(first, second))


def unset_tree(branches: Mapping[Any, object]) -> Unset:
    return {_branch_name(key): branch for key, branch in branches.items() if branch}


def mark_unset(value: object, unset: object) -> None:
    """Ignore the branches that do not fit, because a deploy may have changed the models."""
    if not isinstance(unset, dict):
        return
    names = unset.get(NAMES)
    if isinstance(value, BaseModel) and isinstance(names, list):
        value.model_fields_set.difference_update(map(str, names))
    for key, part in _branches(value).items():
        mark_unset(part, unset.get(_branch_name(key)))


def _describe(what: str, change: str) -> str:
    return change and f"Pydantic cannot store {what} unchanged: {change}"


def _find_unset(sent: object, received: object) -> Unset:
    """If nothing was read back, `received` is `sent`, and all fields count as written."""
    others = _branches(received)
    branches: dict[Any, object] = {
        key: _find_unset(part, others[key]) for key, part in _branches(sent).items() if key in others
    }
    if isinstance(sent, BaseModel) and isinstance(received, BaseModel):
        written = _unset_fields(sent) if received is sent else received.model_fields_set
        branches[NAMES] = sorted(_unset_fields(sent) & written)
    return unset_tree(branches)


def _branches(value: object) -> Mapping[Any, object]:
    """The members of a set have no positions, so their contents name them."""
    if not isinstance(value, set | frozenset):
        return _parts(value)
    return {_ANY.dump_json(member, fallback=repr).decode(): member for member in value if _parts(member)}


def _unset_fields(model: BaseModel) -> set[str]:
    return type(model).model_fields.keys() - model.model_fields_set


def _branch_name(key: object) -> str:
    """The text of an enum's member depends on the version of Python."""
    return str(key.value if isinstance(key, Enum) else key)


def _changes(sent: Any, received: Any) -> Iterator[str]:
    """Describe each difference, or yield `_HARMLESS` for it."""
    name = type(sent).__name__
    if _family(sent) != _family(received):
        remedy = "annotate its exact type, and give each type of a union a Literal field that tells it apart"
        yield _HARMLESS if _is_equivalent(sent, received) else f"{name} becomes {type(received).__name__}; {remedy}"
    elif isinstance(sent, datetime) and sent.tzinfo and sent.tzinfo.utcoffset(None) is None:
        yield _HARMLESS  # The zone becomes its offset at that time.
    elif parts := _parts(sent):
        others = _parts(received)
        if {(_family(key), key) for key in parts} != {(_family(key), key) for key in others}:
            yield _HARMLESS if parts.keys() == others.keys() else f"{name} gets other keys; annotate their type"
        for key in parts.keys() & others.keys():
            changes = list(_changes(parts[key], others[key]))
            is_harmless = any(changes) and _is_validated_default(sent, key, others[key])
            yield from [_HARMLESS] * len(changes) if is_harmless else changes
        if isinstance(sent, BaseModel):
            yield from _private_changes(sent, received)
    elif _is_comparable(sent) and (sent != received) is True:  # An array compares its elements.
        remedy = "look for an excluded field, or a validator that is not idempotent"
        yield _SECRET if _is_secret(sent) else f"{name} gets another value; {remedy}"


def _private_changes(sent: BaseModel, received: BaseModel) -> Iterator[str]:
    """An attribute with a factory belongs to one instance, as a lock or a cache does."""
    if not list(_changes(sent.__pydantic_private__, received.__pydantic_private__)):
        return
    names = [name for name, attribute in sent.__private_attributes__.items() if not attribute.default_factory]
    is_lost = any(differ(getattr(sent, name, None), getattr(received, name, None)) for name in names)
    yield f"{type(sent).__name__} loses its private attributes; make them fields" if is_lost else _HARMLESS


def _is_equivalent(sent: Any, received: Any) -> bool:
    """Report whether a value of another type is equal, as 0 and `Decimal(0)` are."""
    if _is_nominal(sent) and _is_nominal(received):
        return False  # Such values are equal even if their types mean different things.
    if isinstance(sent, tuple) and type(received) in (list, tuple):
        return not differ(tuple(sent), received)
    return (sent == received) is True  # An array compares its elements.


def _is_validated_default(model: object, name: str, received: object) -> bool:
    """Pydantic does not validate a default, so a text can stand for a URL until it is read back."""
    if not isinstance(model, BaseModel) or name in model.model_fields_set:
        return False
    validated = model.model_copy()
    try:
        model.__pydantic_validator__.validate_assignment(validated, name, getattr(model, name))
    except Exception:  # A validator can raise anything.
        return False
    return not differ(getattr(validated, name), received)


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


def _checked_leaves(what: str, root: object) -> list[object]:
    """Return the values that have no parts. Refuse those that Pydantic cannot write at all."""
    parts = root if isinstance(root, set | frozenset) else _parts(root).values()
    if parts:
        return [leaf for part in parts for leaf in _checked_leaves(what, part)]
    if isinstance(root, float) and not math.isfinite(root):  # Pydantic would write null.
        raise TypeError(f"{what} cannot be stored as JSON, which has no {root}")
    if isinstance(root, Iterator):
        raise TypeError(f"{what} has an iterator, which can be read only once; use a list, also in the annotation")
    return [root]


def _has_text_bytes(leaves: list[object], form: object) -> bool:
    """A type such as Base64Bytes writes its bytes in another way."""
    texts = {leaf.decode(errors="replace") for leaf in leaves if isinstance(leaf, bytes | bytearray) and leaf}
    return bool(texts) and not texts.isdisjoint(leaf for leaf in _checked_leaves("", form) if isinstance(leaf, str))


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
    return value if isinstance(value, DICTS) else {}


def _family(value: object) -> object:
    if _is_nominal(value):
        return type(value)
    return next((family for family in _FAMILIES if isinstance(value, family)), type(value))


def _is_nominal(value: object) -> bool:
    return isinstance(value, Enum) or hasattr(value, "_fields")


def _is_secret(value: object) -> bool:
    return isinstance(value, Secret | SecretStr | SecretBytes)


def _is_comparable(value: object) -> bool:
    """An empty tuple may become a list."""
    return type(value).__eq__ is not object.__eq__ and not isinstance(value, tuple)

"""Prepares JSON from any language for Pydantic, which would ignore or misread some of it.

It respells the names of members, and refuses ambiguous values. Any other mistake is left to
Pydantic. A type with a validator that sees the raw JSON reads it alone.
"""

import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from decimal import Decimal
from functools import partial
from typing import Any

from almanac._tasks.pydantic_schemas import Schema

_MONTHS = re.compile(r"[-+]?P[^T]*M", re.IGNORECASE)
_MAX_EXACT_INTEGER = 2**53
_WRAPPERS = {
    **dict.fromkeys(["definitions", "default", "nullable", "function-after", "custom-error"], "schema"),
    "json-or-python": "json_schema",
    "lax-or-strict": "lax_schema",
}
_RECORDS = "model", "dataclass", "typed-dict"
_COLLECTIONS = "list", "set", "frozenset"
_SCALARS = {"none", "bool", "int", "float", "decimal", "str", "bytes", "literal", "enum", "uuid", "url"}
_TIMES = {"date", "time", "datetime", "timedelta"}


@dataclass
class _Findings:
    unknown_members: int = 0
    refusals: list[str] = field(default_factory=list)


_Read = Callable[[Any, _Findings], Any]
"""Returns the value to validate, and does not change its argument."""


def respell(members: Mapping[str, Any], fields: Mapping[str, str]) -> dict[str, Any]:
    """Give members the spelling of their fields. `fields` maps each name and alias to its field."""
    filled = {fields[name] for name in members if name in fields}
    spellings = {_fold(name): name for name in reversed(list(fields)) if fields[name] not in filled}
    respelled = {}
    for name, value in members.items():
        spelling = None if name in fields else spellings.get(_fold(name))
        if spelling is None or fields[spelling] in filled:
            respelled[name] = value
        else:
            respelled[spelling] = value
            filled.add(fields[spelling])
    return respelled


def _fold(name: str) -> str:
    return name.lower().replace("_", "").replace("-", "")


class Reader:
    """Has a function for each part of one schema, so that a large value need not search it."""

    def __init__(self, schema: Schema) -> None:
        self._definitions = {definition["ref"]: definition for definition in schema.get("definitions", ())}
        self._compiled: dict[tuple[int, bool], _Read] = {}
        self._read = self._compile(schema, writes_numbers=False)

    def prepare(self, value: object) -> object:
        """Return the value to validate, or raise ValueError."""
        findings = _Findings()
        prepared = self._read(value, findings)
        if findings.refusals:
            raise ValueError(findings.refusals[0])
        return prepared

    def _compile(self, schema: Schema, writes_numbers: bool) -> _Read:
        """`writes_numbers` says whether the type itself may write a duration as a number."""
        key = id(schema), writes_numbers
        if key not in self._compiled:
            # A recursive type meets this function before its own exists.
            self._compiled[key] = lambda value, findings: self._compiled[key](value, findings)
            self._compiled[key] = self._build(schema, writes_numbers or _has_own_format(schema))
        return self._compiled[key]

    def _build(self, schema: Schema, writes_numbers: bool) -> _Read:
        kind = schema["type"]
        compile_part = partial(self._compile, writes_numbers=writes_numbers)
        if inner := self._inner(schema):
            return compile_part(inner)
        if kind in _RECORDS and _fields_of(schema):
            return _Record(schema, compile_part)
        if kind == "dict" and "values_schema" in schema:
            read_value = compile_part(schema["values_schema"])
            return _keep if read_value is _keep else partial(_read_dict, read_value)
        if kind in _COLLECTIONS and "items_schema" in schema:
            return _list_reader([compile_part(schema["items_schema"])])
        if kind == "tuple":
            return _list_reader([compile_part(item) for item in schema["items_schema"]])
        if kind in ("union", "tagged-union"):
            choices = [(self._json_type(choice), compile_part(choice)) for choice in _choices_of(schema)]
            return _keep if all(read is _keep for _, read in choices) else partial(_read_union, choices)
        if kind == "timedelta" and not writes_numbers:
            return _read_duration
        return _read_float if kind == "float" else _keep

    def _inner(self, schema: Schema) -> Schema | None:
        """Return the schema that gets the same JSON, if this one only wraps it."""
        inner: Schema | None = None
        if schema["type"] == "definition-ref":
            inner = self._definitions.get(schema["schema_ref"])
        elif schema["type"] in _WRAPPERS:
            inner = schema[_WRAPPERS[schema["type"]]]
        elif schema.get("root_model"):
            inner = schema["schema"]
        return inner

    def _json_type(self, schema: Schema) -> Any:
        """Return the types of the JSON values that a schema may accept."""
        if inner := self._inner(schema):
            return self._json_type(inner)
        if schema["type"] in (*_RECORDS, "dict"):
            return dict
        if schema["type"] in (*_COLLECTIONS, "tuple"):
            return list
        return str | int | float if schema["type"] in _SCALARS | _TIMES else object


class _Record:
    """Reads the object of a model, a dataclass or a TypedDict."""

    def __init__(self, schema: Schema, compile_part: Callable[[Schema], _Read]) -> None:
        fields = _fields_of(schema)
        self._name = getattr(schema.get("cls"), "__name__", "the type")
        self._allows_extras = schema.get("config", {}).get("extra_fields_behavior") == "allow"
        # Like Pydantic, this prefers one field's alias to another's name.
        self._fields = {name: name for name in fields}
        self._fields.update((alias, name) for name in fields for alias in _aliases(fields[name], depth=1))
        self._known = set(self._fields)
        for each in fields.values():
            self._known.update(_aliases(each, depth=None))
            if "serialization_alias" in each:  # The type itself may have written it.
                self._known.add(each["serialization_alias"])
        readers = {spelling: compile_part(fields[name]["schema"]) for spelling, name in self._fields.items()}
        self._readers = {spelling: read for spelling, read in readers.items() if read is not _keep}

    def __call__(self, members: Any, findings: _Findings) -> Any:
        if not isinstance(members, dict):
            return members
        if not self._allows_extras and not members.keys() <= self._fields.keys():
            members = respell(members, self._fields)
            self._note_unknown(members, findings)
        if not self._readers:
            return members
        return members | {
            name: read(members[name], findings) for name, read in self._readers.items() if name in members
        }

    def _note_unknown(self, members: Mapping[str, object], findings: _Findings) -> None:
        unknown = [name for name in members if name not in self._known]
        findings.unknown_members += len(unknown)
        if len(unknown) == len(members):
            sent = ", ".join(map(repr, unknown[:5]))
            findings.refusals.append(f"no member of {sent} fits {self._name}, which has {', '.join(self._fields)}")


def _fields_of(schema: Schema) -> Mapping[str, Schema]:
    """The result is empty if the type reads its object itself."""
    holder = schema if schema["type"] == "typed-dict" else schema["schema"]
    fields = {} if schema.get("custom_init") else holder.get("fields", {})
    return {each["name"]: each for each in fields} if isinstance(fields, list) else fields


def _aliases(field: Schema, depth: int | None) -> Iterable[str]:
    """Return the members at which a field's paths begin, or only those of paths with `depth`."""
    alias = field.get("validation_alias", [])
    if isinstance(alias, str):
        return [alias]
    paths = [alias] if alias and not isinstance(alias[0], list) else alias
    return [path[0] for path in paths if depth in (None, len(path))]


def _choices_of(union: Schema) -> list[Schema]:
    choices = union["choices"]
    if isinstance(choices, dict):
        return list(choices.values())
    return [choice[0] if isinstance(choice, tuple) else choice for choice in choices]  # The second is a label.


def _has_own_format(schema: Schema) -> bool:
    config = schema.get("config", {})
    if any(config.get(option, "iso8601") != "iso8601" for option in ("ser_json_timedelta", "ser_json_temporal")):
        return True
    # Pydantic's own serializers of abstract collections keep the format of the items.
    return "serialization" in schema and schema["type"] not in ("json-or-python", "lax-or-strict")


def _keep(value: Any, _: _Findings) -> Any:
    return value


def _list_reader(readers: Sequence[_Read]) -> _Read:
    """The last of the readers also takes all further items."""

    def read(items: Any, findings: _Findings) -> Any:
        if not isinstance(items, list):
            return items
        last = len(readers) - 1
        return [readers[min(index, last)](item, findings) for index, item in enumerate(items)]

    return _keep if all(reader is _keep for reader in readers) else read


def _read_dict(read_value: _Read, members: Any, findings: _Findings) -> Any:
    if not isinstance(members, dict):
        return members
    return {key: read_value(value, findings) for key, value in members.items()}


def _read_union(choices: Sequence[tuple[Any, _Read]], value: Any, findings: _Findings) -> Any:
    """Read the value for the choice that knows most of its members, and then changes least."""
    readings = []
    for json_type, read in choices:
        if isinstance(value, json_type):
            own = _Findings()
            prepared = read(value, own)
            readings.append(((own.unknown_members, len(own.refusals), prepared != value), prepared, own))
    if not readings:
        return value
    _, prepared, best = min(readings, key=lambda reading: reading[0])
    findings.unknown_members += best.unknown_members
    findings.refusals += best.refusals
    return prepared


def _read_duration(value: Any, findings: _Findings) -> Any:
    if isinstance(value, int | float):
        findings.refusals.append(
            f'the number {value} has no unit, so it is no timedelta; send a text such as "PT30S", '
            "which Go's client.Duration and Temporal.Duration write"
        )
    elif isinstance(value, str) and _MONTHS.match(value):
        findings.refusals.append(f"the duration {value!r} has months, whose length varies; send days")
    return value


def _read_float(value: Any, findings: _Findings) -> Any:
    if type(value) is int and abs(value) > _MAX_EXACT_INTEGER:
        rounded = float(Decimal(value))  # Unlike `float`, it does not overflow.
        # Go and JavaScript write a large float as an integer, with its shortest digits.
        if rounded != value and Decimal(repr(rounded)) != value:
            findings.refusals.append(f"a float would round the integer {value}; annotate int or Decimal")
    return value

"""Keeps the pickles of public values and errors loadable when their classes move or grow."""

import dataclasses
import sys
from collections.abc import Iterable, Sequence
from types import ModuleType, SimpleNamespace
from typing import Any

from almanac._core.changed import JobsChanged
from almanac._core.errors import AlmanacError, EndpointError, NotSentError, ProxyError, Refusal, UnknownOutcomeError
from almanac._core.published import EventRef, Published
from almanac._core.verdicts import GiveUp, JobLost, Snooze, Suspended
from almanac._events.events import Event, NewEvent, Schedule
from almanac._events.records import JobError, JobInfo
from almanac._keys.keys import Change, Entry
from almanac._tasks.task import Call
from almanac._transactions.transaction import PendingPublish

# The pickles of 0.2.0 name these modules. Those of 0.3.0 name the modules that define the classes
# today, so a class that moves needs another entry.
_FORMER_MODULES: dict[str, list[type]] = {
    "almanac._errors": [AlmanacError, EndpointError, NotSentError, ProxyError, Refusal, UnknownOutcomeError],
    "almanac._events": [Event, EventRef, NewEvent, Published, Schedule],
    "almanac._job": [GiveUp, JobLost, Snooze, Suspended],
    "almanac._keys": [Change, Entry],
    "almanac._records": [JobError, JobInfo],
    "almanac._task": [Call],
    "almanac._transaction": [PendingPublish],
}
_CLASSES_WITH_NEW_FIELDS: list[Any] = [Call, JobInfo, JobsChanged, Schedule]


def use_public_module(exports: Iterable[object]) -> None:
    """Make new pickles of values and errors name the package instead of a private module."""
    classes = [export for export in exports if isinstance(export, type)]
    for cls in classes:
        if issubclass(cls, BaseException) or dataclasses.is_dataclass(cls):
            cls.__module__ = "almanac"


def accept_released_pickles() -> None:
    for name, classes in _FORMER_MODULES.items():
        module = sys.modules.setdefault(name, ModuleType(name))  # Some of the names are now packages.
        for cls in classes:
            setattr(module, cls.__name__, cls)
    for grown in _CLASSES_WITH_NEW_FIELDS:
        grown.__setstate__ = _set_state
    NewEvent.__setstate__ = _set_named_state  # type: ignore[attr-defined]


def _set_named_state(instance: Any, state: tuple[dict[str, object] | None, dict[str, object]]) -> None:
    """A mutable dataclass with slots is pickled by name, without the fields added since then."""
    subclass_attributes, slots = state
    for name, value in {"unique": None, **slots, **(subclass_attributes or {})}.items():
        setattr(instance, name, value)


def _set_state(instance: Any, values: Sequence[object]) -> None:
    """A frozen dataclass with slots is pickled as a list, which lacks fields added since then."""
    if isinstance(instance, Call) and isinstance(values[0], str):
        # 0.2.0 stored only the queue's name, which is all that the methods of a queue need.
        values = [SimpleNamespace(name=values[0]), *values[1:]]
    for index, field in enumerate(dataclasses.fields(instance)):
        value = values[index] if index < len(values) else field.default
        object.__setattr__(instance, field.name, value)

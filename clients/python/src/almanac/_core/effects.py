"""Lets a workflow refuse the calls outside its steps that every replay would repeat."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Literal

SideEffect = Literal["enqueues", "publishes without an ID", "sends a signal"]

_guard: ContextVar[Callable[[SideEffect], None] | None] = ContextVar("almanac_effect_guard", default=None)


@contextmanager
def guarding_effects(guard: Callable[[SideEffect], None]) -> Iterator[None]:
    token = _guard.set(guard)
    try:
        yield
    finally:
        _guard.reset(token)


def check_effect(effect: SideEffect) -> None:
    """Call it on the application's thread, before anything is sent."""
    if guard := _guard.get():
        guard(effect)


def check_publish(id: object) -> None:
    """The cluster drops the repetition of an event that has an ID."""
    if id is None or id == "":
        check_effect("publishes without an ID")

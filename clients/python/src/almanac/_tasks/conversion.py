"""The hook with which a queue converts the arguments and results of its tasks."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

from almanac._tasks.unset import Unset

Arguments = tuple[Sequence[Any], Mapping[str, Any]]


class JsonArguments(NamedTuple):
    args: Sequence[Any]
    kwargs: Mapping[str, Any]
    unset: Unset


class Converter:
    """Converts between the values of one task and those of JSON. The base class changes nothing.

    A subclass may run the application's validators, so the I/O thread must not call it.
    """

    def check(self) -> None:
        """Raise an error if no job of the task could be converted."""

    def dump_arguments(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> JsonArguments:
        return JsonArguments(args, kwargs, unset={})

    def load_arguments(self, args: Sequence[Any], kwargs: Mapping[str, Any], unset: Unset) -> Arguments:
        return args, kwargs

    def warn_about_replays(self, first: Arguments, load: Callable[[], Arguments]) -> None:
        """Warn if the loaded arguments of a workflow may be others, or invalid, in a replay."""

    def dump_result(self, value: object) -> object:
        return value

    def load_result(self, value: object) -> Any:
        return value

    def dump_step(self, what: str, function: Callable[..., Any], value: object) -> object:
        """Convert a value of a workflow's step that JSON refuses, or else return it unchanged."""
        return value

    def load_step(self, function: Callable[..., Any], value: object) -> Any:
        """Convert back what `dump_step` has converted."""
        return value


PLAIN = Converter()

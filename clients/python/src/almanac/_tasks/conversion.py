"""The hook with which a queue converts the arguments and results of its tasks."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

from almanac._core.json import find_loss
from almanac._tasks.format import encode_arguments
from almanac._tasks.unset import Unset
from almanac._workflows.calls import Reading

Arguments = tuple[Sequence[Any], Mapping[str, Any]]


class JsonArguments(NamedTuple):
    args: Sequence[Any]
    kwargs: Mapping[str, Any]
    unset: Unset
    loss: str = ""
    """Describes how the arguments would change, if they would."""
    has_text_bytes: bool = False
    """Whether bytes have become their UTF-8 text."""

    def encode(self, task: str) -> tuple[bytes, str]:
        """Return the payload, and the reason to refuse it, if there is one."""
        payload = encode_arguments(task, self.args, self.kwargs)
        return payload, self.loss or find_loss(f"the arguments of {task}", [*self.args, *self.kwargs.values()])


class Converter:
    """Converts between the values of one task and those of JSON. The base class changes nothing.

    A subclass may run the application's validators, so the I/O thread must not call it.
    """

    def check(self) -> None:
        """Raise an error if no job of the task could be converted."""

    def with_reading(self, reading: Reading) -> "Converter":
        """Return a converter that follows `reading`, and reports to it."""
        return self

    def dump_arguments(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> JsonArguments:
        return JsonArguments(args, kwargs, unset={})

    def load_arguments(self, args: Sequence[Any], kwargs: Mapping[str, Any], unset: Unset) -> Arguments:
        return args, kwargs

    def check_base64_arguments(self) -> None:
        """Raise TypeError if the task would misread a caller whose bytes are base64."""

    def check_base64_result(self) -> None:
        """Raise TypeError if a caller whose bytes are base64 would misread the result."""

    def reads_result_as_text(self) -> bool:
        """Report whether `load_result` takes UTF-8 text for bytes, and never base64."""
        return False

    def dump_loaded(self, loaded: Arguments) -> JsonArguments | None:
        """Write a workflow's arguments with what `load_arguments` has added, if it can add any."""
        return None

    def varies(self, loaded: Arguments, load_again: Callable[[], Arguments]) -> bool:
        """Report whether two results of `load_arguments` differ."""
        return False

    def dump_result(self, value: object) -> object:
        return value

    def load_result(self, value: object) -> Any:
        return value

    def dump_step(self, what: str, function: Callable[..., Any], value: object) -> tuple[object, Unset]:
        """Convert a value of a workflow's step that JSON refuses, or else return it unchanged."""
        return value, {}

    def load_step(self, function: Callable[..., Any], value: object, unset: Unset) -> Any:
        """Convert back what `dump_step` has converted."""
        return value


PLAIN = Converter()

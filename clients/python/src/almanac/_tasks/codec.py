"""Reads and writes the values of one task or workflow, with its queue's converter."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

from almanac._core.signatures import check_arguments
from almanac._core.values import encode_json
from almanac._core.verdicts import GiveUp
from almanac._events import records
from almanac._events.job import Job
from almanac._tasks.conversion import Arguments, Converter
from almanac._tasks.format import decode_arguments, encode_arguments
from almanac._tasks.unset import Unset, read_unset
from almanac._workflows.calls import StepCall
from almanac._workflows.history import Outcome, Restart


@dataclass(frozen=True)
class Codec:
    name: str
    function: Callable[..., Any]
    """It has the parameters that the arguments must fit."""
    converter: Converter

    def load_job(self, job: Job) -> Arguments:
        """Return the arguments of the job's event, or raise `GiveUp`."""
        return self._load(job.payload, read_unset(job.headers, job.payload))

    def load_restart(self, restart: Restart) -> Arguments:
        """Return the arguments of a later run, or raise `GiveUp`."""
        return self._load(encode_json("the arguments", restart.get("args", {})), restart.get("unset", {}))

    def warn_about_replays(self, job: Job, first: Arguments) -> None:
        self.converter.warn_about_replays(first, lambda: self.load_job(job))

    def dump_restart(self, run: int, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Restart:
        try:
            check_arguments(self.function, args, kwargs)
        except TypeError as error:
            raise TypeError(f"the arguments of restart do not fit the workflow {self.name}: {error}") from None
        dumped = self.converter.dump_arguments(args, kwargs)
        restart = Restart(run=run, args=records.decode(encode_arguments(self.name, dumped.args, dumped.kwargs)))
        if dumped.unset:
            restart["unset"] = dumped.unset
        return restart

    def dump_step(self, job: Job, call: StepCall, value: object) -> Outcome:
        """Return the fields for a step's value. Only one that JSON refuses is converted."""
        try:
            return _fields_of(records.encode_step(job, call.name, value))
        except GiveUp as error:
            if not isinstance(error.__cause__, TypeError):  # For example, the value is too large.
                raise
            refusal = error
        try:
            # The names of steps often contain an index or an ID, so the warnings omit them.
            form = self.converter.dump_step(f"the value of a step of {self.name}", call.annotated, value)
        except Exception as error:
            raise records.over_limit(GiveUp(f"{refusal}; {error}")) from error
        return _fields_of(records.encode_step(job, call.name, form)) | Outcome(converted=True)

    def load_step(self, call: StepCall, value: object) -> Any:
        return self.converter.load_step(call.annotated, value)

    def _load(self, payload: bytes, unset: Unset) -> Arguments:
        with reading_arguments(self.name):
            args, kwargs = self.converter.load_arguments(*decode_arguments(payload), unset)
            check_arguments(self.function, args, kwargs)
        return args, kwargs


def _fields_of(value: bytes) -> Outcome:
    return Outcome() if value == b"null" else Outcome(value=records.decode(value))


@contextmanager
def reading_arguments(task: str) -> Iterator[None]:
    try:
        yield
    except (TypeError, ValueError, RecursionError) as error:
        raise GiveUp(f"the arguments of {task} are invalid: {error}") from None

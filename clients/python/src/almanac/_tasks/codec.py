"""Reads and writes the values of one task or workflow, with its queue's converter."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import Any

from almanac._core.signatures import check_arguments
from almanac._core.values import encode_json
from almanac._core.verdicts import GiveUp
from almanac._events import records
from almanac._events.job import Job
from almanac._tasks.conversion import Arguments, Converter, JsonArguments
from almanac._tasks.format import BYTES_HEADER, RESULT_BYTES_HEADER, decode_arguments
from almanac._tasks.unset import Unset, read_unset
from almanac._workflows.calls import Reading, StepCall
from almanac._workflows.history import Outcome, Restart, StoredArguments

_MAX_PINNED_BYTES = records.MAX_VALUE_BYTES - 16 * 1024  # The entry also has the first call.


@dataclass(frozen=True)
class Codec:
    name: str
    function: Callable[..., Any]
    """It has the parameters that the arguments must fit."""
    converter: Converter

    def with_reading(self, reading: Reading) -> "Codec":
        return replace(self, converter=self.converter.with_reading(reading))

    def load_job(self, job: Job) -> Arguments:
        """Return the arguments of the job's event, or raise `GiveUp`."""
        if job.headers.get(BYTES_HEADER) == b"base64":
            with reading_arguments(self.name):
                self.converter.check_base64_arguments()
        if job.headers.get(RESULT_BYTES_HEADER) == b"base64":
            with reading_arguments(self.name):
                self.converter.check_base64_result()
        return self._load(job.payload, read_unset(job.headers, job.payload))

    def load_run(self, job: Job, stored: StoredArguments | None) -> Arguments:
        """Return the arguments that a history has, or else the job's, or raise `GiveUp`."""
        if not stored:
            return self.load_job(job)
        return self._load(encode_json("the arguments", stored.get("args", {})), stored.get("unset", {}))

    def varies(self, job: Job, stored: StoredArguments | None, loaded: Arguments) -> bool:
        """Report whether the next replay would get other arguments than the `loaded` ones."""
        return self.converter.varies(loaded, lambda: self.load_run(job, stored))

    def pin(self, job: Job, stored: StoredArguments | None, loaded: Arguments) -> StoredArguments | None:
        """Return what a history must store for each replay to get the `loaded` arguments.

        For example, Pydantic generates a default each time that it loads the arguments.
        """
        try:
            dumped = self.converter.dump_loaded(loaded)
            if not (dumped and (dumped.args or dumped.kwargs)):
                return None
            pinned = self._stored(dumped)
            sent = stored.get("args") if stored else records.decode(job.payload)
            if pinned["args"] == sent:
                return None
            records.encode("the completed form", pinned, _MAX_PINNED_BYTES)
        except Exception as error:  # A serializer can raise anything.
            if not self.varies(job, stored, loaded):
                return None
            raise GiveUp(
                f"the arguments of {self.name} would differ in each replay; let the caller send generated defaults "
                f"such as IDs and times, or create them in a step, because they cannot be stored: {error}"
            ) from error
        return pinned

    def dump_restart(self, run: int, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Restart:
        try:
            check_arguments(self.function, args, kwargs)
        except TypeError as error:
            raise TypeError(f"the arguments of restart do not fit the workflow {self.name}: {error}") from None
        return {"run": run, **self._stored(self.converter.dump_arguments(args, kwargs))}

    def dump_step(self, call: StepCall, value: object) -> Outcome:
        """Return the fields for a step's value. Only one that JSON refuses is converted."""
        try:
            return _fields_of(records.encode_step(call.name, value))
        except GiveUp as error:
            if not isinstance(error.__cause__, TypeError):  # For example, the value is too large.
                raise
            refusal = error
        try:
            # The names of steps often contain an index or an ID, so a warning omits them.
            form, unset = self.converter.dump_step(f"the value of a step of {self.name}", call.annotated, value)
        except Exception as error:
            raise records.over_limit(GiveUp(f"{refusal}; {error}")) from error
        fields = _fields_of(records.encode_step(call.name, form)) | Outcome(converted=True)
        return fields | Outcome(unset=unset) if unset else fields

    def load_step(self, call: StepCall, value: object) -> Any:
        assert call.outcome
        return self.converter.load_step(call.annotated, value, call.outcome.get("unset", {}))

    def _stored(self, dumped: JsonArguments) -> StoredArguments:
        payload, loss = dumped.encode(self.name)
        if loss:
            raise TypeError(loss)
        stored = StoredArguments(args=records.decode(payload))
        if dumped.unset:
            stored["unset"] = dumped.unset
        return stored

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

"""Classifies the error of a handler, and describes it for the cluster."""

import inspect
import linecache
import sysconfig
import traceback
from types import CodeType

from almanac._core.errors import causes_of
from almanac._core.misuse import caused_by_misuse
from almanac._core.verdicts import is_give_up
from almanac._events.job import Job
from almanac._events.records import is_over_limit

_MAX_ERROR_BYTES = 1024
_MIN_FRAME_BYTES = 300  # A long message leaves this much for the traceback.
_MAX_CAUSE_BYTES = 160  # for its message, and again for its frame
_MAX_STEP_BYTES = 256
_MAX_SOURCE_CHARACTERS = 120
# The frames of these packages only carry an error from a step to its handler, and to the worker.
_CARRIERS = "almanac.", "asyncio.", "concurrent.futures.", "asgiref.", "django.tasks."
_STANDARD_LIBRARY = sysconfig.get_path("stdlib")
_PUBLIC_ERRORS = {
    "Cancelled",
    "GiveUp",
    "JobError",
    "JobLost",
    "Retry",
    "Snooze",
    "StepError",
    "Suspended",
    "UnknownOutcomeError",
}


def gives_up(job: Job, error: BaseException) -> bool:
    """Report whether a failure makes a dead letter at once.

    A step that has exceeded a limit counts even if the handler has replaced its error.
    """
    errors = [error, *(failure for _, failure in job._failed_steps)]
    if is_give_up(error) or any(map(is_over_limit, errors)):
        return True
    # A workflow detects its own misuse, and must be able to compensate for any other failed step.
    return caused_by_misuse(error) and not job.is_workflow


def place_of(job: Job, error: BaseException) -> str:
    """Return the suffix that names the step in which an error has begun, if there is one."""
    for cause in causes_of(error):
        for name, failure in job._failed_steps:
            if failure is cause:
                return in_step(name)
    return ""


def in_step(name: str) -> str:
    return f' (in step "{cut(str(name), _MAX_STEP_BYTES)}")'  # An invalid name can be the failure.


def describe(error: BaseException, place: str) -> str:
    """Return the error to store. It omits the job's ID, so that equal failures stay equal."""
    if is_give_up(error):  # It is a decision, and has its own explanation.
        return _with_place(str(error) or _message(error), place, _MAX_ERROR_BYTES)
    return with_traceback(_message(error), error, place)


def with_traceback(message: str, error: BaseException, place: str) -> str:
    """Add the place, the innermost frames and the root cause, as far as they fit."""
    cause = _root_cause(error)
    room = _MAX_ERROR_BYTES - _size(message + place + cause)
    details = _innermost_frames(error, max(room, _MIN_FRAME_BYTES)) + cause
    return _with_place(message, place, _MAX_ERROR_BYTES - _size(details)) + details


def calling_frame() -> str:
    """Describe the application's innermost frame on the current stack, if it has one."""
    for frame, line in traceback.walk_stack(inspect.currentframe()):
        module = str(frame.f_globals.get("__name__"))
        if module == "asyncio.events":  # The outer frames only run the event loop.
            break
        if not module.startswith(_CARRIERS) and not _is_library(frame.f_code.co_filename):
            return _format_frame(frame.f_code, line)
    return ""


def public_path(path: str) -> str:
    """Replace the path of one of this package's errors, whose private module can change."""
    if not path.startswith("almanac._"):
        return path
    name = path.rpartition(".")[2]
    return f"almanac.{name}" if name in _PUBLIC_ERRORS else "almanac.AlmanacError"


def _message(error: BaseException) -> str:
    path, colon, rest = "".join(traceback.format_exception_only(error)).strip().partition(":")
    return public_path(path) + colon + rest


def _root_cause(error: BaseException) -> str:
    for root in causes_of(error):
        if root.__suppress_context__ and root.__cause__ is None:  # It was raised `from None`.
            break
    if root is error:
        return ""
    return f"\nCaused by {cut(_message(root), _MAX_CAUSE_BYTES)}{_innermost_frames(root, _MAX_CAUSE_BYTES)}"


def _with_place(message: str, place: str, max_bytes: int) -> str:
    """Append the place to the first line, and shorten the message to make room for it."""
    first, newline, rest = cut(message, max(max_bytes - _size(place), 0)).partition("\n")
    return first + place + newline + rest


def _innermost_frames(error: BaseException, max_bytes: int) -> str:
    """Include the application's innermost frame, even if those of a library would fill the room."""
    frames = [
        (frame.f_code, line or 0)
        for frame, line in traceback.walk_tb(error.__traceback__)
        if not str(frame.f_globals.get("__name__")).startswith(_CARRIERS)
    ]
    if not frames:
        return ""
    own = max((i for i, (code, _) in enumerate(frames) if not _is_library(code.co_filename)), default=0)
    kept = {own: _format_frame(*frames[own])}
    for index in reversed(range(len(frames))):
        more = kept | {index: _format_frame(*frames[index])}
        if _size("".join(more.values())) > max_bytes:
            break
        kept = more
    return cut("".join(kept[index] for index in sorted(kept)), max_bytes)


def _is_library(file: str) -> bool:
    # Database libraries also have frames of generated code and of Cython.
    generated = not file.endswith(".py")
    return generated or file.startswith(_STANDARD_LIBRARY) or "site-packages" in file or "dist-packages" in file


def _format_frame(code: CodeType, line: int) -> str:
    source = linecache.getline(code.co_filename, line).strip()[:_MAX_SOURCE_CHARACTERS]
    return f'\n  File "{code.co_filename}", line {line}, in {code.co_name}\n    {source}'.rstrip()


def _size(text: str) -> int:
    return len(text.encode(errors="replace"))


def cut(text: str, max_bytes: int) -> str:
    """It also replaces lone surrogates, which protobuf rejects."""
    return text.encode(errors="replace")[:max_bytes].decode(errors="ignore")

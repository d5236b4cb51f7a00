"""Marks the errors of invalid calls of steps, which would recur in every attempt of a job.

Unlike an exceeded limit, misuse makes the job dead only if it escapes the handler, because a
handler that catches it may then fail in a way that a retry cures.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TypeVar

from almanac._core.errors import causes_of
from almanac._core.signatures import rejects_arguments

E = TypeVar("E", bound=Exception)
T = TypeVar("T")

_MISUSE = "_almanac_misuse"


def mark_misuse(error: E) -> E:
    """The error keeps the type that handlers catch."""
    vars(error)[_MISUSE] = True
    return error


def caused_by_misuse(error: BaseException) -> bool:
    return any(_MISUSE in vars(cause) for cause in causes_of(error))


@contextmanager
def marking_misuse() -> Iterator[None]:
    """Surround code that only checks or encodes the arguments of a call."""
    try:
        yield
    except Exception as error:
        mark_misuse(error)
        raise


def invoke_step(function: Callable[..., T], /, *args: object, **kwargs: object) -> T:
    """Call a step's function. A TypeError is misuse only if the arguments do not fit."""
    try:
        return function(*args, **kwargs)
    except TypeError as error:
        if rejects_arguments(function, args, kwargs):
            mark_misuse(error)
        raise


def bind_step(function: Callable[..., T], /, *args: object, **kwargs: object) -> Callable[[], T]:
    if not callable(function):
        raise mark_misuse(TypeError("the first argument must be callable"))
    return lambda: invoke_step(function, *args, **kwargs)

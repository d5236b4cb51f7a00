"""Calls an application's handlers and transactions, and makes sure that they have really run."""

import inspect
from collections.abc import Awaitable, Callable
from typing import TypeVar

from almanac._core.misuse import mark_misuse

A = TypeVar("A")
T = TypeVar("T")

_TRANSACTIONAL = "_almanac_transactional"
_NEEDS_ASYNC_CLIENT = "an `async def` function needs AsyncAlmanac, not Almanac"
_IS_GENERATOR = "the function must not use `yield` or return a generator, because its code would not run"


def check_handler(handler: object, *, blocking: bool, results: bool = False, what: str = "the handler") -> None:
    """Reject an unusable handler before it has failed any job."""
    if not callable(handler):
        raise TypeError(f"{what} must be a function, but is {handler!r}")
    if inspect.isgeneratorfunction(handler) or inspect.isasyncgenfunction(handler):
        raise TypeError(_IS_GENERATOR)
    if blocking and inspect.iscoroutinefunction(handler):
        raise TypeError(_NEEDS_ASYNC_CLIENT)
    if results and hasattr(handler, _TRANSACTIONAL):
        raise TypeError("a transactional handler cannot have results; use job.transaction")


def mark_transactional(handler: T) -> T:
    setattr(handler, _TRANSACTIONAL, True)
    return handler


def call_blocking(function: Callable[[A], T], argument: A, *, is_step: bool = False) -> T:
    try:
        result = function(argument)
    except StopIteration as error:  # An asyncio future cannot hold it, and would never complete.
        raise RuntimeError("the function raised StopIteration") from error
    if inspect.iscoroutine(result):
        result.close()
        raise _not_run(_NEEDS_ASYNC_CLIENT, is_step)
    return _reject_generator(result, is_step)


async def call_async(function: Callable[[A], Awaitable[T]], argument: A, *, is_step: bool = False) -> T:
    """Await the function's result. A plain function has already run, so it counts as finished."""
    result = function(argument)
    return _reject_generator(await result if inspect.isawaitable(result) else result, is_step)


def _reject_generator(result: T, is_step: bool) -> T:
    if inspect.isgenerator(result) or inspect.isasyncgen(result):
        raise _not_run(_IS_GENERATOR, is_step)
    return result


def _not_run(message: str, is_step: bool) -> TypeError:
    error = TypeError(message)
    return mark_misuse(error) if is_step else error

"""Finds the calls of an asyncio job or flow that the application has forgotten to await."""

import asyncio
import functools
import inspect
import sys
from collections.abc import Callable, Coroutine
from typing import Any, TypeVar, cast

F = TypeVar("F", bound=Callable[..., Any])

Coroutines = list[tuple[Coroutine[Any, Any, Any], tuple[object, ...]]]
"""Each coroutine has the first argument of its call, which is its name."""


def tracked(method: F) -> F:
    """Make an `async def` method add its coroutines to the `_coroutines` of its object."""

    @functools.wraps(method)
    def track(self: Any, /, *args: object, **kwargs: object) -> object:
        coroutine = method(self, *args, **kwargs)
        self._coroutines.append((coroutine, args[:1]))
        return coroutine

    # Without the mark, a mock of the method could not be awaited.
    if sys.version_info >= (3, 12):
        inspect.markcoroutinefunction(track)
    else:
        vars(track)["_is_coroutine"] = vars(asyncio.coroutines)["_is_coroutine"]
    return cast(F, track)


def find_unawaited(owner: str, coroutines: Coroutines) -> str:
    """Describe the first call that has neither started nor been closed, if there is one."""
    for coroutine, name in coroutines:
        if inspect.getcoroutinestate(coroutine) == inspect.CORO_CREATED:
            call = f"{owner}.{cast(Any, coroutine).__name__}({', '.join([*map(repr, name), '...'])})"
            return f"{call} has not run, because it was never awaited; write `await {call}`"
    return ""

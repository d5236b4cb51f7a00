"""Lets blocking code call coroutines, which run on one background thread per process."""

import asyncio
import functools
import inspect
import os
import threading
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine, Generator
from concurrent.futures import Future
from queue import SimpleQueue
from typing import Any, Concatenate, Generic, ParamSpec, TypeVar

A = TypeVar("A")
T = TypeVar("T")
P = ParamSpec("P")

NEEDS_ASYNC_CLIENT = "an `async def` function needs AsyncAlmanac, not Almanac"

# The key is the process ID, because C code can fork without running Python's hooks.
_loops: dict[int, asyncio.AbstractEventLoop] = {}


def _loop() -> asyncio.AbstractEventLoop:
    # This takes no lock, because a fork could copy the lock while another thread holds it.
    if (loop := _loops.get(os.getpid())) is None:
        new = asyncio.new_event_loop()
        if (loop := _loops.setdefault(os.getpid(), new)) is new:
            threading.Thread(target=loop.run_forever, name="almanac", daemon=True).start()
        else:
            new.close()
    return loop


if hasattr(os, "register_at_fork"):  # A child can have the ID of an ancestor that has exited.
    os.register_at_fork(after_in_child=lambda: _loops.pop(os.getpid(), None))


def run(coroutine: Coroutine[Any, Any, T]) -> T:
    """Wait for a coroutine's result. An interruption, such as Ctrl-C, cancels the coroutine."""
    future = asyncio.run_coroutine_threadsafe(coroutine, _loop())
    try:
        return future.result()
    finally:
        future.cancel()


def run_with_callback(
    start: Callable[[Callable[[A], Awaitable[Any]]], Coroutine[Any, Any, T]], callback: Callable[[A], object]
) -> T:
    """Like `run`, but give the coroutine a function that calls `callback` on the calling thread."""
    calls: SimpleQueue[tuple[A, Future[object]] | None] = SimpleQueue()

    def call_back(argument: A) -> Awaitable[object]:
        result: Future[object] = Future()
        calls.put((argument, result))
        return asyncio.wrap_future(result)

    future = asyncio.run_coroutine_threadsafe(start(call_back), _loop())
    future.add_done_callback(lambda _: calls.put(None))
    try:
        while call := calls.get():
            argument, result = call
            try:
                result.set_result(call_blocking(callback, argument))
            except Exception as error:
                result.set_exception(error)
        return future.result()
    finally:
        future.cancel()


def call_blocking(function: Callable[[A], T], argument: A) -> T:
    """Call an application's function, and make sure that it has really run."""
    try:
        result = function(argument)
    except StopIteration as error:  # An asyncio future cannot hold it, and would never complete.
        raise RuntimeError("the function raised StopIteration") from error
    if inspect.iscoroutine(result):
        result.close()
        raise TypeError(NEEDS_ASYNC_CLIENT)
    return result


class Wrapper(Generic[A]):
    """The blocking counterpart of an asyncio object."""

    _async: A


def direct(method: Callable[Concatenate[A, P], T]) -> Callable[Concatenate[Wrapper[A], P], T]:
    """Adapt a method that never waits."""

    @functools.wraps(method)
    def adapted(self: Wrapper[A], /, *args: P.args, **kwargs: P.kwargs) -> T:
        return method(self._async, *args, **kwargs)

    return adapted


def blocking(method: Callable[Concatenate[A, P], Coroutine[Any, Any, T]]) -> Callable[Concatenate[Wrapper[A], P], T]:
    """Adapt a coroutine method."""

    @functools.wraps(method)
    def adapted(self: Wrapper[A], /, *args: P.args, **kwargs: P.kwargs) -> T:
        return run(method(self._async, *args, **kwargs))

    return adapted


def iterating(
    method: Callable[Concatenate[A, P], AsyncGenerator[T, None]], step: int = 1
) -> Callable[Concatenate[Wrapper[A], P], Generator[T, None, None]]:
    """Adapt an asynchronous generator method. The event loop closes an abandoned generator.

    The iterator takes `step` items at a time, because changing threads costs more than an item.
    """

    @functools.wraps(method)
    def adapted(self: Wrapper[A], /, *args: P.args, **kwargs: P.kwargs) -> Generator[T, None, None]:
        items = method(self._async, *args, **kwargs)

        async def advance() -> list[T]:
            taken: list[T] = []
            async for item in items:
                taken.append(item)
                if len(taken) == step:
                    break
            return taken

        while taken := run(advance()):
            yield from taken

    return adapted

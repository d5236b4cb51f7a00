"""Lets blocking code call coroutines, which run on one background thread per process.

All blocking clients and their workers' extensions depend on that thread, so it must never run an
application's code.
"""

import asyncio
import contextvars
import functools
import logging
import os
import queue  # gevent may patch this module after the import.
import sys
import threading
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine, Generator
from concurrent.futures import CancelledError, Future
from contextlib import suppress
from typing import Any, Concatenate, Generic, ParamSpec, TypeVar

from almanac._blocking.greenlets import separate_from_other_greenlets
from almanac._blocking.reader import BatchReader
from almanac._blocking.threads import ThreadPool
from almanac._core.callbacks import call_blocking

A = TypeVar("A")
T = TypeVar("T")
P = ParamSpec("P")

# Python runs a signal's handler only when the main thread wakes. A signal does not wake that thread
# if it reaches another one, or arrives just before the wait.
_SIGNAL_CHECK_INTERVAL = 1

# The key is the process ID, because C code can fork without running Python's hooks.
_loops: dict[int, asyncio.AbstractEventLoop] = {}


class _IOThread(threading.Thread):
    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        super().__init__(name="almanac", daemon=True)
        self._loop = loop
        self.log_thread = ThreadPool(1, "almanac-log")
        # The loop resolves host names on these threads, also for calls from `atexit` functions.
        loop.set_default_executor(ThreadPool(32, "almanac-resolver", finish_at_exit=False))

    def run(self) -> None:
        greenlet = sys.modules.get("greenlet")
        if greenlet and greenlet.getcurrent().parent is not None:
            separate_from_other_greenlets(greenlet)
        self._loop.run_forever()


def _divert_record(record: logging.LogRecord) -> bool:
    """Keep logging handlers off the I/O thread. They may be slow, or use a blocking client."""
    if not isinstance(thread := threading.current_thread(), _IOThread):
        return True
    # Debug records are dropped, because a handler that makes a call would cause further ones.
    if record.levelno > logging.DEBUG:
        with suppress(RuntimeError):  # The interpreter is exiting.
            thread.log_thread.submit(contextvars.copy_context().run, logging.getLogger(record.name).handle, record)
    return False


for _name in "almanac", "asyncio", "concurrent.futures", "httpcore.connection", "httpcore.http11":
    logging.getLogger(_name).filters.insert(0, _divert_record)


def _loop() -> asyncio.AbstractEventLoop:
    # This takes no lock, because a fork could copy the lock while another thread holds it.
    if (loop := _loops.get(os.getpid())) is None:
        new = asyncio.new_event_loop()
        if (loop := _loops.setdefault(os.getpid(), new)) is new:
            _IOThread(loop).start()
        else:
            new.close()
    return loop


_forking = threading.local()


def _pause_for_fork() -> None:
    """Stop the I/O thread between two callbacks, so that the child inherits none of its locks."""
    paused, resume = threading.Event(), threading.Event()
    _forking.resume = resume

    def pause() -> None:
        paused.set()
        resume.wait()

    if (loop := _loops.get(os.getpid())) and not isinstance(threading.current_thread(), _IOThread):
        loop.call_soon_threadsafe(pause)
        paused.wait(5)  # The I/O thread may need a lock that this thread holds.


if hasattr(os, "register_at_fork"):
    os.register_at_fork(
        before=_pause_for_fork,
        after_in_parent=lambda: _forking.resume.set(),
        # A child can have the ID of an ancestor that has exited.
        after_in_child=lambda: _loops.pop(os.getpid(), None),
    )


class _Call(Generic[T]):
    """A coroutine on the I/O thread.

    `asyncio.run_coroutine_threadsafe` is slower, and some versions of it replace a TimeoutError
    with a copy that has no traceback.
    """

    _task: asyncio.Task[T]

    def __init__(self, coroutine: Coroutine[Any, Any, T], on_end: Callable[[None], object]) -> None:
        if isinstance(threading.current_thread(), _IOThread):  # For example, a finalizer is running.
            coroutine.close()
            raise RuntimeError("a blocking call on Almanac's own I/O thread would never return")
        _loop().call_soon_threadsafe(self._start, coroutine, on_end)

    def _start(self, coroutine: Coroutine[Any, Any, T], on_end: Callable[[None], object]) -> None:
        self._task = asyncio.create_task(coroutine)
        self._task.add_done_callback(lambda _: on_end(None))

    def cancel(self) -> None:
        _loop().call_soon_threadsafe(lambda: self._task.cancel())  # The task may not exist yet.

    def result(self) -> T:
        if self._task.cancelled():
            raise CancelledError
        return self._task.result()


def run(coroutine: Coroutine[Any, Any, T]) -> T:
    """Wait for a coroutine's result. An interruption, such as Ctrl-C, cancels the coroutine."""
    running = threading.Lock()  # A Future costs several times as much.
    running.acquire()
    call = _Call(coroutine, lambda _: running.release())
    try:
        while not running.acquire(timeout=_SIGNAL_CHECK_INTERVAL):
            pass
    except BaseException:
        call.cancel()
        raise
    return call.result()


def run_with_callback(
    start: Callable[[Callable[[A], Awaitable[Any]]], Coroutine[Any, Any, T]], callback: Callable[[A], object]
) -> T:
    """Like `run`, but give the coroutine a function that calls `callback` on the calling thread."""
    requests: queue.SimpleQueue[tuple[A, Future[object]] | None] = queue.SimpleQueue()

    async def call_back(argument: A) -> object:
        ended = asyncio.Event()
        result: Future[object] = Future()
        result.add_done_callback(lambda _: _loop().call_soon_threadsafe(ended.set))
        requests.put((argument, result))
        await ended.wait()
        return result.result()

    call = _Call(start(call_back), requests.put)
    try:
        while request := requests.get():
            argument, result = request
            try:
                result.set_result(call_blocking(callback, argument))
            except Exception as error:
                result.set_exception(error)
    except BaseException:
        call.cancel()
        raise
    return call.result()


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


def checked(check: Callable[..., None], method: Callable[P, T]) -> Callable[P, T]:
    """Pass a method's keyword arguments to `check` first, on the calling thread."""

    @functools.wraps(method)
    def adapted(*args: P.args, **kwargs: P.kwargs) -> T:
        check(**kwargs)
        return method(*args, **kwargs)

    return adapted


def iterate(items: AsyncGenerator[T, None]) -> Generator[T, None, None]:
    """Yield the items of an asynchronous generator, which may run ahead of the caller."""
    loop, reader = _loop(), BatchReader(items)
    try:
        while batch := run(reader.take()):
            yield from batch
    finally:
        loop.call_soon_threadsafe(reader.stop)


def iterating(
    method: Callable[Concatenate[A, P], AsyncGenerator[T, None]],
) -> Callable[Concatenate[Wrapper[A], P], Generator[T, None, None]]:
    """Adapt an asynchronous generator method."""

    @functools.wraps(method)
    def adapted(self: Wrapper[A], /, *args: P.args, **kwargs: P.kwargs) -> Generator[T, None, None]:
        yield from iterate(method(self._async, *args, **kwargs))

    return adapted

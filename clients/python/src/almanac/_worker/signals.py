"""Turns SIGINT and SIGTERM into a graceful stop of all workers of the process."""

import os
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

_SIGNALS = signal.SIGINT, signal.SIGTERM

listeners: dict[Callable[[], object], int] = {}
"""The function that stops each worker, and the ID of the worker's process."""
_previous_handlers: dict[int, Any] = {}
_users = 0
_deferred: list[BaseException] = []
"""What the host's handler has raised, such as SystemExit. It must not interrupt running jobs."""


@contextmanager
def stopping_workers() -> Iterator[None]:
    """Handle the signals during the block. The blocks of several tasks may overlap in any way."""
    global _users
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    if not _users:
        _previous_handlers.update({number: signal.signal(number, _handle) for number in _SIGNALS})
    _users += 1
    try:
        yield
    finally:
        _users -= 1
        if not _users:
            for number, handler in _previous_handlers.items():
                if signal.getsignal(number) in (_handle, signal.SIG_DFL):  # The host may have set a new one.
                    signal.signal(number, signal.SIG_DFL if handler is None else handler)
            if _deferred:
                raise _deferred.pop()


def stop_workers() -> bool:
    """Ask the workers of this process to stop, and report whether there are any."""
    own = [stop for stop, pid in listeners.copy().items() if pid == os.getpid()]
    for stop in own:
        with suppress(RuntimeError):  # The worker's event loop was closed.
            stop()
    return bool(own)


def _host_handler(number: int) -> Callable[[int, Any], object] | None:
    """Return the handler of the application or its server, but not Python's default for Ctrl-C."""
    handler = _previous_handlers[number]
    from_asyncio_run = getattr(getattr(handler, "func", None), "__module__", "") == "asyncio.runners"
    is_default = handler is signal.default_int_handler or from_asyncio_run
    return handler if callable(handler) and not is_default and handler is not _handle else None


def _handle(received: int, frame: object) -> None:
    # A second signal ends the process, unless the host handles it. A supervisor such as Uvicorn's
    # sends one of its own after Ctrl-C.
    for number in _SIGNALS:
        signal.signal(number, _host_handler(number) or signal.SIG_DFL)
    own = stop_workers()
    if host := _host_handler(received):
        try:
            host(received, frame)
        except BaseException as raised:
            if not own:
                raise
            _deferred.append(raised)
    elif not own:  # For example, a handler has forked this process.
        signal.raise_signal(received)

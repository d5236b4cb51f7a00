"""Gives each job its own instances of the objects that a web framework gives each request.

A job inherits the context variables of the code that has started its worker. Django keeps its cache
clients there, and Flask its application context, and neither is safe for concurrent use. A
framework that the program has not imported has no such objects, so this module imports none.
"""

import contextvars
import copy
import sys
import threading
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any, TypeVar

from almanac._core.callbacks import call_async, call_blocking
from almanac._core.warnings import warn_once

J = TypeVar("J")


class Frameworks(threading.local):
    """Calls the handlers of one worker. Each call must have its own copy of the context."""

    def __init__(self) -> None:
        # The thread's later jobs reuse the clients, because each may have a pool of connections.
        self._idle_caches: list[dict[str, object]] = []

    def call_blocking(self, handler: Callable[[J], object], job: J) -> object:
        with self._django_context(), _flask_context():
            return call_blocking(handler, job)

    def call_on_temporary_thread(self, handler: Callable[[J], object], argument: J) -> object:
        """Also close the thread's database connections, which no later job would reuse or close."""
        try:
            return self.call_blocking(handler, argument)
        finally:
            connections = _if_imported("django.db", "connections")
            if connections is not None and _if_imported("django.conf", "settings").configured:
                connections.close_all()

    async def call_async(self, handler: Callable[[J], Awaitable[object]], job: J) -> object:
        with self._django_context(), _flask_context():
            return await call_async(handler, job)

    def _django_context(self) -> AbstractContextManager[object]:
        """Keep the worker's language, time zone and URL prefix, which are plain values."""
        caches = _if_imported("django.core.cache", "caches")
        if caches is None or not _if_imported("django.conf", "settings").configured:
            return nullcontext()
        # Before version 3.9, asgiref changes its values in place, so all jobs would see the change.
        for variable, values in contextvars.copy_context().items():
            if variable.name == "asgiref.local":
                variable.set(copy.copy(values))
        return self._own_caches(caches)

    @contextmanager
    def _own_caches(self, caches: Any) -> Iterator[None]:
        for alias in _open_caches(caches):
            del caches[alias]
        if self._idle_caches:
            for alias, client in self._idle_caches.pop().items():
                caches[alias] = client
        try:
            yield
        finally:
            self._idle_caches.append(_open_caches(caches))


def _open_caches(caches: Any) -> dict[str, object]:
    return {alias: caches[alias] for alias in caches if hasattr(caches._connections, alias)}


def _flask_context() -> AbstractContextManager[object]:
    """Extensions keep a database session for each application context, and close it at its end."""
    app = _if_imported("flask", "current_app")  # Outside an application context, this proxy is false.
    if not app:
        return nullcontext()
    # The names with an underscore belong to extensions, which set them again.
    if names := [name for name in list(_if_imported("flask", "g")) if not name.startswith("_")]:
        warn_once(
            f"Each job gets an empty flask.g, without the worker's {', '.join(names)}; "
            "set such values in the handler or in a middleware, or keep them in app.config"
        )
    context: AbstractContextManager[object] = app.app_context()
    return context


def _if_imported(module: str, name: str) -> Any:
    """The result is also None while another thread is importing the module."""
    return getattr(sys.modules.get(module), name, None)

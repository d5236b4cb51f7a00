"""Thread pools that keep working after the main thread has ended."""

import atexit
import queue  # gevent may patch this module after the import.
import threading
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from typing import Any, ParamSpec, TypeVar
from weakref import WeakSet

T = TypeVar("T")
P = ParamSpec("P")


class ThreadPool(ThreadPoolExecutor):
    """Runs calls on daemon threads.

    The base class refuses work once the main thread has ended, although other threads may still
    run. This class derives from it only because an event loop accepts no other default executor.
    """

    def __init__(self, size: int, name: str, *, finish_at_exit: bool = True) -> None:
        self._size, self._name = size, name
        self._calls: queue.SimpleQueue[tuple[Future[Any], Callable[[], object]] | None] = queue.SimpleQueue()
        self._started: list[threading.Thread] = []
        self._unfinished = 0
        self._lock = threading.Lock()
        self._closed = False
        if finish_at_exit:
            _pools.add(self)

    def submit(self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        future: Future[T] = Future()
        with self._lock:
            if self._closed:
                raise RuntimeError("the thread pool has been shut down")
            if len(self._started) < min(self._size, self._unfinished + 1):
                thread = threading.Thread(target=self._serve, name=f"{self._name}_{len(self._started)}", daemon=True)
                thread.start()
                self._started.append(thread)
            self._unfinished += 1
            self._calls.put((future, partial(function, *args, **kwargs)))
        return future

    def grow(self) -> None:
        """Allow one more thread, in the place of one that hangs."""
        with self._lock:
            self._size += 1

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        with self._lock:
            self._closed = True
        for _ in self._started:
            self._calls.put(None)
        for thread in self._started if wait else ():
            thread.join()

    def _serve(self) -> None:
        while call := self._calls.get():
            _complete(*call)
            del call  # An idle thread must not keep a job in memory.
            with self._lock:
                self._unfinished -= 1


def _complete(future: Future[T], function: Callable[[], T]) -> None:
    if future.set_running_or_notify_cancel():
        try:
            future.set_result(function())
        except BaseException as error:
            future.set_exception(error)


_pools: WeakSet[ThreadPool] = WeakSet()


@atexit.register
def _finish_calls() -> None:
    """Keep the interpreter from ending a running handler. No pool starts another meanwhile."""
    for wait in False, True:
        for pool in list(_pools):
            pool.shutdown(wait)

"""The private event loop of an asyncio workflow's function.

It has no timers and no I/O, so it knows when all tasks are waiting, and runs them in the same order
in every replay. It uses private parts of asyncio, so test it with each new release of Python.
"""

import asyncio
import itertools
import logging
from collections import deque
from collections.abc import Callable, Coroutine, Generator, Iterator
from contextlib import suppress
from contextvars import Context
from types import CodeType
from typing import Any, NoReturn

from almanac._core.verdicts import Suspended
from almanac._workflows.calls import Call, Interest

logger = logging.getLogger("almanac")

_MAX_YIELDS = 100_000  # between two outcomes
_MAX_CANCELS = 100  # Each `finally` block with a call takes one.


class _WithoutIO(asyncio.AbstractEventLoop):
    """Refuses every method of an event loop that a subclass does not define."""

    def __init__(self, on_misuse: Callable[[str], None]) -> None:
        self._on_misuse = on_misuse

    def _refuse(self, *_: object, **__: object) -> NoReturn:
        self._on_misuse("the workflow uses a timer, a thread or I/O outside a step; use flow.sleep or flow.step")
        raise Suspended


for _method in vars(asyncio.AbstractEventLoop):
    if not _method.startswith("_"):
        setattr(_WithoutIO, _method, _WithoutIO._refuse)


class PrivateLoop(_WithoutIO):
    def __init__(self, on_misuse: Callable[[str], None]) -> None:
        super().__init__(on_misuse)
        self._ready: deque[asyncio.Handle] = deque()
        self._tasks: list[_Task] = []
        self._new_tasks: list[_Task] = []  # since the last outcome
        self._numbers = itertools.count()
        self._yields = 0
        self._closed = False

    async def settle(self, action: Callable[[], object]) -> None:
        """Call `action` on this loop, and run its tasks until all of them are waiting."""
        while self._new_tasks:
            self._new_tasks.pop().interest.is_new = False
        self._ready.append(asyncio.Handle(action, (), self))
        # A callback runs them, because asyncio does not allow one task to run inside another.
        asyncio.get_running_loop().call_soon(self._run_ready)
        await asyncio.sleep(0)

    @property
    def has_unfinished_tasks(self) -> bool:
        return not all(task.has_ended for task in self._tasks)

    def mark_queued_tasks(self) -> None:
        """Mark the tasks that a cancel cannot reach, such as those that wait for a semaphore.

        They wait for a plain future. So do `wait` and `TaskGroup`, but those have tasks below them.
        """
        parents = {task.parent for task in self._tasks if not task.has_ended}
        for task in self._tasks:
            awaited = task._fut_waiter  # type: ignore[attr-defined]
            task.has_missed_cancel = type(awaited) is asyncio.Future and task not in parents

    def note_exception(self) -> None:
        """The current task gets an exception, which can keep it from awaiting the existing ones."""
        if task := current_task():
            task.tasks_at_exception = len(self._tasks)

    def forgotten_errors(self) -> list[BaseException | None]:
        """Return the errors of the tasks that nothing has looked at, dropped or interrupted."""
        excused = max(task.tasks_at_exception for task in self._tasks if not task.has_lost_error)
        return [task._exception for task in self._tasks[excused:] if task._log_traceback and task.is_forgotten]

    def unretrieved_errors(self) -> list[BaseException | None]:
        """Return what asyncio would report only when it frees the tasks."""
        return [task.exception() for task in self._tasks if task._log_traceback]

    async def shut_down(self) -> None:
        """Cancel all tasks. One that keeps ignoring that is abandoned."""
        self._closed = True
        for _ in range(_MAX_CANCELS):
            if all(task.done() for task in self._tasks):
                break
            await self.settle(self._cancel_tasks)
        self._tasks.clear()

    def call_soon(  # type: ignore[override]
        self, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> asyncio.Handle:
        if not self.is_running() and not self._closed:
            self._on_misuse("a step or other code has woken the workflow, which a replay cannot repeat; return a value")
        handle = asyncio.Handle(callback, args, self, context)
        self._ready.append(handle)
        return handle

    call_soon_threadsafe = call_soon  # type: ignore[assignment]

    def create_task(self, coro: Any, **options: Any) -> "asyncio.Task[Any]":
        if not asyncio.iscoroutine(coro):
            raise TypeError(f"a task needs a coroutine, but got {coro!r}")
        task = _Task(next(self._numbers), _Watched(coro, self._check_wait), loop=self, **options)
        task.code = getattr(coro, "cr_code", None)
        self._tasks.append(task)
        task.parent = current_task() if self.is_running() else None
        task.has_missed_cancel = task.parent is not None and task.parent.has_missed_cancel
        if task.parent is self._tasks[0]:
            task.interest.is_new = True
            self._new_tasks.append(task)
        return task

    def create_future(self) -> "asyncio.Future[Any]":
        return asyncio.Future(loop=self)

    def is_running(self) -> bool:
        return asyncio._get_running_loop() is self

    def is_closed(self) -> bool:
        return self._closed

    def get_debug(self) -> bool:
        return False

    def get_task_factory(self) -> None:
        return None

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        error = context.get("exception")
        if not self._closed and not isinstance(error, Suspended):
            logger.error("A callback of a workflow has failed: %s", context["message"], exc_info=error)

    def _run_ready(self) -> None:
        outer = asyncio.get_running_loop()
        self._yields = 0
        asyncio._set_running_loop(self)
        try:
            while self._ready:
                handle = self._ready.popleft()
                if not handle.cancelled():
                    with suppress(SystemExit):  # Its task also has it as its exception.
                        handle._run()
        finally:
            asyncio._set_running_loop(outer)

    def _cancel_tasks(self) -> None:
        for task in self._tasks:
            task.cancel()

    def _check_wait(self, awaited: object) -> object:
        """Replace a foreign wait with an endless one. The function could catch asyncio's error."""
        if awaited is None:  # `asyncio.sleep(0)` is harmless, unless it polls for an outcome.
            self._yields += 1
            allowed = self._yields < _MAX_YIELDS
        else:
            allowed = asyncio.isfuture(awaited) and awaited.get_loop() is self
        if allowed:
            return awaited
        self._on_misuse("the workflow awaits something that is not a call of its flow; move that into a step")
        return next(self.create_future().__await__())


def current_task() -> "_Task | None":
    task = asyncio.current_task()
    return task if isinstance(task, _Task) else None


def note_task(call: Call, receive: CodeType) -> None:
    """Describe the current task in a call. `receive` is the code of the flow's method."""
    if task := current_task():
        call.interest = task.interest
        call.is_wrapped = task.code is not receive


class _Task(asyncio.Task[Any]):
    """A task that observes whether anybody waits for it, or looks at it after its end."""

    code: CodeType | None = None
    parent: "_Task | None" = None
    has_missed_cancel = False
    tasks_at_exception = 0
    """The number of the loop's tasks when a call last raised an exception in this one."""

    def __init__(self, number: int, coroutine: Coroutine[Any, Any, Any], **options: Any) -> None:
        self._number = number
        self.interest = Interest()
        super().__init__(coroutine, **options)
        asyncio._unregister_task(self)  # In the set of all tasks, the workflows' hashes would collide.

    @property
    def has_ended(self) -> bool:
        """Unlike `done`, it does not count as a use."""
        return super().done()

    @property
    def is_forgotten(self) -> bool:
        """A task that the function has dropped, such as the loser of a race, excuses its own."""
        return self.interest.forgotten and not any(task.interest.dropped for task in self._lineage())

    @property
    def has_lost_error(self) -> bool:
        """Whether this task or an ancestor has ended with an error that nothing has retrieved."""
        return any(task._log_traceback for task in self._lineage())

    def _lineage(self) -> Iterator["_Task"]:
        task: _Task | None = self
        while task:
            yield task
            task = task.parent

    def __hash__(self) -> int:
        """`TaskGroup` and `wait` keep tasks in sets, whose order must not depend on addresses."""
        return self._number

    def __await__(self) -> Generator[Any, None, Any]:
        self.interest.uses += 1
        return super().__await__()

    def result(self) -> Any:
        self.interest.uses += 1
        return super().result()

    def done(self) -> bool:
        is_done = super().done()
        if is_done:
            self.interest.uses += 1
        return is_done

    def add_done_callback(self, callback: Callable[[Any], object], /, **options: Any) -> None:
        self.interest.uses += 1
        super().add_done_callback(callback, **options)

    def remove_done_callback(self, callback: Callable[[Any], object], /) -> int:
        """`wait` calls this for the losers of a race. A finished task has no callback to remove."""
        removed = super().remove_done_callback(callback)
        self.interest.uses -= removed
        self.interest.dropped = True
        return removed

    def cancel(self, msg: object = None) -> bool:
        self.interest.dropped = True
        return super().cancel(msg)


class _Watched(Coroutine[Any, Any, Any]):
    """Passes everything that a task's coroutine awaits through a function."""

    def __init__(self, coroutine: Coroutine[Any, Any, Any], check: Callable[[object], object]) -> None:
        self._coroutine = coroutine
        self._check = check

    def send(self, value: object) -> object:
        return self._check(self._coroutine.send(value))

    def throw(self, *error: Any) -> object:
        return self._check(self._coroutine.throw(*error))

    def close(self) -> None:
        self._coroutine.close()

    def __await__(self) -> Generator[Any, None, Any]:
        return self._coroutine.__await__()

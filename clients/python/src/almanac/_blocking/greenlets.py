"""Under gevent, the I/O thread is a greenlet, but asyncio keeps its state per system thread.

Other greenlets would see its event loop as running. Django then refuses their queries, and their
`asyncio.run` fails, or closes the client's asynchronous generators.
"""

import asyncio
import sys
from dataclasses import dataclass
from typing import Any


@dataclass(frozen=True)
class _ThreadState:
    loop: asyncio.AbstractEventLoop | None = None
    task: asyncio.Task[Any] | None = None
    generator_hooks: tuple[Any, Any] = None, None


def separate_from_other_greenlets(greenlet: Any) -> None:
    """Give the current greenlet a state of its own."""
    own = greenlet.getcurrent()
    inactive = _swap(_ThreadState())

    def on_switch(event: str, origin_and_target: tuple[object, object]) -> None:
        nonlocal inactive
        if origin_and_target.count(own) == 1:
            inactive = _swap(inactive)
        if previous:
            previous(event, origin_and_target)

    previous = greenlet.settrace(on_switch)


def _swap(new: _ThreadState) -> _ThreadState:
    loop = asyncio._get_running_loop()
    old = _ThreadState(loop, asyncio.current_task() if loop else None, sys.get_asyncgen_hooks())
    if old.task:
        asyncio._leave_task(old.task.get_loop(), old.task)
    asyncio._set_running_loop(new.loop)
    if new.task:
        asyncio._enter_task(new.task.get_loop(), new.task)
    sys.set_asyncgen_hooks(*new.generator_hooks)
    return old

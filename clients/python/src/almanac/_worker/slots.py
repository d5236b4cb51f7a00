"""The state that a worker's groups share."""

import asyncio
from collections.abc import Iterable
from typing import Any

_MAX_TOLERATED = 10  # attempts whose abandoned steps hold no slot


class Slots:
    """A worker polls only for its free slots, so every job that arrives has one."""

    def __init__(self, size: int) -> None:
        self.size = size
        self.free = size
        self.abandoned: set[asyncio.Future[Any]] = set()
        """Handlers and steps that have ignored their time limit, and keep a slot until they end."""
        self._tolerated: set[asyncio.Future[Any]] = set()
        self.changed = asyncio.Event()
        self.stopping: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def occupy(self, handler: asyncio.Future[Any]) -> None:
        self.free -= 1
        handler.add_done_callback(self._release)

    def keep_for(self, steps: Iterable[asyncio.Future[Any]]) -> None:
        """Count the abandoned steps of an ending handler. If many run, they keep its slot."""
        running = [step for step in steps if not step.done()]
        if not running:
            return
        ended = asyncio.gather(*running, return_exceptions=True)
        if len(self._tolerated) < _MAX_TOLERATED:
            self._tolerated.add(ended)
            ended.add_done_callback(self._tolerated.discard)
            return
        self.occupy(ended)
        self.abandoned.add(ended)

    def stop(self) -> None:
        if not self.stopping.done():
            self.stopping.set_result(None)
        self.changed.set()

    async def wait_for_change(self, timeout: float) -> None:
        self.changed.clear()
        timer = asyncio.get_running_loop().call_later(timeout, self.changed.set)
        try:
            await self.changed.wait()
        finally:
            timer.cancel()

    def _release(self, handler: asyncio.Future[Any]) -> None:
        self.free += 1
        self.abandoned.discard(handler)
        self.changed.set()

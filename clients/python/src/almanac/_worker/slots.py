"""The state that a worker's groups share."""

import asyncio


class Slots:
    """A worker polls only for its free slots, so every job that arrives has one."""

    def __init__(self, size: int) -> None:
        self.size = size
        self.free = size
        self.abandoned: set[asyncio.Task[object]] = set()
        """Handlers that have ignored their time limit. Each keeps its slot until it ends."""
        self.changed = asyncio.Event()
        self.stopping: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def occupy(self, handler: asyncio.Task[object]) -> None:
        self.free -= 1
        handler.add_done_callback(self._release)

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

    def _release(self, handler: asyncio.Task[object]) -> None:
        self.free += 1
        self.abandoned.discard(handler)
        self.changed.set()

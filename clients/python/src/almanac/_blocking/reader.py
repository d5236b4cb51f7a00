"""Reads an asynchronous generator in batches, because changing threads costs more than an item."""

import asyncio
from collections.abc import AsyncGenerator
from typing import Generic, TypeVar

T = TypeVar("T")

# A larger batch would keep the event loop from its other work, such as extending jobs.
_MAX_BATCH_ITEMS = 256


class BatchReader(Generic[T]):
    """A batch has the items that the generator yields without waiting, so it delays none of them.

    Only an attempt to read shows that the next item needs a wait. That attempt continues in the
    background, and is the only one. A slow caller therefore slows the stream down.
    """

    def __init__(self, items: AsyncGenerator[T, None]) -> None:
        self._items = items
        self._ready: list[T] = []
        self._error: BaseException | None = None  # It follows the ready items.
        self._task: asyncio.Task[None] | None = None
        self._progress = asyncio.Event()
        self._caller_waits = False

    async def take(self) -> list[T]:
        """Return the next batch, which is empty only at the end."""
        if not self._ready:
            if self._task is None or self._task.done():
                self._task = asyncio.create_task(self._read())
            self._caller_waits = True
            self._progress.clear()
            await self._progress.wait()
            self._caller_waits = False
        if self._error is not None and not self._ready:
            raise self._error
        batch, self._ready = self._ready, []
        return batch

    def stop(self) -> None:
        """Close the generator in the background. A traceback may keep it from being collected."""
        self._task = asyncio.create_task(self._close(self._task))

    async def _close(self, attempt: asyncio.Task[None] | None) -> None:
        if attempt is not None:
            attempt.cancel()
            await asyncio.wait([attempt])
        await self._items.aclose()

    async def _read(self) -> None:
        try:
            async for item in self._items:
                self._ready.append(item)
                self._progress.set()
                if not self._caller_waits or len(self._ready) == _MAX_BATCH_ITEMS:
                    return
        except (Exception, asyncio.CancelledError) as error:
            self._error = error
        finally:
            self._progress.set()

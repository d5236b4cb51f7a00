"""Limits concurrency without letting a stalled task block the others."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import ExitStack, asynccontextmanager


@asynccontextmanager
async def briefly(semaphore: asyncio.Semaphore, seconds: float) -> AsyncIterator[Callable[[], None]]:
    """Hold a semaphore until the block ends or releases it, or the time has passed."""
    await semaphore.acquire()
    with ExitStack() as held:
        held.callback(semaphore.release)
        held.callback(asyncio.get_running_loop().call_later(seconds, held.close).cancel)
        yield held.close

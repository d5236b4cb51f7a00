"""Reads the items of a batch."""

from collections.abc import AsyncIterable, Iterable
from typing import TypeVar

T = TypeVar("T")


async def collect(items: Iterable[T] | AsyncIterable[T]) -> list[T]:
    return [item async for item in items] if isinstance(items, AsyncIterable) else list(items)

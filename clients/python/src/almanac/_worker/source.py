"""What an application tells a worker about one group."""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from almanac._core.values import Duration, time_limit
from almanac._events.job import Job
from almanac._events.limits import Limits
from almanac._steps.async_job import AsyncJob

Handler = Callable[[AsyncJob], Awaitable[object]]


@dataclass(frozen=True)
class Source:
    """A group, and how a worker runs its jobs."""

    topic: str
    group: str
    handler: Handler
    limits: Callable[[Job], Limits]
    results: bool
    prepare: Callable[[], Awaitable[None]] | None = None
    """It must succeed before the first poll."""
    apply_rules: Callable[[], Awaitable[None]] | None = None
    """It needs all ranges, so the polls wait only briefly for it."""

    @classmethod
    def of_group(cls, topic: str, group: str, handler: Handler, timeout: Duration | None, results: bool) -> "Source":
        limits = Limits(timeout=time_limit(timeout))
        return cls(topic, group, handler, lambda _: limits, results)

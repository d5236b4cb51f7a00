"""Sets up one source of a worker, and decides whether its polls include that source."""

import asyncio
import logging
import math
import time
from collections.abc import Awaitable, Callable

from almanac._core.errors import AlmanacError
from almanac._transport.retry import RANGE_PATIENCE, backoff, stops_worker
from almanac._worker.source import Source

logger = logging.getLogger("almanac")

_SETUP_RETRY_DELAY = 1
# At this interval, a worker tries again to create a queue for which the cluster has had no room.
_REFUSED_INTERVAL = 30


class Feed:
    def __init__(self, source: Source) -> None:
        self.source = source
        self.polled = False
        """Once this is set, no poll may create the group, which would undo a deletion."""
        self.paused_until = math.inf
        self.broken = False
        """Whether the application or an operator must act before a poll can succeed."""
        self.refused = False
        """Whether the cluster has no room for the source's queue."""
        self._failures = 0
        self._rules: asyncio.Task[None] | None = None

    async def set_up(self, on_refusal: Callable[[AlmanacError], None]) -> None:
        if self.source.prepare:
            await retry_setup(str(self), self.source.prepare, on_refusal)
            self.refused = False
        if self.source.apply_rules:
            self._rules = asyncio.create_task(retry_setup(str(self), self.source.apply_rules))
            await asyncio.wait([self._rules], timeout=RANGE_PATIENCE)
            if self._rules.done():
                self._rules.result()
            else:
                self._rules.add_done_callback(self._log_rules_failure)
        self.paused_until = -math.inf

    def close(self) -> None:
        if self._rules:
            self._rules.cancel()

    def note_success(self) -> None:
        self.polled = True
        self.broken = False
        self._failures = 0

    def note_failure(self, error: AlmanacError) -> None:
        self.broken = stops_worker(error, polled=self.polled)
        self.paused_until = time.monotonic() + backoff(self._failures)
        self._failures += 1

    def _log_rules_failure(self, rules: asyncio.Task[None]) -> None:
        if not rules.cancelled() and (error := rules.exception()):
            logger.error("The cron rules of the queue %r were not applied: %s", self.source.topic, error)

    def __str__(self) -> str:
        return f"{self.source.topic}/{self.source.group}"


def is_refusal(error: AlmanacError) -> bool:
    """Report whether a setup has failed because the cluster has no room for its queue."""
    return error.reason == "too_large"


async def retry_setup(
    name: str, action: Callable[[], Awaitable[None]], on_refusal: Callable[[AlmanacError], None] | None = None
) -> None:
    """Wait for a cluster that is down, but fail if the configuration is wrong."""
    while True:
        try:
            await action()
            return
        except AlmanacError as error:
            if stops_worker(error, polled=False):
                raise
            delay = _SETUP_RETRY_DELAY
            if on_refusal and is_refusal(error):
                on_refusal(error)
                delay = _REFUSED_INTERVAL
            logger.warning("The worker of %s retries a failed setup: %s", name, error)
        await asyncio.sleep(delay)

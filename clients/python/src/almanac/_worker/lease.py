"""Keeps a job by extending its ack deadline, and retries its ack."""

import asyncio
import itertools
import math
import time
from collections.abc import Callable
from typing import TypeVar

from almanac import api
from almanac._core.errors import AlmanacError
from almanac._events.records import marking_limits
from almanac._transport.retry import backoff, is_outage, stops_worker
from almanac._worker.updater import Update, Updater

_MAX_EXTENSION_INTERVAL = 10
# A handler is signalled up to this long before its deadline, so that it can stop in time.
_MAX_STOP_MARGIN = 1
_MIN_HEDGE_DELAY = 1
# A larger result may itself be why its report has failed, on a slow link.
_MAX_OVERDUE_BYTES = 64 * 1024

T = TypeVar("T")


class Lease:
    """A worker's hold on one delivery, whose deadline began after the monotonic time `since`."""

    def __init__(self, updater: Updater, delivery: api.Delivery, since: float) -> None:
        self.topic = updater.topic
        self.group = updater.group
        self.delivery = delivery
        self._duration = delivery.deadline_ms / 1000
        self._confirmed_at = since
        self._received_at = time.monotonic()
        self._checked_at = -math.inf  # when `confirm` last returned
        self._keeper: asyncio.Task[None] | None = None
        self._watcher: asyncio.TimerHandle | None = None
        self._watch_at = time.monotonic()
        self._lag = 0.0  # how late `_watch` has been in total, since the last confirmation
        self._failed_writes: set[str] = set()  # by name
        self._use(updater)

    def _use(self, updater: Updater) -> None:
        self.updater = updater
        updater.ack_deadline = self._duration

    @property
    def stale(self) -> bool:
        """Whether the job has waited for so long that it needs `confirm` before it starts.

        Directly after a slow confirmation, another would be no faster.
        """
        now = time.monotonic()
        return now - self._confirmed_at > self._duration / 3 and now - self._checked_at > self._duration / 10

    @property
    def too_late_to_start(self) -> bool:
        """Whether the job has expired since its arrival, as when other handlers block the loop."""
        return 0 < self.delivery.expires_in_ms / 1000 < time.monotonic() - self._received_at

    def lost_by_blocking(self) -> bool:
        """Report whether the time is up because a blocked event loop has delayed extensions."""
        return self._time_left() <= 0 and self._current_lag() > self._duration / 6

    async def confirm(self) -> bool:
        """Extend the deadline, and report whether the worker still holds the job."""
        extended = await self._extend()
        self._checked_at = time.monotonic()
        return extended is not False and self._time_left() > 0

    async def await_turn(self) -> bool:
        """Wait until the handler may start, and report whether the worker still holds the job."""
        while self.stale:  # The handlers before it may have blocked the event loop.
            if not await self.confirm():
                return False
            await asyncio.sleep(0)  # The other confirmations of the batch end before any handler starts.
        return self._time_left() > 0

    async def report(self, update: Update, lose: Callable[[], object], may_give_up: Callable[[], bool]) -> int:
        """Send the job's ack or other result, and retry for at least the client's timeout."""
        deadline = time.monotonic() + self.updater.session.timeout
        failures = 0
        while True:
            try:
                return await self.send(update)
            except AlmanacError as error:
                rejected = isinstance(update, api.RecordWrite) and not is_outage(error)
                out_of_time = time.monotonic() > deadline and may_give_up()
                if rejected or out_of_time or stops_worker(error, polled=True):
                    raise
            self.keep(lose)
            await asyncio.sleep(backoff(failures))
            failures += 1

    async def report_overdue(self, update: Update) -> None:
        """Repeat a result after its deadline. The next leader accepts it for a few seconds."""
        if update.ByteSize() > _MAX_OVERDUE_BYTES:
            return
        for failures in itertools.count():
            try:
                await self.send(update)
                return
            except AlmanacError as error:
                if not is_outage(error):
                    return
            await asyncio.sleep(backoff(failures))

    async def load(self, *, summary: bool = False) -> api.JobRecord:
        event = api.EventRef(partition=self.delivery.partition, handle=self.delivery.position)
        loader = self.updater.summary_loader if summary else self.updater.loader
        return await self._await_call(loader.submit(event))

    async def send(self, update: Update) -> int:
        if isinstance(update, api.DeliveryUpdate):
            return await self._await_call(self.updater.submit(update, self.delivery.partition))
        resent_bytes = len(update.value) if update.name in self._failed_writes else 0
        try:
            with self.updater.resend_limit.admit(resent_bytes), marking_limits():
                return await self._await_call(self.updater.submit(update, self.delivery.partition))
        except AlmanacError:
            self._failed_writes.add(update.name)
            raise

    async def _await_call(self, call: asyncio.Future[T]) -> T:
        node = self.updater.nodes.current
        try:
            return await call
        except AlmanacError:
            self._use(self.updater.fallback(self.delivery.partition))
            self.updater.nodes.fail_over(node)
            raise

    def keep(self, lose: Callable[[], object]) -> None:
        """Extend the deadline until `end`. Call `lose` if that is rejected or late.

        It starts only on demand, because it costs more than a short job.
        """
        if not self._keeper:
            self._keeper = asyncio.create_task(self._keep(lose))

    def end(self) -> None:
        if self._keeper:
            self._keeper.cancel()

    async def _keep(self, lose: Callable[[], object]) -> None:
        interval = min(self._duration / 3, _MAX_EXTENSION_INTERVAL)
        self._watch(lose)
        next_attempt, failures = self._confirmed_at + interval, 0
        try:
            while True:
                await asyncio.sleep(next_attempt - time.monotonic())
                next_attempt = time.monotonic() + interval
                extended = await self._extend_hedged(max(interval / 3, _MIN_HEDGE_DELAY))
                if extended is None:
                    next_attempt = time.monotonic() + min(backoff(failures), interval)
                    failures += 1
                    continue
                failures = 0
                if not extended:  # The extensions continue, so that a cancelled job still blocks its ordering key.
                    lose()
        finally:
            if self._watcher:
                self._watcher.cancel()

    def _watch(self, lose: Callable[[], object]) -> None:
        """Call `lose` when the time is up. Wake before that too, to notice a blocked event loop."""
        delay = min(self._time_left(), self._duration / 6)
        if delay <= 0:
            lose()
            return
        self._lag = self._current_lag()
        self._watch_at = time.monotonic() + delay
        self._watcher = asyncio.get_running_loop().call_later(delay, self._watch, lose)

    def _current_lag(self) -> float:
        return self._lag + max(time.monotonic() - self._watch_at, 0)

    async def _extend_hedged(self, delay: float) -> bool | None:
        """Repeat an extension while it is slow, because a proxy may have chosen a frozen node."""
        attempts: list[asyncio.Task[bool | None]] = []
        done: set[asyncio.Task[bool | None]] = set()
        try:
            while not done:
                attempts.append(asyncio.create_task(self._extend()))
                done, _ = await asyncio.wait(attempts, timeout=delay, return_when=asyncio.FIRST_COMPLETED)
            return done.pop().result()
        finally:
            for attempt in attempts:
                attempt.cancel()

    async def _extend(self) -> bool | None:
        """Report whether the cluster has extended the deadline. None means no outcome."""
        sent, delivery = time.monotonic(), self.delivery
        update = api.DeliveryUpdate(id=delivery.id, action=api.DELIVERY_ACTION_EXTEND, duration_ms=delivery.deadline_ms)
        try:
            outcome = await self.send(update)
        except AlmanacError:
            return None
        if outcome == api.ACK_OUTCOME_EXTENDED:
            self._confirmed_at = max(self._confirmed_at, sent)
            self._lag = 0
            self._watch_at = max(self._watch_at, time.monotonic())
        return outcome == api.ACK_OUTCOME_EXTENDED

    def _time_left(self) -> float:
        return self._confirmed_at + self._duration - min(self._duration / 10, _MAX_STOP_MARGIN) - time.monotonic()

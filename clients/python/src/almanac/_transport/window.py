"""Limits the calls in flight by their delay, as in clients/writing-a-client.md."""

import asyncio
import time
from collections import OrderedDict, deque
from collections.abc import Hashable
from typing import NamedTuple

from almanac._core.errors import AlmanacError, NotSentError
from almanac._transport.retry import CONCLUSIVE

# A window is measured in bytes of requests. Each call also counts as _CALL_BYTES, which stands for
# its CPU time and its response.
_CALL_BYTES = 1 << 10
_MIN_LIMIT, _INITIAL_LIMIT, _MAX_LIMIT = 8 << 10, 1 << 20, 32 << 20
# On average, the calls may take this much longer than twice the base delay.
_QUEUE_DELAY = 0.4
# This is about the longest delay of a cluster that works and is not overloaded.
_MAX_TARGET = 5.0
# A full window doubles at this interval while its calls see no queue.
_STALL_INTERVAL = 1.0
# A call must have this many target delays left when it is sent, or it would be wasted work.
_RESERVED_DELAYS = 4
# These bound what the calls that pass the queue add to an overload.
_MAX_PASSING, _MAX_PASSING_BYTES = 16, 64 << 10
_REMEDY = (
    "the cluster is overloaded or unavailable: check `almanac cluster status`, "
    "make fewer calls at once, or allow them more time"
)


# A call's share of a window has its size, its deadline, when it entered, the bytes that were in
# flight then, and how long it had waited. It is a plain tuple, because any class would add 2 % to
# the CPU time of a call. The size is 0 if the call has passed the queue.
Place = tuple[int, float, float, int, float]
# A waiting call has its size, its deadline, when it arrived, and the future of its place.
_Waiter = tuple[int, float, float, asyncio.Future[Place | None]]


class _Sample(NamedTuple):
    ahead: int
    delay: float
    ended: float


class Window:
    """Admits calls in order. A call that waits here costs the cluster nothing."""

    def __init__(self) -> None:
        self._limit = float(_INITIAL_LIMIT)
        self._in_flight = 0
        self._waiting: deque[_Waiter] = deque()
        self._kinds: dict[Hashable, OrderedDict[_Waiter, None]] = {}  # the calls in `wait`
        self._passing: dict[Hashable, Place] = {}  # by kind
        self._resuming = 0  # These calls have been admitted, and will run on the next loop turn.
        # The delay without a queue is the lowest since a call last saw none.
        self._base = 0.0
        # This is None unless the last call exceeded the target. Of the calls in a row that did so,
        # it is the one that showed the highest rate.
        self._congestion: _Sample | None = None
        # Before this time, the queue that the last call saw can explain a stall.
        self._congested_until = 0.0
        self._fast_entered = 0.0  # The latest time at which a call entered that then saw no queue.
        # After a late call, the limit grows no further than the ceiling for a while, however fast
        # other ranges are.
        self._ceiling = self._ceiling_until = 0.0
        self._stalled_since: float | None = None
        # This is positive if the calls since the last stall check have taken more than half of the
        # target on average.
        self._excess = 0.0
        self._at_rest = True  # No call waits, and the limit has recovered.
        self._stall_timer: asyncio.TimerHandle | None = None

    @property
    def stalled_for(self) -> float:
        """The time for which waiting calls have seen no progress."""
        return 0 if self._stalled_since is None else time.monotonic() - self._stalled_since

    def batch_bytes(self) -> float:
        """Limit a batch. With the whole window, it would leave all links but one idle."""
        return self._limit / 4

    def try_enter(self, request_bytes: int, deadline: float) -> Place | None:
        """Return a place if one is free, unless the call would overtake an earlier one."""
        ahead = self._in_flight
        if ahead >= self._limit or self._resuming:
            return None
        size = _CALL_BYTES + request_bytes
        self._in_flight = ahead + size
        return size, deadline, time.monotonic(), ahead, 0

    async def wait(self, request_bytes: int, deadline: float, kind: Hashable = None) -> Place:
        """Wait for a place, after `try_enter` has found none."""
        loop, began = asyncio.get_running_loop(), time.monotonic()
        admitted: asyncio.Future[Place | None] = loop.create_future()
        waiter = _CALL_BYTES + request_bytes, deadline, began, admitted
        self._waiting.append(waiter)
        self._kinds.setdefault(kind, OrderedDict())[waiter] = None
        self._pass(kind)
        self._at_rest = False
        if self._stalled_since is None:
            self._stalled_since = began
        if self._stall_timer is None:
            self._schedule_stall_check()
        left = deadline - began
        timer = loop.call_later(left - min(left / 2, _RESERVED_DELAYS * self._target()), _give_up, admitted)
        try:
            place = await admitted
        except asyncio.CancelledError as error:
            if not admitted.cancelled() and (unused := admitted.result()):
                self.leave(unused, error)
            raise
        finally:
            timer.cancel()
            del self._kinds[kind][waiter]
            if not self._kinds[kind]:
                del self._kinds[kind]
            self._pass(kind)
            if admitted.done() and not admitted.cancelled() and admitted.result():
                self._resuming -= 1
                self._admit_waiting()
        if place is None:
            waited = time.monotonic() - began
            message = f"the call was not sent, because it waited {waited:.1f} s behind this client's other calls"
            raise NotSentError("deadline_exceeded", message, _REMEDY)
        return place

    def _pass(self, kind: Hashable) -> None:
        """Let the first call of a kind pass the queue, unless an earlier one is doing so.

        Slow calls can fill a window although the cluster is idle, as when they wait for a rate
        limit. A call that passes takes no share of the limit, and the window learns from it only
        that it has overtaken others.
        """
        if kind in self._passing or len(self._passing) >= _MAX_PASSING or kind not in self._kinds:
            return
        size, deadline, began, admitted = next(iter(self._kinds[kind]))
        if size <= _MAX_PASSING_BYTES and not admitted.done():
            now = time.monotonic()
            self._passing[kind] = 0, deadline, now, 0, now - began
            admitted.set_result(self._passing[kind])
            self._resuming += 1

    def leave(self, place: Place, error: BaseException | None = None) -> None:
        """Free the place of a call that has ended."""
        size, _, entered, ahead, _ = place
        delay = time.monotonic() - entered
        if not size:
            if error is None and delay <= self._target_of(place) / 2:
                self._fast_entered = max(self._fast_entered, entered)
            kind = next(kind for kind, passing in self._passing.items() if passing is place)
            del self._passing[kind]
            self._pass(kind)
            return
        if error is None and delay < _QUEUE_DELAY and self._at_rest:  # A shortcut for nearly all calls.
            if delay < self._base or (ahead < _MIN_LIMIT and self._in_flight - size < _MIN_LIMIT):
                self._base = delay
            if entered > self._fast_entered and delay <= self._base + _QUEUE_DELAY / 2:
                self._fast_entered = entered
            self._in_flight -= size
            return
        if error is None or _measures_queue(error):
            self._stalled_since = time.monotonic() if self._waiting else None
            if self._is_overtaken(place, delay) and not _is_queued(error):
                self._learn_overtaken(place, delay)
            else:
                self._learn(place, delay)
        self._in_flight -= size
        self._admit_waiting()
        if not self._in_flight:
            self._stalled_since = None
        self._at_rest = self._stalled_since is None and not self._congestion and self._limit >= _INITIAL_LIMIT

    def _target(self) -> float:
        return min(2 * self._base + _QUEUE_DELAY, _MAX_TARGET)

    def _target_of(self, place: Place) -> float:
        """Lower the target if time is short: other clients' queues can look like a base delay."""
        _, deadline, entered, _, _ = place
        return min(self._target(), max(_QUEUE_DELAY, (deadline - entered) / 2))

    def _is_overtaken(self, place: Place, delay: float) -> bool:
        """Report whether a later call that saw no queue has ended before a slow one.

        The slow call has then waited for a lock, a rate limit or its own range, so a lower limit
        would only delay the others. That no longer matters if it is late, and has also waited long
        in the window: its callers then ask for more than the range can serve in time.
        """
        _, _, entered, _, waited = place
        starved = _spare_time(place, delay) < 0 and waited > _timeout_of(place) / 10
        return self._fast_entered > entered and delay > self._target_of(place) and not starved

    def _learn_overtaken(self, place: Place, delay: float) -> None:
        size, spare = place[0], _spare_time(place, delay)
        self._excess += size * (delay / self._target_of(place) - 0.5)
        if spare < 0:
            self._set_ceiling(_INITIAL_LIMIT, delay)
        else:
            self._grow(size * spare)

    def _set_ceiling(self, ceiling: float, delay: float) -> None:
        self._ceiling = min(ceiling, _MAX_LIMIT)
        self._ceiling_until = time.monotonic() + max(delay, _STALL_INTERVAL)

    def _grow(self, change: float) -> None:
        if self._waiting or self._limit < _INITIAL_LIMIT:
            ceiling = self._ceiling if time.monotonic() < self._ceiling_until else _MAX_LIMIT
            self._limit = max(self._limit, min(self._limit + change, ceiling))

    def _learn(self, place: Place, delay: float) -> None:
        """Move the limit towards the size at which the average delay equals the target."""
        size, _, entered, ahead, _ = place
        # Later calls may have shared a batch with this one.
        others = max(ahead, self._in_flight - size)
        before = self._congestion
        if before and entered < before.ended:  # It has shared the queue of that call.
            others = max(others, before.ahead)
        # If halving the calls in flight has not helped, the cluster is slow rather than overloaded.
        slow = before and others <= max(before.ahead / 2, _MIN_LIMIT) and delay > 0.75 * before.delay
        if slow or others < _MIN_LIMIT or delay < self._base:
            self._base = delay
        target = self._target_of(place)
        if delay <= target / 2:
            self._fast_entered = max(self._fast_entered, entered)
        elif _spare_time(place, delay) < 0:
            self._set_ceiling(2 * (ahead + size) * target / delay, delay)
        change = size * (1 - delay / target)
        self._excess += size / 2 - change

        if delay > target:
            self._congested_until = time.monotonic() + delay
            if not before or ahead / delay > before.ahead / before.delay:
                self._congestion = _Sample(ahead, delay, entered + delay)
            # The unused part of the limit has never been tested.
            self._limit = max(min(self._limit, self._in_flight) + change, _MIN_LIMIT)
            return
        self._congestion = None
        if before and slow:
            self._limit = max(self._limit, before.ahead)
        self._grow(change)

    def _schedule_stall_check(self) -> None:
        self._excess = 0
        self._stall_timer = asyncio.get_running_loop().call_later(_STALL_INTERVAL, self._check_stall)

    def _check_stall(self) -> None:
        """Keep calls that wait for a lock or a failed node from blocking the others.

        Soon after a sign of overload, only one call tests whether that is the cause of a stall.
        """
        self._stall_timer = None
        if not self._waiting:
            return
        stalled = self._excess <= 0
        if stalled and self._congestion and time.monotonic() < self._congested_until:
            self._admit_next()
        elif stalled:
            self._grow(self._limit)
            self._admit_waiting()
        self._schedule_stall_check()

    def _admit_waiting(self) -> None:
        while self._waiting and self._in_flight < self._limit:
            self._admit_next()

    def _admit_next(self) -> None:
        """Admit the first call that has not given up, if there is one."""
        while self._waiting:
            size, deadline, began, admitted = self._waiting.popleft()
            if not admitted.done():
                now = time.monotonic()
                admitted.set_result((size, deadline, now, self._in_flight, now - began))
                self._in_flight += size
                self._resuming += 1
                return


def _timeout_of(place: Place) -> float:
    """Return the time that a call had when it arrived."""
    _, deadline, entered, _, waited = place
    return max(waited + deadline - entered, 1e-9)


def _spare_time(place: Place, delay: float) -> float:
    """Return a share that falls from 1 to 0 at a third of a call's time. After that, it is late."""
    _, _, _, _, waited = place
    return 1 - (waited + delay) / (_timeout_of(place) / 3)


def _measures_queue(error: BaseException) -> bool:
    """Report whether the cluster has executed a failed call, or has said that it is queued.

    A window learns from no other failure, because an unavailable range is no reason to delay other
    calls.
    """
    return isinstance(error, AlmanacError) and (error.reason in CONCLUSIVE or _is_queued(error))


def _is_queued(error: BaseException | None) -> bool:
    return isinstance(error, AlmanacError) and error.reason == "unknown_outcome" and error.retry_after is not None


def _give_up(admitted: asyncio.Future[Place | None]) -> None:
    if not admitted.done():
        admitted.set_result(None)

"""Applies time limits to the functions of steps, and reports slow steps that have none."""

import asyncio
import logging
import math
import time
from collections.abc import Awaitable, Callable
from typing import Any

from almanac._worker import executor
from almanac._worker.consumer import ABANDON_DELAY
from almanac._workflows.calls import StepCall
from almanac._workflows.record import Record
from almanac._workflows.replay import Replay

logger = logging.getLogger("almanac")

_GRACE = ABANDON_DELAY
_WATCH_INTERVAL = 1
_SLOW_STEP = 600
_SLOW_REQUEST = 10


class TimeLimits:
    """The running functions of one attempt's steps."""

    def __init__(self, record: Record, replay: Replay, *, on_threads: bool) -> None:
        self._record = record
        self._replay = replay
        self._job = record.job
        self._on_threads = on_threads
        self._starts: dict[StepCall, float] = {}  # oldest first
        self._last_end = -math.inf
        self._invocations: dict[StepCall, _Invocation] = {}  # of the steps to which a limit applies
        self._abandoned: dict[StepCall, asyncio.Future[Any]] = {}
        self._watcher: asyncio.TimerHandle | None = None
        self._requested_at = math.inf  # when the watcher first saw a cancel or a stop
        self._reported: set[StepCall] = set()
        self._job._limit_start = self._job_limit_start
        self._job._on_timeout = self._on_job_timeout

    async def apply(self, call: StepCall, function: Awaitable[Any]) -> Any:
        """Return the function's value. Raise TimeoutError if it ignores a time limit."""
        self._starts[call] = time.monotonic()
        if call.timeout is None:
            self._watch()
        try:
            if call.timeout is None and self._job._limits.timeout is None:
                return await function
            return await self._await_within_limits(call, asyncio.ensure_future(function))
        finally:
            del self._starts[call]
            self._last_end = time.monotonic()

    def exceeded(self, call: StepCall) -> str:
        """Describe the limit that a step has exceeded while it ran, or return an empty string."""
        return self._job._step_timeouts.get(self._record.io.idempotency_key(call.id), "")

    def is_stuck(self, call: StepCall) -> bool:
        """Report whether a step is abandoned, and its function still runs."""
        return call in self._abandoned and not self._abandoned[call].done()

    def close(self) -> None:
        if self._watcher:
            self._watcher.cancel()

    async def _await_within_limits(self, call: StepCall, function: asyncio.Future[Any]) -> Any:
        invocation = _Invocation(function)
        self._invocations[call] = invocation
        if call.timeout is not None:
            invocation.call_later(call.timeout, self._on_step_timeout, call)
        try:
            return await invocation
        finally:
            del self._invocations[call]

    def _job_limit_start(self) -> float:
        """The workflow's limit counts from the start of the oldest step without one of its own."""
        for call, start in self._starts.items():
            if call.timeout is None:
                return start
        return time.monotonic() if self._starts else self._last_end

    def _on_job_timeout(self) -> None:
        """The worker cancels the handler, which passes that on to the steps."""
        for call in self._invocations:
            self._expire(call, self._job._timeout_error)

    def _on_step_timeout(self, call: StepCall) -> None:
        if self.exceeded(call):  # A second cancel would interrupt the function's cleanup.
            return
        self._expire(call, f"the step exceeded its time limit of {call.timeout:g} s")
        if not self._on_threads:
            executor.probe()
            self._invocations[call].cancel()

    def _expire(self, call: StepCall, message: str) -> None:
        self._job._step_timeouts.setdefault(self._record.io.idempotency_key(call.id), message)
        self._invocations[call].call_later(_GRACE, self._abandon, call)

    def _abandon(self, call: StepCall) -> None:
        logger.error('%r abandons "%s", which has ignored its time limit, and may still run', self._job, call.id)
        invocation = self._invocations[call]
        invocation.set_exception(TimeoutError(self.exceeded(call)))
        self._abandoned[call] = invocation.function
        self._job._abandon(invocation.function)

    def _watch(self) -> None:
        """All steps share one timer, because a timer for each would slow down short ones."""
        if not self._watcher:
            self._watcher = asyncio.get_running_loop().call_later(_WATCH_INTERVAL, self._report_slow_steps)

    def _report_slow_steps(self) -> None:
        self._watcher = None
        now = time.monotonic()
        request = self._waiting_request()
        self._requested_at = min(self._requested_at, now) if request else math.inf
        for call, start in self._starts.items():
            if call.timeout is not None or call in self._reported:
                continue
            if now - start >= _SLOW_STEP:
                self._report(call, "has run for ten minutes")
            elif now - max(start, self._requested_at) >= _SLOW_REQUEST:
                self._report(call, f"has delayed {request} for ten seconds")
            else:
                self._watch()

    def _waiting_request(self) -> str:
        if self._record.cancelling and not self._replay.cancelled:
            return "a cancel"
        return "the worker's stop" if self._job._is_stopping() else ""

    def _report(self, call: StepCall, what: str) -> None:
        self._reported.add(call)
        logger.warning(
            '%r waits for "%s", which %s; give it a time limit with flow.using(timeout=...)', self._job, call.id, what
        )


class _Invocation(asyncio.Future[Any]):
    """Behaves like the future of a step's function, but can end before that function does."""

    def __init__(self, function: asyncio.Future[Any]) -> None:
        super().__init__()
        self.function = function
        function.add_done_callback(self._copy_end)

    def call_later(self, delay: float, callback: Callable[[StepCall], None], call: StepCall) -> None:
        """Call `callback` after the delay, unless the function has ended or is abandoned."""

        def fire() -> None:
            if not self.done() and not self.function.done():
                callback(call)

        timer = self.get_loop().call_later(delay, fire)
        self.add_done_callback(lambda _: timer.cancel())

    def cancel(self, msg: object = None) -> bool:
        return not self.done() and self.function.cancel(msg)

    def _copy_end(self, function: asyncio.Future[Any]) -> None:
        if self.done():
            return
        if function.cancelled():
            super().cancel()
        elif (error := function.exception()) is not None:
            self.set_exception(error)
        else:
            self.set_result(function.result())

"""The retry rules of clients/writing-a-client.md."""

import asyncio
import enum
import random
import time

from almanac._core.errors import (
    AlmanacError,
    EndpointError,
    NotSentError,
    ProxyError,
    UnknownOutcomeError,
    unknown_outcome,
)

_ALWAYS = {"not_leader", "busy", "uninitialized"}
_IF_REPEATABLE = {"unavailable", "stopped", "unknown_outcome", "range_not_found", "wrong_range", "restamp", "locked"}
FAIL_OVER = {"uninitialized", "unavailable", "stopped", "unknown_outcome", "range_not_found"}
TRANSIENT = _ALWAYS | _IF_REPEATABLE | {"deadline_exceeded"}
_OUTAGE = TRANSIENT | {"disk_full", "quota_exceeded", "rate_limited", "window_full"}
# These reasons prove that no earlier attempt of a write took effect either.
CONCLUSIVE = {"invalid_argument", "compare_failed", "conflict", "item_refused", "compacted", "future_revision"}
# Polling again cannot succeed until the application or an operator has changed something.
_FATAL = {"invalid_argument", "not_found", "unauthenticated", "permission_denied", "misconfigured", "closed"}
# How long a call that may need an unavailable range holds up the jobs of the others.
RANGE_PATIENCE = 5


class Effect(enum.Enum):
    """What a second execution of a call would do."""

    READ = enum.auto()
    IDEMPOTENT_WRITE = enum.auto()
    """A write that has a request ID, or that is harmless to repeat."""
    WRITE = enum.auto()


def backoff(failures: int) -> float:
    """Return a delay in seconds that doubles from 10 ms to 1 s, with jitter."""
    return min(0.01 * 2.0 ** min(failures, 7), 1.0) * random.uniform(0.5, 1.0)


def is_outage(error: AlmanacError) -> bool:
    """Report whether waiting may cure an error, which then is not the failure of a job."""
    reason = error.refused.reason or error.refused.outcome if error.refused else error.reason
    return reason in _OUTAGE or isinstance(error, ProxyError)


def stops_worker(error: AlmanacError, *, polled: bool) -> bool:
    """Report whether a worker ends with an error, instead of waiting for the cluster."""
    if polled:
        return error.reason in _FATAL and not isinstance(error, ProxyError)
    # Until a poll has succeeded, an error of TLS, of a proxy or of an earlier release suggests
    # a wrong configuration.
    return error.reason in _FATAL or error.reason == "unimplemented" or isinstance(error, EndpointError)


class Retry:
    """The state of one call across its attempts.

    A patient call waits for rate limits, because it would lose its progress by failing.
    """

    def __init__(self, effect: Effect, timeout: float, *, patient: bool = False) -> None:
        self.effect = effect
        self.deadline = time.monotonic() + timeout
        self.patient = patient
        self.failures = 0
        self._last: AlmanacError | None = None
        self.logged_in_again = False
        self.ambiguous: AlmanacError | None = None
        """The error of an attempt that may have taken effect."""

    @property
    def remaining(self) -> float:
        return self.deadline - time.monotonic()

    async def after(self, error: AlmanacError) -> None:
        """Wait until the next attempt may start, or raise the call's final error."""
        if self._last and isinstance(error, NotSentError) and error.reason == "deadline_exceeded":
            # The backoff has overrun the deadline, so the previous attempt knows the cause.
            raise final_error(self._last, self.ambiguous)
        if isinstance(error, UnknownOutcomeError):
            if self.effect is Effect.READ:
                error = AlmanacError("unavailable", error.message)
            else:
                self.ambiguous = error
        delay = backoff(self.failures) + (error.retry_after.total_seconds() if error.retry_after else 0)
        if not self._allows(error) or delay >= self.remaining:
            raise final_error(error, self.ambiguous)
        self.failures += 1
        self._last = error
        await asyncio.sleep(delay)

    def _allows(self, error: AlmanacError) -> bool:
        if isinstance(error, NotSentError) or error.reason in _ALWAYS:
            return True
        if error.reason == "rate_limited":
            return self.patient or self.ambiguous is not None
        if self.effect is Effect.WRITE:
            return False
        # Only the attempt has timed out. One that started in the call's last second would probably
        # be cut off, which turns a definite failure into an unknown outcome.
        return error.reason in _IF_REPEATABLE or (error.reason == "deadline_exceeded" and self.remaining > 1)


def final_error(last: AlmanacError, ambiguous: AlmanacError | None) -> AlmanacError:
    """Return an error that claims no more than is known about all attempts of a write."""
    if ambiguous is None or isinstance(last, UnknownOutcomeError) or last.reason in CONCLUSIVE:
        return last
    error = unknown_outcome(f"{ambiguous.message}; after that: {last.message}")
    error.__cause__ = last
    return error

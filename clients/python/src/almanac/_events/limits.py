"""The limits of a job that its worker enforces, because they can differ within a group."""

import random
from dataclasses import dataclass, replace

MAX_DELAY_MS = 365 * 86_400_000


@dataclass(frozen=True, slots=True)
class Limits:
    timeout: float | None = None
    attempts: int | None = None
    backoff_ms: int = 0
    max_backoff_ms: int = 0
    has_own_backoff: bool = False  # Otherwise the group chooses the delay.
    declared_attempts: int = 0  # the task's number, if the job has its own

    def with_attempts(self, own: int | None) -> "Limits":
        return replace(self, attempts=own, declared_attempts=self.attempts or 0) if own else self

    def exhausted(self, failures: int) -> bool:
        return self.attempts is not None and failures >= self.attempts

    def delay_ms(self, failures: int) -> int:
        delay = min(self.backoff_ms << min(failures - 1, 64), self.max_backoff_ms)
        jitter = random.uniform(0.8, 1.2)  # as in a group's own backoff
        return min(round(delay * jitter), MAX_DELAY_MS)


NO_LIMITS = Limits()

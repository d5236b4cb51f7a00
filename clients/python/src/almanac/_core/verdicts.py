"""The exceptions with which a handler decides its job's fate, or learns of it."""

from datetime import timedelta
from typing import TypeGuard

from almanac._core.values import Duration, delay_ms, duration_ms

_MAX_SNOOZE = timedelta(days=365)


class Snooze(Exception):
    """Raise it in a handler to run the job again after up to 365 days. It is not a failure."""

    _almanac_snooze = True

    def __init__(self, delay: Duration) -> None:
        super().__init__(delay)
        self.delay_ms = delay_ms(delay)
        if self.delay_ms > duration_ms(_MAX_SNOOZE):
            raise ValueError(f"a snooze must not exceed {_MAX_SNOOZE.days} days; publish a new event instead")


class GiveUp(Exception):
    """Raise it in a handler to move the job to the dead-letter queue at once.

    Unlike any other dead job of an ordered group, that one does not block its key.
    """

    _almanac_give_up = True


class JobLost(Exception):
    """The worker no longer holds the job, so the handler should end."""


class Suspended(BaseException):
    """The job continues later, so the handler must end. Catching it changes nothing."""


def is_snooze(error: BaseException) -> TypeGuard[Snooze]:
    """Unlike `isinstance`, it accepts the class of a vendored or reloaded copy of the package."""
    return hasattr(type(error), "_almanac_snooze")


def is_give_up(error: BaseException) -> bool:
    return hasattr(type(error), "_almanac_give_up")


def is_interruption(error: BaseException) -> bool:
    """Report whether an exception ends an attempt without failing it."""
    return is_snooze(error) or isinstance(error, Suspended | JobLost)

"""The exceptions with which a handler decides its job's fate, or learns of it."""

from datetime import timedelta
from typing import TypeGuard

from almanac._core.errors import causes_of
from almanac._core.values import Duration, delay_ms, duration_ms

_MAX_DELAY = timedelta(days=365)


class Snooze(Exception):
    """Raise it in a handler to run the job again after up to 365 days. It is not a failure."""

    _almanac_snooze = True

    def __init__(self, delay: Duration) -> None:
        super().__init__(delay)
        self.delay_ms = _bounded_ms("a snooze", delay)


class Retry(Exception):
    """Raise it in a handler or a step to fail, and to wait up to 365 days instead of the backoff.

    It uses up an attempt, like any error. With `raise Retry(delay) from error`, or in an `except`
    block, the job stores that other error.
    """

    _almanac_retry = True

    def __init__(self, delay: Duration) -> None:
        super().__init__(delay)
        self.delay_ms = _bounded_ms("the delay of a retry", delay)

    def __str__(self) -> str:
        return f"the attempt has failed, and has asked for a retry in {self.delay_ms / 1000:g} s"


class GiveUp(Exception):
    """Raise it in a handler to move the job to the dead-letter queue at once.

    Unlike any other dead job of an ordered group, that one does not block its key.
    """

    _almanac_give_up = True


class JobLost(Exception):
    """The worker no longer holds the job, so the handler should end."""


class Suspended(BaseException):
    """The job continues later, so the handler must end. Catching it changes nothing."""


def _bounded_ms(what: str, delay: Duration) -> int:
    milliseconds = delay_ms(delay)
    if milliseconds > duration_ms(_MAX_DELAY):
        raise ValueError(f"{what} must not exceed {_MAX_DELAY.days} days; publish a new event instead")
    return milliseconds


def is_snooze(error: BaseException) -> TypeGuard[Snooze]:
    """Unlike `isinstance`, it accepts the class of a vendored or reloaded copy of the package."""
    return hasattr(type(error), "_almanac_snooze")


def is_retry(error: BaseException) -> TypeGuard[Retry]:
    return hasattr(type(error), "_almanac_retry")


def without_retry(error: BaseException) -> BaseException:
    """Return the error that describes a failure, which for a `Retry` is its cause."""
    for cause in causes_of(error):
        is_from_none = cause.__suppress_context__ and cause.__cause__ is None
        if is_from_none or not is_retry(cause):
            break
    return cause


def is_give_up(error: BaseException) -> bool:
    return hasattr(type(error), "_almanac_give_up")


def is_interruption(error: BaseException) -> bool:
    """Report whether an exception ends an attempt without failing it."""
    return is_snooze(error) or isinstance(error, Suspended | JobLost)

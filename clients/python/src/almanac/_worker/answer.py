"""Turns the way in which a handler has ended into the worker's answer."""

import asyncio
import logging
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

from almanac import api
from almanac._core.verdicts import GiveUp, JobLost, Snooze, Suspended, is_retry, is_snooze, without_retry
from almanac._events import records
from almanac._events.job import Job
from almanac._steps.async_job import AsyncJob
from almanac._worker.failures import describe, gives_up, place_of
from almanac._worker.updater import Update

logger = logging.getLogger("almanac")


def answer(job: AsyncJob, handler: asyncio.Task[bytes | None]) -> Update:
    """Return the update that ends a delivery, and log any failure."""
    if job._continues_after_timeout:
        return answer_error(job, Snooze(0))
    if job._timeout_error:
        return _failure(job, job._timeout_error, hopeless=False)
    error = asyncio.CancelledError() if handler.cancelled() else handler.exception()
    attempt = job._attempt
    if attempt and attempt.suspension:
        for discarded in leaves(error):
            if not isinstance(discarded, Suspended | asyncio.CancelledError | HandlerFailure):
                logger.error("%r failed after its suspension, and still sleeps", job, exc_info=discarded)
        return attempt.suspension
    if attempt and error is None:
        error = attempt.refusal
    elif error is not None:
        error = unwrap(error, attempt.failure if attempt else None)
    if error is not None:
        return answer_error(job, error)
    if attempt and attempt.failure is not None:
        logger.warning("%r succeeds although a step has failed", job, exc_info=attempt.failure)
    if job._acked_by == "record":
        return api.RecordWrite(
            delivery_id=job._delivery.id,
            action=api.RECORD_ACTION_FINISH,
            value=handler.result(),
            finish=attempt.finish if attempt else None,
        )
    return api.DeliveryUpdate(id=job._delivery.id, action=api.DELIVERY_ACTION_ACK)


def warn_of_unread_signals(job: AsyncJob) -> None:
    """Call it once a finish has ended the job, instead of restarting it."""
    if job._attempt and job._attempt.unread_signals > 0:
        logger.warning(
            "%r has returned with unread signals (%d), which are lost; receive them first, or use signal_or_start",
            job,
            job._attempt.unread_signals,
        )


def answer_error(job: Job, error: BaseException) -> api.DeliveryUpdate:
    update = partial(api.DeliveryUpdate, id=job._delivery.id)
    if is_snooze(error):
        return update(action=api.DELIVERY_ACTION_SNOOZE, duration_ms=error.delay_ms)
    if _reports_loss(job, error):
        if job.lost and not job._acked:
            logger.warning("%r was lost before its handler finished", job)
        return update(action=api.DELIVERY_ACTION_RELEASE)
    if job._blocked and isinstance(error, JobLost | asyncio.CancelledError):
        error = JobLost("the event loop was blocked, so the worker could not extend the job's deadline")
    failure = error if isinstance(error, HandlerFailure) else HandlerFailure(job, error)
    if _is_interrupted(job) and not failure.hopeless:  # The job itself has not failed.
        return update(action=api.DELIVERY_ACTION_RELEASE)
    return _failure(job, failure.summary, hopeless=failure.hopeless, delay_ms=failure.delay_ms)


def is_final(job: Job, error: BaseException) -> bool:
    """Report whether the worker makes the job dead if its handler ends with this error."""
    if job._continues_after_timeout:
        return False
    if job._timeout_error:
        return job._is_out_of_attempts
    error = unwrap(error)
    if is_snooze(error) or isinstance(error, Suspended) or _reports_loss(job, error):
        return False
    return gives_up(job, error) or (job._is_out_of_attempts and not _is_interrupted(job))


def _is_interrupted(job: Job) -> bool:
    """A blocked event loop is a failure instead, or it could repeat forever."""
    return job.lost and not job._blocked


def _reports_loss(job: Job, error: BaseException) -> bool:
    if isinstance(error, JobLost):
        return not job._blocked
    return isinstance(error, asyncio.CancelledError) and _is_interrupted(job)


def encode_result(value: object) -> bytes:
    with storing_result():
        return records.encode("the job's result", value)


@contextmanager
def storing_result() -> Iterator[None]:
    """Give up on an error, because a retry would repeat finished work only to fail again."""
    try:
        yield
    except Exception as error:
        raise GiveUp(f"the handler has finished, but its result is unusable: {error}") from error


def unwrap(error: BaseException, step_failure: Exception | None = None) -> BaseException:
    """Take a step's failure, or the only error, out of the exception of a `TaskGroup`."""
    errors = leaves(error)
    if step_failure is not None and step_failure in errors:
        return step_failure
    return errors[0] if len(errors) == 1 else error


def leaves(error: BaseException | None) -> list[BaseException]:
    # On Python 3.10, applications get their groups from a backport.
    module = sys.modules.get("builtins" if sys.version_info >= (3, 11) else "exceptiongroup")
    group: Any = getattr(module, "BaseExceptionGroup", ())
    if isinstance(error, group):
        return [leaf for inner in error.exceptions for leaf in leaves(inner)]
    return [] if error is None else [error]


def _failure(job: Job, error: str, *, hopeless: bool, delay_ms: int = 0) -> api.DeliveryUpdate:
    if hopeless or job._is_out_of_attempts:
        return api.DeliveryUpdate(
            id=job._delivery.id, action=api.DELIVERY_ACTION_GIVE_UP, error=error, exhausted=not hopeless
        )
    if not delay_ms and job._limits.has_own_backoff:
        delay_ms = job._limits.delay_ms(job.failures + 1)
    return api.DeliveryUpdate(id=job._delivery.id, action=api.DELIVERY_ACTION_NACK, error=error, duration_ms=delay_ms)


class HandlerFailure(Exception):
    """Logs and describes a handler's error. That runs application code on the calling thread."""

    def __init__(self, job: Job, error: BaseException) -> None:
        self.place = place_of(job, error) + job._error_note
        logger.error("%r failed%s", job, self.place, exc_info=error)
        self.hopeless = gives_up(job, error)
        self.summary = describe(without_retry(error), self.place)
        # In a nack, 0 stands for the backoff.
        self.delay_ms = max(error.delay_ms, 1) if is_retry(error) else 0

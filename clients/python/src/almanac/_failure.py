"""Classifies the error of a handler, and describes it for the cluster."""

from almanac._job import GiveUp, Job
from almanac._records import is_over_limit


def gives_up(job: Job, error: BaseException) -> bool:
    """Report whether a failure makes a dead letter at once.

    A step that has exceeded a limit counts even if the handler has replaced its error.
    """
    errors = [error, *(failure for _, failure in job._failed_steps)]
    return isinstance(error, GiveUp) or any(map(is_over_limit, errors))

"""A placeholder for the task of a cancelled pending job, whose event is deleted."""

from functools import update_wrapper
from typing import NoReturn

from django.tasks import Task, task

from almanac import GiveUp


def withdrawn_task(backend: str, queue: str) -> Task:
    placeholder: Task = task(withdrawn, backend=backend, queue_name=queue)
    # Django's constructor accepts only a plain function.
    object.__setattr__(placeholder, "func", update_wrapper(_AnyFunction(), withdrawn))
    return placeholder


def withdrawn() -> NoReturn:
    raise GiveUp("the task of a job that was cancelled before it was due is not known")


class _AnyFunction:
    """Equals every function, because `Task.get_result` rejects the result of another one."""

    def __call__(self) -> NoReturn:
        withdrawn()

    def __eq__(self, other: object) -> bool:
        return callable(other)

    def __hash__(self) -> int:
        return 0

"""Declares workflows as Django's tasks, so that they share their settings and results."""

import inspect
from collections.abc import Callable
from functools import partial, wraps
from typing import Any, Concatenate, overload

from django.tasks import DEFAULT_TASK_BACKEND_ALIAS, DEFAULT_TASK_QUEUE_NAME, Task, task
from django.tasks.exceptions import InvalidTask

from almanac import Flow
from almanac._core.callbacks import check_handler
from almanac._core.signatures import without_flow
from almanac._events.job import WORKFLOW_PREFIX

_Function = Callable[Concatenate[Flow, ...], object]

_WORKFLOW = "_almanac_workflow"


@overload
def workflow(function: _Function, *, queue_name: str = ..., backend: str = ...) -> Task: ...
@overload
def workflow(*, queue_name: str = ..., backend: str = ...) -> Callable[[_Function], Task]: ...
def workflow(
    function: _Function | None = None,
    *,
    queue_name: str = DEFAULT_TASK_QUEUE_NAME,
    backend: str = DEFAULT_TASK_BACKEND_ALIAS,
) -> Any:
    """Like `django.tasks.task`, but for a function whose first parameter is an `almanac.Flow`."""
    if function is None:
        return partial(workflow, queue_name=queue_name, backend=backend)
    if inspect.iscoroutinefunction(function):
        raise InvalidTask("A workflow must not be async. Call asynchronous code in a step, with async_to_sync.")
    check_handler(function, blocking=True)
    without_flow(function)  # It checks the first parameter.

    @wraps(function)
    def refuse(*_: object, **__: object) -> None:
        raise TypeError(f"the workflow {function.__name__} runs only in a worker of AlmanacBackend")

    setattr(refuse, _WORKFLOW, function)
    return task(refuse, queue_name=queue_name, backend=backend)


def workflow_of(task: Task) -> _Function | None:
    """Return the function of a task that is a workflow."""
    return getattr(task.func, _WORKFLOW, None)


def header_of(task: Task) -> str:
    path: str = task.module_path
    return WORKFLOW_PREFIX + path if workflow_of(task) else path

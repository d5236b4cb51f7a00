"""Turns a job of a queue into the call of its task, inside the client's middleware."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from functools import partial
from typing import Any, TypeVar

from almanac._core.callbacks import call_async, call_blocking
from almanac._core.verdicts import GiveUp, Snooze
from almanac._events.job import Job
from almanac._events.limits import NO_LIMITS
from almanac._steps.async_job import AsyncJob
from almanac._tasks.codec import Codec
from almanac._tasks.conversion import Converter
from almanac._tasks.format import GROUP
from almanac._tasks.settings import QueueSpec
from almanac._worker.answer import encode_result, is_final, storing_result
from almanac._worker.source import Source
from almanac._workflows.calls import Reading

J = TypeVar("J", bound=Job)

logger = logging.getLogger("almanac")

_MAX_UNKNOWN_DELAY = 60

_current_job: ContextVar[Job | None] = ContextVar("almanac_job", default=None)


def current_job(kind: type[J]) -> J:
    if not isinstance(job := _current_job.get(), kind):
        raise RuntimeError("current_job works only in a task that a worker of this kind of client runs")
    return job


def check_queues(client: object, queues: Sequence[QueueSpec]) -> None:
    if not queues or len(set(queues)) < len(queues):
        raise ValueError("a worker needs at least one queue, and each only once")
    for queue in queues:
        if queue.client is not client:
            raise ValueError(f"the queue {queue.name!r} belongs to another client")
        if not (queue.tasks or queue.discover):
            raise ValueError(f"the queue {queue.name!r} has no tasks; import the modules that declare them")
        for task in queue.tasks.values():
            task.converter.check()


def source(queue: QueueSpec, handler: Callable[[AsyncJob], Awaitable[object]]) -> Source:
    queue.served = True
    return Source(
        queue.name,
        GROUP,
        partial(_handle, queue, handler),
        queue.limits_of,
        results=True,
        prepare=queue.create if queue.synced_earlier else queue.sync_settings,
        apply_rules=None if queue.synced_earlier else queue.sync_rules,
    )


async def _handle(queue: QueueSpec, handler: Callable[[AsyncJob], Awaitable[object]], job: AsyncJob) -> object:
    rule = queue.unstated_rule_of(job)
    # A run that has stored a step continues, because it may already have had effects.
    if rule and await _is_known(queue, job) and not await job._has_steps():
        # Only the group limits the retries, so that a newer worker with the rule gets the run.
        job._limits = NO_LIMITS
        prune = "manage.py almanac_sync --prune" if queue.discover else "python -m almanac sync MODULE --prune"
        raise RuntimeError(
            f"this worker does not state the cron rule {rule!r} of the queue {queue.name!r}; "
            f"if it is obsolete, run `{prune}` after the deploy"
        )
    return await handler(job)


async def _is_known(queue: QueueSpec, job: Job) -> bool:
    """Django's search for a task imports modules, which must not happen on an event loop."""
    return await asyncio.to_thread(queue.find, job._task_header) is not None


async def run_async(queue: QueueSpec, job: AsyncJob) -> object:
    with _prepared(queue, job, partial(_call_async_task, queue, job), _call_async_middleware) as call:
        return await call()


def run_blocking(queue: QueueSpec, job: Job, shared: AsyncJob) -> object:
    """`job` is the blocking form of `shared`."""
    with _prepared(queue, job, partial(_call_blocking_task, queue, shared), _call_blocking_middleware) as call:
        return call()


@contextmanager
def _prepared(
    queue: QueueSpec, job: Job, call: Callable[[], Any], invoke: Callable[[Any, Job, Any], Any]
) -> Iterator[Callable[[], Any]]:
    for middleware in reversed(queue.client._middleware):
        call = partial(invoke, middleware, job, call)
    token = _current_job.set(job)
    try:
        yield call
    finally:
        _current_job.reset(token)


async def _call_async_middleware(
    middleware: Callable[[Job, Any], Awaitable[object]], job: Job, inner: Callable[[], Awaitable[object]]
) -> object:
    async def call_next() -> object:
        with _classifying_error(job):
            return await inner()

    return await call_async(partial(middleware, job), call_next)


def _call_blocking_middleware(
    middleware: Callable[[Job, Any], object], job: Job, inner: Callable[[], object]
) -> object:
    def call_next() -> object:
        with _classifying_error(job):
            return inner()

    return call_blocking(partial(middleware, job), call_next)


@contextmanager
def _classifying_error(job: Job) -> Iterator[None]:
    """Make `last_attempt` describe the error that a middleware receives."""
    job._error_is_final = None  # Middleware may call the task again.
    try:
        yield
    except BaseException as error:
        job._error_is_final = is_final(job, error)
        raise
    job._error_is_final = None  # An inner middleware may have handled an error.


async def _call_async_task(queue: QueueSpec, job: AsyncJob) -> object:
    call, converter = _bind_task(queue, job)
    return _result_of(queue, job, converter, await call_async(call, None))


def _call_blocking_task(queue: QueueSpec, shared: AsyncJob) -> object:
    call, converter = _bind_task(queue, shared)
    return _result_of(queue, shared, converter, call_blocking(call, None))


def _result_of(queue: QueueSpec, job: AsyncJob, converter: Converter, value: object) -> object:
    """Raise the error with which the worker would fail the job, so that middleware sees it."""
    job._raise_if_halted()
    with storing_result():
        result = converter.dump_result(value)
    if queue.client._middleware:  # The worker encodes it again, because middleware may change it.
        encode_result(result)
    return result


def _bind_task(queue: QueueSpec, job: AsyncJob) -> tuple[Callable[[None], Any], Converter]:
    if not job.task:
        raise GiveUp("the job has no header `task`")
    task = queue.find(job._task_header)
    if not task:
        delay = min(2 ** min(job.attempt - 1, 10), _MAX_UNKNOWN_DELAY)
        kind = "workflow" if job.is_workflow else "task"
        logger.warning("%r is snoozed for %d s, because this worker has no %s %r", job, delay, kind, job.task)
        raise Snooze(delay)
    if job.is_workflow:  # Its arguments may be in its history.
        return lambda _: task.run(), task.converter
    codec = Codec(job.task, task.function, task.converter)
    try:
        args, kwargs = codec.load_job(job)
    except GiveUp:
        if not (job._attempt and job._attempt.steps):
            raise
        # A worker of 0.5.0 may have accepted these arguments, and the job has had effects.
        args, kwargs = codec.with_reading(Reading(is_strict=False)).load_job(job)
    return lambda _: task.run(*args, **kwargs), task.converter

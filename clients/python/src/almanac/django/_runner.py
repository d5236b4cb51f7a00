"""Runs Django's tasks in a worker."""

import threading
from collections.abc import Callable, Sequence
from functools import partial

from django import db
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.tasks import Task, TaskContext, TaskResult, TaskResultStatus, task_backends
from django.tasks.signals import task_finished, task_started
from django.utils import timezone
from django.utils.json import normalize_json

from almanac import BlockingJob, GiveUp, Job, Queue
from almanac._blocking.flow import run_workflow
from almanac._core.misuse import mark_misuse
from almanac._core.signatures import check_arguments, without_flow
from almanac._core.verdicts import is_interruption
from almanac._events.job import WORKFLOW_PREFIX
from almanac._tasks.codec import Codec, reading_arguments
from almanac._tasks.conversion import PLAIN
from almanac._tasks.format import decode_arguments
from almanac._tasks.settings import CRON_OPTIONS
from almanac._worker.answer import HandlerFailure, is_final, storing_result, unwrap
from almanac._worker.worker import default_name
from almanac.django import _results
from almanac.django._backend import AlmanacBackend, _DjangoValues
from almanac.django._discovery import find_task
from almanac.django._workflows import header_of, workflow_of

# Threads that import modules with circular imports at the same time can see incomplete ones.
_discovery_lock = threading.Lock()


def get_queues(backend: str = "default") -> list[Queue]:
    """Return the queues of a backend with their tasks, for `almanac_node.serve` in a test."""
    return load(backend, None)[1]


def load(alias: str, names: Sequence[str] | None) -> tuple[AlmanacBackend, list[Queue]]:
    """Return a backend, and some or all of its queues with their tasks declared."""
    backend = task_backends[alias]
    if not isinstance(backend, AlmanacBackend):
        raise ImproperlyConfigured(f"TASKS[{alias!r}]['BACKEND'] must be 'almanac.django.AlmanacBackend'")
    names = names or backend.queue_order
    if not names or len(set(filter(backend._has_queue, names))) < len(names):
        raise ImproperlyConfigured(f"--queues must name distinct queues that TASKS[{alias!r}]['QUEUES'] allows")
    middleware = backend.client._async._middleware
    if _like_a_request not in middleware:
        middleware.insert(0, _like_a_request)
    queues: list[Queue] = [backend.client.queue(name) for name in names]
    for queue in queues:
        if not queue._spec.discover:
            _declare_tasks(backend, queue)
    return backend, queues


def _declare_tasks(backend: AlmanacBackend, queue: Queue) -> None:
    found: dict[str, Callable[..., object]] = {}

    def runner(task: Task) -> Callable[..., object]:
        run = _run_workflow if workflow_of(task) else _run
        return partial(run, backend, task.using(queue_name=queue.name, backend=backend.alias))

    def discover(header: str) -> Callable[..., object] | None:
        if header not in found:
            with _discovery_lock:
                task = find_task(header.removeprefix(WORKFLOW_PREFIX))
                if task and bool(workflow_of(task)) == header.startswith(WORKFLOW_PREFIX):
                    found[header] = runner(task)
        return found.get(header)

    for path, options in backend.options.get("TASKS", {}).items():
        try:
            task = find_task(path)
            if not task or task.module_path != path:
                raise ValueError("no task is defined there")
            if task.queue_name != queue.name:  # It may be enqueued here, but its cron rule is in its own queue.
                options = {name: value for name, value in options.items() if name not in CRON_OPTIONS}
            if "cron" in options:
                check_arguments(_parameters_of(task), [None] * task.takes_context, {})
            run = runner(task)
            queue._spec.add(header_of(task), run, run, PLAIN, options)
        except (TypeError, ValueError) as error:
            raise ImproperlyConfigured(f"TASKS[{backend.alias!r}]['OPTIONS']['TASKS'][{path!r}]: {error}") from error
    queue._spec.site_time_zone = settings.TIME_ZONE or ""
    queue._spec.discover = discover


def _like_a_request(job: BlockingJob, call_next: Callable[[], object]) -> object:
    """Manage the thread's connections, and store an error in the form that `get_result` reads.

    An asynchronous task uses the same connections, because its queries return to this thread.
    """
    job._before_step = _refuse_in_transaction
    db.reset_queries()
    db.close_old_connections()
    try:
        return call_next()
    except BaseException as error:
        if is_interruption(error):
            raise
        failure = HandlerFailure(job, error)
        failure.summary = _results.encode_error(error, failure.place)
        raise failure from None
    finally:
        db.close_old_connections()


def _refuse_in_transaction(step: str) -> None:
    if any(connection.in_atomic_block for connection in db.connections.all(initialized_only=True)):
        error = RuntimeError(
            f"the step {step!r} would count as done even after a rollback; put atomic() inside the step, not around it"
        )
        raise mark_misuse(error)


def _run_workflow(backend: AlmanacBackend, task: Task) -> object:
    """The result keeps the arguments of the enqueue, also after a restart."""
    with reading_arguments(task.module_path):
        args, kwargs = decode_arguments(backend.client.current_job().payload)
    return _run(backend, task, *args, **kwargs)


def _run(backend: AlmanacBackend, task: Task, /, *args: object, **kwargs: object) -> object:
    job = backend.client.current_job()
    result = _results.new(task, _results.id_of(job), args, kwargs)
    now = timezone.now()
    workers = [_results.UNKNOWN_WORKER] * job.failures + [default_name()]
    _results.update(result, status=TaskResultStatus.RUNNING, started_at=now, last_attempted_at=now, worker_ids=workers)
    task_started.send(type(backend), task_result=_results.snapshot(result))
    interruption = None
    try:
        value = _call(result, args, kwargs)
        job._async._raise_if_halted()
        with storing_result():
            value = normalize_json(value)
            outcome = _results.encode_outcome(result, value)
    except BaseException as error:
        _results.update(result, status=TaskResultStatus.READY)
        job._error_is_final = is_final(job, error)  # The receivers of `task_finished` may read it.
        if job._timeout_error or not is_interruption(error):
            _record_error(job, result, error)
            # Its receivers read the exception from `sys.exc_info`.
            task_finished.send_robust(type(backend), task_result=_results.snapshot(result))
            raise
        interruption = error
    if interruption:  # It is no failure, so the receivers must see no exception.
        task_finished.send_robust(type(backend), task_result=_results.snapshot(result))
        raise interruption
    if job.lost:  # The cluster will probably reject the outcome.
        _results.update(result, status=TaskResultStatus.READY)
    else:
        _results.update(result, status=TaskResultStatus.SUCCESSFUL, finished_at=timezone.now(), _return_value=value)
    # The error of a receiver must not repeat a task that has succeeded.
    task_finished.send_robust(type(backend), task_result=_results.snapshot(result))
    return outcome


def _call(result: TaskResult, args: Sequence[object], kwargs: dict[str, object]) -> object:
    task = result.task
    if workflow := workflow_of(task):
        return run_workflow(workflow, Codec(task.module_path, without_flow(workflow), _DjangoValues()))
    if task.takes_context:
        args = TaskContext(task_result=_results.snapshot(result)), *args
    try:
        check_arguments(task.func, args, kwargs)
    except TypeError as error:
        raise GiveUp(f"the arguments of {task.module_path} are invalid: {error}") from None
    try:
        return task.call(*args, **kwargs)
    except Exception as error:
        cause = unwrap(error)
    raise cause


def _parameters_of(task: Task) -> Callable[..., object]:
    workflow = workflow_of(task)
    return without_flow(workflow) if workflow else task.func


def _record_error(job: Job, result: TaskResult, error: BaseException) -> None:
    result.errors.append(_results.describe(error))
    if job.last_attempt:
        _results.update(result, status=TaskResultStatus.FAILED, finished_at=timezone.now())

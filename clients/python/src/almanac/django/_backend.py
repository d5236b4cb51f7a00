"""Enqueues Django's tasks, and reads their results."""

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, TypeVar, cast

from django.core.exceptions import ImproperlyConfigured
from django.db import connections
from django.tasks import Task, TaskResult
from django.tasks.backends.base import BaseTaskBackend
from django.tasks.exceptions import InvalidTask, TaskResultDoesNotExist
from django.tasks.signals import task_enqueued
from django.utils import timezone
from django.utils.json import normalize_json

from almanac import AlmanacError, AsyncHandle, Handle
from almanac import Task as AlmanacTask
from almanac._events.address import Address
from almanac._tasks.conversion import Converter, JsonArguments
from almanac._tasks.format import GROUP
from almanac.django import _results
from almanac.django._atomic import AtomicClient, AtomicHandle, AtomicTask
from almanac.django._commits import find_uncommitted
from almanac.django._discovery import check_findable
from almanac.django._withdrawn import withdrawn_task
from almanac.django._workflows import workflow_of

T = TypeVar("T")

_OPTIONS = "CLIENT", "OUTBOX", "QUEUES", "TASKS"

# Django creates a backend for each thread and each asynchronous context. They share their client.
_clients: dict[str, AtomicClient] = {}


class AlmanacBackend(BaseTaskBackend):
    """The value of BACKEND in the setting TASKS.

    A worker sends `task_started` and `task_finished` for each attempt. The status in the latter is
    READY if the job will run again or is lost, and also when a workflow ends after a cancel. An
    async task occupies a thread too, and has no steps. A time limit interrupts neither kind of
    task.
    """

    supports_defer = True
    supports_async_task = True
    supports_get_result = True

    def __init__(self, alias: str, params: Mapping[str, Any]) -> None:
        super().__init__(alias, params)
        self.outbox: str | None = self.options.get("OUTBOX")
        """The alias of the database through which tasks are enqueued."""
        self.queue_order: list[str] = list(params.get("QUEUES", self.queues))
        key = repr((alias, params))
        self.client = _clients.get(key) or _clients.setdefault(key, self._new_client())

    def validate_task(self, task: Task) -> None:
        super().validate_task(task)
        if len(task.queue_name) > _results.MAX_QUEUE_NAME or ":" in task.queue_name:
            raise InvalidTask(
                f"A queue's name must not have a colon, or more than {_results.MAX_QUEUE_NAME} characters."
            )

    def enqueue(self, task: Task, args: Sequence[object], kwargs: Mapping[str, object]) -> TaskResult:
        def announce(job: Address) -> None:
            task_enqueued.send(type(self), task_result=result_of(job.id))

        # The signal can come at the commit, and must not show later changes of the arguments.
        result_of = partial(_results.new, task, args=normalize_json(args), kwargs=normalize_json(kwargs))
        reference = self._reference(task)
        reference._on_sent = announce
        return result_of(reference.enqueue(*args, **kwargs).id)

    def get_result(self, result_id: str) -> TaskResult:
        """Return a job's result, unless another thread has yet to commit it, or it is gone.

        `errors`, `worker_ids` and `started_at` come from the attempts that the cluster keeps, which
        are the latest ten failed ones and the last one. Each error is cut to 1,024 bytes. `task`
        has no `run_after`. A job that was cancelled before it was due has a placeholder as its
        task, and no arguments. If the arguments and the return value exceed 256 KiB together, the
        arguments expire with the event.

        Other clients see an object whose field `value` is the return value. If middleware or
        another client stores anything else, all of that is the return value.
        """
        job = self._address(result_id)
        # In the other order, the relay could move the job between the two lookups.
        result = self._find_uncommitted(job) or self._find_in_outbox(job) or self._find_in_almanac(job)
        if not result:
            raise TaskResultDoesNotExist(result_id)
        return result

    def handle(self, result_id: str) -> Handle[Any]:
        """Return Almanac's handle of a job, to cancel it, send it a signal or read its progress.

        A cancel or a signal commits with `atomic()`, as an enqueue does. Its outcome is None there,
        and whenever it goes through the outbox. The run of a cron rule has no handle.
        """
        job = self._address(result_id)
        if _results.parse_position(job.id):
            raise ValueError(f"{result_id!r} has no handle, because it identifies its job by position")
        return AtomicHandle(AsyncHandle(self.client._async, job, converter=_DjangoValues()), self.outbox)

    def reference(self, task: Task) -> AlmanacTask[..., Any]:
        """Return Almanac's form of a task or workflow, to prepare a child or to choose a job's ID.

        Its jobs commit with `atomic()`, like those of `enqueue`, but it sends no `task_enqueued`.
        """
        return self._reference(task)

    def _reference(self, task: Task) -> AtomicTask:
        self.validate_task(task)
        check_findable(task)  # Django also validates a task while its module is still being imported.
        at = task.run_after
        if at and timezone.is_naive(at):
            at = timezone.make_aware(at, timezone.get_default_timezone())
        queue = self.client.queue(task.queue_name)
        reference = queue._new_task(task.module_path, None, workflow=bool(workflow_of(task)))
        reference._converter = _DjangoValues()
        return reference.using(at=at)

    def _new_client(self) -> AtomicClient:
        try:
            if unknown := self.options.keys() - _OPTIONS:
                raise ValueError(f"there is no option {min(unknown)!r}; the options are {', '.join(_OPTIONS)}")
            if self.outbox and (self.outbox not in connections or connections[self.outbox].vendor != "postgresql"):
                raise ValueError("OUTBOX must be the alias of a PostgreSQL database")
            client = AtomicClient(**self.options.get("CLIENT", {}))
            client._outbox = self.outbox
            for name, options in self.options.get("QUEUES", {}).items():
                if not self._has_queue(name):
                    raise ValueError(f"the queue {name!r} is not in the backend's QUEUES")
                if options.get("pydantic"):
                    raise ValueError("a queue cannot use Pydantic, because Django's tasks accept only JSON")
                client.queue(name, **options)
        except (TypeError, ValueError) as error:
            raise ImproperlyConfigured(f"TASKS[{self.alias!r}]['OPTIONS']: {error}") from error
        return client

    def _has_queue(self, name: str) -> bool:
        return not self.queues or name in self.queues

    def _address(self, result_id: str) -> Address:
        job = _results.parse_id(result_id)
        if not job or not self._has_queue(job.queue):
            raise TaskResultDoesNotExist(result_id)
        return job

    def _find_uncommitted(self, job: Address) -> TaskResult | None:
        event = find_uncommitted(job)
        if not (event and event.headers):
            return None
        return _results.rebuild(self.alias, job, cast(str, event.headers["task"]), cast(bytes, event.payload))

    def _find_in_outbox(self, job: Address) -> TaskResult | None:
        if not self.outbox:
            return None
        with connections[self.outbox].cursor() as cursor:
            cursor.execute("SELECT task, payload, error FROM almanac.find_task(%s, %s)", [job.queue, job.id])
            row = cursor.fetchone()
        if not row:
            return None
        name, payload, error = row
        result = _results.rebuild(self.alias, job, name, bytes(payload))
        if error:
            _results.set_rejected(result, error)
        return result

    def _find_in_almanac(self, job: Address) -> TaskResult | None:
        ref = _results.parse_position(job.id)
        id = None if ref else job.id
        key = None if ref else job.key  # A result's ID is a handle, which must not find another job.
        # The event comes first, because its ID can expire at the moment when the job succeeds.
        event = _if_found(lambda: self.client.get_event(job.queue, ref, id=id, key=key))
        info = _if_found(lambda: self.client.get_job(job.queue, GROUP, ref, id=id, key=key))
        if not info or info.status in ("unknown", "finished"):
            return None
        if event and "task" in event.headers:
            result = _results.rebuild(self.alias, job, event.headers["task"].decode(errors="replace"), event.payload)
        elif call := _results.stored_call(info):
            result = _results.rebuild(self.alias, job, *call)
        elif info.status == "cancelled":
            result = _results.new(withdrawn_task(self.alias, job.queue), job.id, (), {})
        else:
            return None
        _results.set_state(result, info)
        return result


class _DjangoValues(Converter):
    def dump_arguments(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> JsonArguments:
        return JsonArguments(normalize_json(args), normalize_json(kwargs), unset={})

    def load_result(self, value: object) -> Any:
        return _results.return_value(value)


def _if_found(read: Callable[[], T]) -> T | None:
    try:
        return read()
    except AlmanacError as error:
        if error.reason not in ("not_found", "invalid_argument"):  # A made-up ID can name any partition.
            raise
        return None

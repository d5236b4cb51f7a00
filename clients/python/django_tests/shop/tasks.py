import asyncio
import sys
from contextlib import suppress
from typing import TYPE_CHECKING

from asgiref.sync import sync_to_async
from django.db import connection, transaction
from django.dispatch import receiver
from django.tasks import default_task_backend, task
from django.tasks.signals import task_enqueued, task_finished, task_started

from almanac import Retry, Snooze
from almanac.django import workflow

if TYPE_CHECKING:
    from numbers import Number

signals = {}
last_attempts = {}


@receiver([task_enqueued, task_started, task_finished])
def record(task_result, **_):
    signals.setdefault(task_result.id, []).append([task_result.status, sys.exception() is not None])


@receiver(task_finished)
def record_last_attempt(task_result, **_):
    last_attempts.setdefault(task_result.id, []).append(default_task_backend.client.current_job().last_attempt)


@task
def last_attempts_of(result_id):
    return last_attempts[result_id]


@task
def signals_of(result_id):
    return signals[result_id]


@task
def add(a, b):
    return a + b


@task(takes_context=True)
def fail_until(context, attempt):
    if context.attempt < attempt:
        raise LookupError("é" * 2000)
    return context.task_result.id


@task(takes_context=True)
def refresh(context):
    context.task_result.refresh()
    return [context.task_result.status]


@receiver([task_started, task_finished])
def tamper(task_result, **_):
    if task_result.task.func is refresh.func:
        if task_result.status == "SUCCESSFUL":
            task_result.return_value.clear()
        task_result.args.append(1)
        task_result.worker_ids.clear()
        task_result.refresh()


@task
def database_process():
    with connection.cursor() as cursor:
        return cursor.execute("SELECT pg_backend_pid()").fetchone()[0]


@task
async def database_process_async():
    return await sync_to_async(database_process.func)()


@task
async def snooze_in_task_group():
    async def snooze_once():
        if default_task_backend.client.current_job().attempt == 1:
            raise Snooze(0)

    async with asyncio.TaskGroup() as group:
        group.create_task(snooze_once())


@task
def throttled():
    raise Retry(86_400) from LookupError("too many requests")


@task
def urgent_only():
    return "in time"


@workflow
def approve(flow):
    return flow.receive("approved").value


@task
def step_in_atomic():
    job = default_task_backend.client.current_job()
    job.step("outside", transaction.atomic(database_process.func))
    with transaction.atomic():
        job.step("inside", database_process.func)


@task
def swallow_failed_steps():
    for name in "ab":
        with suppress(Exception):
            default_task_backend.client.current_job().step(name, int, "x")


@task
def unstorable(large):
    return "x" * 300_000 if large else object()


@workflow
def fan_out(flow):
    child = default_task_backend.reference(add)
    total, failure = flow.run_all("sums", [child.prepare(1, 2), child.prepare(1, "2")])
    return total, failure.status


@task(takes_context=True)
def tick(context):
    default_task_backend.client.put("ticked", context.task_result.id)


def negate(n: Number) -> Number:  # Python 3.14 does not evaluate the annotations.
    return -n


negate_task = task(negate)


class Numbers:
    @staticmethod
    @task
    def double(n):
        return 2 * n

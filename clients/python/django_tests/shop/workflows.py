from django.db import connection, transaction
from django.tasks import default_task_backend

from almanac import StepError
from almanac.django import workflow
from shop.tasks import add


@workflow
def order(flow, number):
    try:
        flow.step("ship", int, "x", attempts=2)
    except StepError as error:
        [total] = flow.run_all("sums", [default_task_backend.reference(add).prepare(number, 1)])
        return error.type, flow.receive("reply").value, total


@workflow
def audit(flow):
    with transaction.atomic():
        flow.sleep("inside", 1)


@workflow(queue_name="urgent")
def connect_in_parallel(flow):
    opened = []

    def connect():
        connection.ensure_connection()
        opened.append(connection.connection)

    flow.step("own", connect)
    flow.all({"a": connect, "b": connect})
    return {"own": opened[0].closed, "parallel": [each.closed for each in opened[1:]]}


@workflow
def count_down(flow, number):
    flow.step("count", int)
    return flow.restart(number - 1) if number else "done"

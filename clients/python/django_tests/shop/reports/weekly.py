from django.tasks import task

from shop.reports import time


@task
def weekly_report():
    return time.time()

from django.tasks import task

from shop.reports import time


@task
def daily_report():
    return time.time()

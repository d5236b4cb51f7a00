"""Helpers for the tests of workflows."""

import json

import pytest

from almanac import JobError, api
from almanac._events.address import Address

TIMEOUT = 60


def fail(error=None):
    raise error or LookupError("no stock")


def error_of(handle, status="dead"):
    with pytest.raises(JobError) as raised:
        handle.result(TIMEOUT)
    assert raised.value.status == status
    return raised.value.error


def history_of(client, handle):
    job = Address.parse(str(handle))
    event = api.EventRef(message_id=job.id)
    request = api.RecordsDescribeRequest(topic=job.queue, group="workers", event=event, steps=True)
    return [json.loads(step.value) for step in client.call(api.Records.Describe, request).record.steps]


def retry(client, handle):
    job = Address.parse(str(handle))
    event = api.EventRef(message_id=job.id)
    client.call(api.Jobs.Retry, api.JobsRetryRequest(topic=job.queue, group="workers", event=event))

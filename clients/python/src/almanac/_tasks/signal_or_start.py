"""Delivers a signal to a workflow that may be new, waiting or ended."""

import asyncio
import copy
import itertools
import time
from collections.abc import Mapping
from typing import cast

from almanac import api
from almanac._core.errors import AlmanacError
from almanac._core.published import Published
from almanac._core.values import encode_json
from almanac._events.address import Address
from almanac._events.events import NewEvent, encode_ref
from almanac._tasks.format import GROUP
from almanac._tasks.settings import QueueSpec
from almanac._tasks.unset import read_unset
from almanac._transport.retry import backoff

_MAX_START_BYTES = 255 * 1024


def encode_start(event: NewEvent) -> bytes:
    """Return the arguments with which the node restarts a workflow that has not read the signal."""
    payload = cast(bytes, event.payload)
    unset = read_unset(cast(Mapping[str, bytes], event.headers), payload)
    fields = b'"args":' + payload
    if unset:
        fields += b',"unset":' + encode_json("the unset fields", unset)
    start = b"{" + fields + b"}"
    if len(start) > _MAX_START_BYTES:
        limit = _MAX_START_BYTES
        raise ValueError(f"the arguments of signal_or_start need {len(start)} bytes, but the limit is {limit}")
    return start


async def deliver(queue: QueueSpec, job: Address, event: NewEvent, signal: api.RecordsSignalRequest) -> bool:
    """Enqueue a unique event, and signal its ID's holder. Report whether that existed already.

    Only the answer `late` causes a repetition, because it proves that no signal was stored.
    """
    client = queue.client
    deadline = time.monotonic() + client._session.timeout
    for repeats in itertools.count():
        published = await _enqueue(queue, job, event)
        existed = published.outcome == "duplicate"
        # With the ID instead, a retry after a lost response could signal the next job too.
        holder = encode_ref(published.ref, None, None)
        listens = not existed or await _can_receive(queue, job, holder)
        outcome = await _send(queue, signal, holder) if listens else api.RECORD_OUTCOME_LATE
        if outcome == api.RECORD_OUTCOME_DONE:
            return existed
        if outcome == api.RECORD_OUTCOME_DUPLICATE:  # Only a workflow accepts several signals with one name.
            raise _refusal("already_exists", job, "is not a workflow", "give the workflow another ID")
        pause = backoff(repeats) if repeats else 0
        if time.monotonic() + pause >= deadline:
            break
        await asyncio.sleep(pause)
    message = f"the signal was not stored, because the workflow {job} has ended each time before it arrived"
    raise AlmanacError("deadline_exceeded", message, "make the workflow wait for the signal with flow.receive")


async def _enqueue(queue: QueueSpec, job: Address, event: NewEvent) -> Published:
    try:
        return await queue.use(lambda: queue.client._publish(queue.name, event))
    except AlmanacError as error:
        if error.reason == "invalid_argument":
            # If a dead or cancelling workflow has caused it, this raises the reason for that.
            await _can_receive(queue, job, encode_ref(None, job.id, job.key))
        raise


async def _can_receive(queue: QueueSpec, job: Address, holder: api.EventRef) -> bool:
    """The cluster would store a signal for a dead or cancelling job, which may never read it."""
    request = api.RecordsDescribeRequest(topic=queue.name, group=GROUP, event=holder)
    try:
        record = (await queue.client._session.call(api.Records.Describe, request)).record
    except AlmanacError as error:
        if error.reason != "not_found":
            raise
        return True  # If this client may not create the group, the first worker will.
    if record.status == api.JOB_STATUS_DEAD:
        remedy = "retry it with `almanac event retry`, or free its ID with the handle's cancel(force=True)"
        raise _refusal("workflow_dead", job, "is dead", remedy)
    if record.cancelling:
        raise _refusal("workflow_cancelling", job, "is cancelling", "repeat the call when its cleanup has ended")
    # Another group of the topic can hold the ID of a job that the workers have finished.
    return record.status not in (api.JOB_STATUS_SUCCEEDED, api.JOB_STATUS_FINISHED)


async def _send(queue: QueueSpec, signal: api.RecordsSignalRequest, holder: api.EventRef) -> int:
    request = copy.deepcopy(signal)  # The signal for each job needs a request ID of its own.
    request.event.CopyFrom(holder)
    try:
        response = await queue.client._write(api.Records.Signal, request)
    except AlmanacError as error:
        if error.reason != "not_found":
            raise
        return api.RECORD_OUTCOME_LATE  # The job's retention has ended, or its queue was deleted.
    return response.outcome


def _refusal(reason: str, job: Address, cause: str, remedy: str) -> AlmanacError:
    return AlmanacError(reason, f"the signal was not stored, because the job {job} {cause}", remedy)

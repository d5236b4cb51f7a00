"""Identifies and publishes the children of `run_all`, and reads their records."""

import base64
import dataclasses
import hashlib
import json
import secrets
from collections import Counter, defaultdict, deque
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

from almanac import api
from almanac._core.errors import AlmanacError
from almanac._core.values import encode_key, encode_value
from almanac._events import records
from almanac._events.address import Address
from almanac._events.events import NewEvent
from almanac._events.job import Job
from almanac._transactions.transaction import AsyncTransaction
from almanac._transport.session import Session

_MAX_CHILDREN = 1000
_HASH_BYTES = 6  # Two of 1,000 children collide in one of 500 million calls.
_MIN_PAUSE_MS = 100
_MAX_PAUSE_MS = 60_000
_MAX_AWAITED_CHILDREN = 16


def check_events(events: Sequence[NewEvent]) -> None:
    for event in events:
        if not isinstance(event, NewEvent):
            raise TypeError(f"a child must be a NewEvent, but is {event!r}")
        if event.unique is not None:
            raise ValueError("a child must not have `unique`, because run_all chooses its ID; enqueue it in a step")
        if event.id is not None or event.replace:
            raise ValueError("a child must not have `id` or `replace`, because run_all chooses its ID")


def with_lineage(parent: Job, key: str, events: Sequence[NewEvent]) -> list[NewEvent]:
    """Name the parent, and seed the children's idempotency keys, so that they survive a restore."""
    address = _address_of(parent)
    counts: Counter[str] = Counter()
    marked = []
    for event in events:
        child = hash_of(event)
        lineage = {"almanac-parent": address, "almanac-seed": f"{key}/{child}/{counts[child]}"}
        counts[child] += 1
        marked.append(dataclasses.replace(event, headers={**(event.headers or {}), **lineage}))
    return marked


def publish_events(topic: str, events: Sequence[NewEvent], tx: AsyncTransaction) -> str:
    """Add children to a transaction, and return the prefix of their IDs."""
    if len(events) > _MAX_CHILDREN:
        raise records.over_limit(ValueError(f"run_all takes at most {_MAX_CHILDREN} children, but got {len(events)}"))
    prefix = secrets.token_hex(16)
    for index, event in enumerate(events):
        tx._publish(topic, dataclasses.replace(event, id=f"{prefix}-{index}"))
    return prefix


def pair(stored: Sequence[str], outcomes: list[Any], current: Sequence[str]) -> list[Any]:
    """Arrange the outcomes of stored hashes like the current ones. Equal children pair in order."""
    by_hash: defaultdict[str, deque[Any]] = defaultdict(deque)
    for child, outcome in zip(stored, outcomes, strict=True):
        by_hash[child].append(outcome)
    return [by_hash[child].popleft() for child in current]


def pause_ms(elapsed_ms: int) -> int:
    """Return the time until the next check of children that were published `elapsed_ms` ago."""
    return min(max(elapsed_ms // 2, _MIN_PAUSE_MS), _MAX_PAUSE_MS)


def hash_of(event: NewEvent) -> str:
    """Identify a child. Its due time and its other headers may differ between attempts."""
    payload = encode_value(event.payload)
    with suppress(ValueError, RecursionError):  # A payload need not be JSON.
        payload = json.dumps(json.loads(payload), sort_keys=True, ensure_ascii=False, separators=(",", ":")).encode()
    task = (event.headers or {}).get("task", "")
    digest = hashlib.sha256()
    for part in encode_key(task), encode_key(event.key or b""), payload:
        digest.update(b"%d:%b" % (len(part), part))
    return base64.b64encode(digest.digest()[:_HASH_BYTES]).decode()


def ref_of(prefix: str, index: int, key: bytes) -> api.EventRef:
    return api.EventRef(message_id=f"{prefix}-{index}", ordering_key=key)


def awaited(topic: str, group: str, unfinished: dict[int, api.EventRef]) -> api.AwaitedChildren:
    """Name the children whose ends should wake their parent. The last ones tend to end last."""
    return api.AwaitedChildren(topic=topic, group=group, events=list(unfinished.values())[-_MAX_AWAITED_CHILDREN:])


async def read_ended(
    session: Session, topic: str, group: str, refs: dict[int, api.EventRef]
) -> dict[int, api.JobRecord]:
    """Return the records of the children that have ended and no longer run, by their indexes."""
    ended: dict[int, api.JobRecord] = {}
    while indexes := [index for index in refs if index not in ended]:
        events = [refs[index] for index in indexes]
        request = api.RecordsAwaitRequest(topic=topic, group=group, events=events, wait_ms=0, await_attempts=True)
        response = await session.call(api.Records.Await, request, patient=True)
        ended.update((indexes[record.index], record) for record in response.records)
        if not (response.incomplete and response.records):  # A slow range can wait for the next check.
            break
    return ended


async def read_restored(
    session: Session, topic: str, group: str, refs: dict[int, api.EventRef]
) -> dict[int, api.JobRecord] | None:
    """Like `read_ended`, but return None unless a restore has put the children into this topic."""
    try:
        ended = await read_ended(session, topic, group, refs)
    except AlmanacError as error:
        if error.reason == "not_found":
            return None
        raise
    return None if any(record.status == api.JOB_STATUS_UNKNOWN for record in ended.values()) else ended


def _address_of(job: Job) -> str:
    if job.id:
        return str(Address(job.topic, job.id, job.key))
    return f"{Address(job.topic, '')}//{job.ref.partition}/{job.ref.due_ms}-{job.ref.sequence}"

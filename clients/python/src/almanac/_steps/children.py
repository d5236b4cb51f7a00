"""Publishes the children of `run_all`, and collects their outcomes."""

import base64
import dataclasses
import hashlib
import json
import secrets
from collections import Counter, defaultdict, deque
from collections.abc import Iterable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, TypedDict

from almanac import api
from almanac._core.misuse import marking_misuse
from almanac._core.values import encode_json, encode_key, encode_value
from almanac._core.warnings import warn_once
from almanac._events import records
from almanac._events.address import Address
from almanac._events.events import NewEvent
from almanac._events.job import Job
from almanac._events.records import JobError
from almanac._steps.steps import WAITING, Attempt
from almanac._transactions.transaction import AsyncTransaction
from almanac._transport.session import Session

_MAX_CHILDREN = 1000
_HASH_BYTES = 6  # Two of 1,000 children collide in one of 500 million calls.
_MIN_PAUSE_MS = 100
_MAX_PAUSE_MS = 60_000


class _Identities(TypedDict, total=False):
    hashes: list[str]  # They are missing if 0.2.0 has stored the step, or if the keys fill it.


class Children(_Identities):
    """The value of the publishing step. Later attempts may name another topic or group."""

    original_topic: str
    prefix: str
    keys: list[str]  # as Latin-1, which can represent all bytes


def check(name: str, events: Sequence[NewEvent]) -> None:
    records.check_name(_chunk_name(name, _MAX_CHILDREN))
    check_events(events)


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


async def publish(topic: str, events: Sequence[NewEvent], tx: AsyncTransaction) -> bytes:
    with marking_misuse():
        prefix = publish_events(topic, events, tx)
    keys = [encode_key(event.key or b"").decode("latin-1") for event in events]
    children = Children(original_topic=topic, prefix=prefix, keys=keys)
    with_hashes = encode_json("the children", {**children, "hashes": [hash_of(event) for event in events]})
    if len(with_hashes) <= records.MAX_VALUE_BYTES:
        return with_hashes
    return records.encode("the list of the children's ordering keys, which run_all stores,", children)


async def collect(session: Session, attempt: Attempt, name: str, topic: str, group: str, children: Children) -> object:
    """Return a result or an error for each child, or `WAITING` if some have not ended.

    Children expire, so their outcomes are copied into steps. Each continues the previous one.
    """
    count = len(children["keys"])
    outcomes: list[dict[str, Any]] = []
    ended: dict[int, bytes] = {}
    chunks = 0
    while len(outcomes) < count:
        chunk_name = _chunk_name(name, chunks)
        if stored := attempt.stored(chunk_name, "step"):
            chunk = stored.value
        else:
            remaining = range(len(outcomes), count)
            ended = ended or await attempt.persist(partial(_read_outcomes, session, topic, group, children, remaining))
            if len(ended) < len(remaining):
                return WAITING
            chunk = await attempt.store(chunk_name, _first_chunk([ended[index] for index in remaining]))
        outcomes += records.decode(chunk)
        chunks += 1
    return [outcome["result"] if "result" in outcome else JobError(**outcome) for outcome in outcomes]


def in_order(job: Job, name: str, events: Sequence[NewEvent], children: Children, outcomes: list[Any]) -> list[Any]:
    """Arrange the outcomes like this attempt's events."""
    current = [hash_of(event) for event in events]
    stored = children.get("hashes", current)
    if len(events) != len(outcomes) or sorted(current) != sorted(stored):
        warn_once(
            f"{job!r} has passed other children to run_all({name!r}) than it has published, and gets the outcomes "
            "of the published ones, in their order; compute the list in a step",
            cause=("children", job.topic, job.group, job.task),
        )
        return outcomes
    return pair(stored, outcomes, current)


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


async def read_ended(
    session: Session, topic: str, group: str, refs: dict[int, api.EventRef]
) -> dict[int, api.JobRecord]:
    """Return the records of the children that have ended, by their indexes."""
    ended: dict[int, api.JobRecord] = {}
    while indexes := [index for index in refs if index not in ended]:
        events = [refs[index] for index in indexes]
        request = api.RecordsAwaitRequest(topic=topic, group=group, events=events, wait_ms=0)
        response = await session.call(api.Records.Await, request, patient=True)
        ended.update((indexes[record.index], record) for record in response.records)
        if not (response.incomplete and response.records):  # A slow range can wait for the next check.
            break
    return ended


def check_topic(original: str, topic: str, ended: Iterable[api.JobRecord]) -> None:
    """A restore can move children to another topic, but a mere change of the code does not."""
    if topic != original and any(record.status == api.JOB_STATUS_UNKNOWN for record in ended):
        raise ValueError(f"the children were published to topic {original!r}, and one is unknown in {topic!r}")


def _address_of(job: Job) -> str:
    if job.id:
        return str(Address(job.topic, job.id, job.key))
    return f"{Address(job.topic, '')}//{job.ref.partition}/{job.ref.due_ms}-{job.ref.sequence}"


def _chunk_name(name: str, number: int) -> str:
    return f"{name}/outcomes/{number}"


async def _read_outcomes(
    session: Session, topic: str, group: str, children: Children, indexes: Sequence[int]
) -> dict[int, bytes]:
    refs = {index: ref_of(children["prefix"], index, children["keys"][index].encode("latin-1")) for index in indexes}
    ended = await read_ended(session, topic, group, refs)
    check_topic(children["original_topic"], topic, ended.values())
    return {index: _encode_outcome(record) for index, record in ended.items()}


def _encode_outcome(record: api.JobRecord) -> bytes:
    try:
        outcome = {"result": records.decode_result(record)}
    except JobError as error:
        outcome = {"status": error.status, "error": error.error}
    encoded = encode_json("a child's outcome", outcome)
    if len(encoded) + len(b"[]") > records.MAX_VALUE_BYTES:
        return encode_json("a child's outcome", {"status": "succeeded"})
    return encoded


def _first_chunk(outcomes: Sequence[bytes]) -> bytes:
    """Return a JSON array of as many outcomes as fit into a step, and at least one."""
    chunk = bytearray(b"[" + outcomes[0])
    for outcome in outcomes[1:]:
        if len(chunk) + len(outcome) + len(b",]") > records.MAX_VALUE_BYTES:
            break
        chunk += b"," + outcome
    return bytes(chunk + b"]")

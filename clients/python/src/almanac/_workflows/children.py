"""Publishes, checks and cancels a workflow's children, and copies their results to its history."""

import base64
from collections import defaultdict
from contextlib import nullcontext
from functools import partial
from typing import Any, NoReturn, cast

from almanac import api
from almanac._core.values import encode_key
from almanac._core.verdicts import GiveUp
from almanac._events import records
from almanac._events.records import JobError, JobStatus
from almanac._steps import children
from almanac._transactions.transaction import AsyncTransaction
from almanac._transport.retry import Effect
from almanac._workflows import history, remedies
from almanac._workflows.calls import ChildrenCall
from almanac._workflows.history import ChildResult, Collected, Entry, Outcome, Published
from almanac._workflows.record import Record
from almanac._workflows.replay import Replay
from almanac._workflows.waits import Finished

_MAX_UNCOPIED_MS = 24 * 60 * 60 * 1000


class Children:
    """The children of one attempt's calls."""

    def __init__(self, record: Record, replay: Replay) -> None:
        self._record = record
        self._replay = replay
        self._job = record.job
        self._ended: defaultdict[str, dict[int, api.JobRecord]] = defaultdict(dict)
        self._topics: dict[str, str] = {}
        """The topic in which this attempt has last published or found the children of each call."""

    def open_calls(self, *, published: bool) -> list[ChildrenCall]:
        calls = [call for call in self._replay.open.values() if isinstance(call, ChildrenCall)]
        return [call for call in calls if (call.id in self._replay.published) == published]

    async def publish(self, call: ChildrenCall) -> None:
        queue = self._topic_of(call)
        key = self._record.io.idempotency_key(call.id)
        events = children.with_lineage(self._job, key, call.events)
        keys = [base64.b64encode(encode_key(event.key or b"")).decode() for event in events]

        async def body(tx: AsyncTransaction) -> Entry:
            published = Published(call=call.id, queue=queue, idPrefix=children.publish_events(queue, events, tx))
            if events:
                published["hashes"] = call.hashes
            if any(keys):
                published["keys"] = keys
            return Entry(published=published)

        if call.queue:
            await self._record.io.persist(call.queue.create)
        with records.marking_limits(), call.queue.noting_failure() if call.queue else nullcontext():
            await self._record.commit(body)
        self._topics[call.id] = queue
        self._plan_check(call)

    async def check(self, call: ChildrenCall) -> None:
        """Read which children have ended."""
        session, group, refs = self._job._session, self._job.group, self._unfinished(call)
        published = self._replay.published[call.id]["queue"]
        topic = self._topic_of(call)
        ended = None
        if topic != published:  # Restored copies come first, because the originals have their own parent.
            ended = await self._record.io.persist(partial(children.read_restored, session, topic, group, refs))
        if ended is None:
            topic = published
            ended = await self._record.io.persist(partial(children.read_ended, session, topic, group, refs))
        self._topics[call.id] = topic
        self._ended[call.id] |= ended
        self._plan_check(call)

    def finished(self, call: ChildrenCall) -> Finished | None:
        ended = self._ended[call.id].values()
        if len(self._replay.collected[call.id]) + len(ended) < len(call.events):
            return None
        end = max((child.ended_ms for child in ended), default=call.at) or self._record.now_ms
        return Finished(end, outcome=Outcome(call=call.id, end=max(end, call.at)))

    def awaited(self) -> list[api.AwaitedChildren]:
        """Return the children whose ends should end a suspension."""
        return [
            children.awaited(self._topics[call.id], self._job.group, self._unfinished(call))
            for call in self.open_calls(published=True)
            if call.id in self._topics and not self.finished(call)
        ]

    async def cancel(self, call: ChildrenCall) -> None:
        """Cancel the unfinished children. They end after their attempts and cleanups."""
        await self.check(call)  # A dead child stays dead.
        if self.finished(call):
            return
        request = api.EventsCancelRequest(topic=self._topics[call.id], events=self._unfinished(call).values())
        send = partial(self._job._session.call, api.Events.Cancel, request, Effect.IDEMPOTENT_WRITE)
        await self._record.io.persist(send)
        await self.check(call)

    async def collect(self, outcome: Outcome) -> None:
        """Store the results of a finished call, and its outcome with the last of them."""
        if self._ended[outcome["call"]]:
            await self._copy_results(outcome["call"], [outcome])
        else:
            await self._record.store_outcomes([outcome])

    async def copy_old_results(self, call: ChildrenCall) -> None:
        """Keep the results from expiring while other children still run."""
        limit = self._record.now_ms - _MAX_UNCOPIED_MS
        has_old = any(0 < child.ended_ms < limit for child in self._ended[call.id].values())
        if has_old and not self.finished(call):
            await self._copy_results(call.id, [])

    async def _copy_results(self, call: str, outcomes: list[Outcome]) -> None:
        ended = self._ended.pop(call)
        results = [_with_index(_encode_result(ended[index]), index) for index in sorted(ended)]
        for result in results:
            if result["status"] in ("finished", "unknown"):
                self._reject_missing(call, result.get("index", 0))
        while results:
            entry = self._record.new_entry() | Entry(collected=Collected(call=call), outcomes=outcomes)
            chunk = history.fitting(entry, results)
            if not chunk and entry["began"]:
                await self._record.store_calls()
                continue
            chunk = chunk or [_with_index(ChildResult(status="too_large"), results[0].get("index", 0))]
            entry["collected"]["results"] = chunk
            del results[: len(chunk)]
            if results:
                del entry["outcomes"]
            await self._record.append(entry)

    def _reject_missing(self, call: str, index: int) -> NoReturn:
        """As a failure, it could make the function undo or repeat a successful child's work."""
        problem = f'the result of child {index} of "{call}" is missing'
        error = GiveUp(f"{problem}, so the workflow cannot tell whether that child has succeeded")
        self._replay.halt(error, remedies.missing_result(self._topics[call], call))

    def _topic_of(self, call: ChildrenCall) -> str:
        return call.queue.name if call.queue else self._job.topic

    def _unfinished(self, call: ChildrenCall) -> dict[int, api.EventRef]:
        published = self._replay.published[call.id]
        keys = published.get("keys") or [""] * len(call.events)
        return {
            index: children.ref_of(published["idPrefix"], index, base64.b64decode(keys[index]))
            for index in range(len(call.events))
            if index not in self._ended[call.id] and index not in self._replay.collected[call.id]
        }

    def _plan_check(self, call: ChildrenCall) -> None:
        now = self._record.now_ms
        call.last_check = now
        call.next_check = now + children.pause_ms(now - call.at)


def outcomes_of(call: ChildrenCall, replay: Replay) -> list[Any]:
    """Return each child's value or `JobError`, in the order of this attempt's list."""
    outcomes = [_decode_result(result) for _, result in sorted(replay.collected[call.id].items())]
    return children.pair(replay.published[call.id].get("hashes", []), outcomes, call.hashes)


def _with_index(result: ChildResult, index: int) -> ChildResult:
    return ChildResult(index=index) | result if index else result


def _encode_result(record: api.JobRecord) -> ChildResult:
    try:
        value = records.decode_result(record)
    except JobError as error:
        result = ChildResult(status=error.status)
        if error.error:
            result["error"] = error.error
        if error.expired:
            result["expired"] = True
        return result
    return ChildResult(status="succeeded") if value is None else ChildResult(status="succeeded", value=value)


def _decode_result(result: ChildResult) -> Any:
    if result["status"] == "succeeded":
        return result.get("value")
    if result["status"] == "too_large":
        return JobError("succeeded")
    return JobError(cast(JobStatus, result["status"]), result.get("error", ""), expired=result.get("expired", False))

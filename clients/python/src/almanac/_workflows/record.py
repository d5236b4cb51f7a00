"""Reads a workflow's record, and appends entries to its history."""

import logging
import math
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import NoReturn

from almanac import api
from almanac._core.errors import AlmanacError
from almanac._core.verdicts import GiveUp, JobLost, Snooze, Suspended
from almanac._events import records
from almanac._steps.async_job import AsyncJob
from almanac._transactions.transaction import AsyncTransaction
from almanac._workflows import history, remedies
from almanac._workflows.calls import NextRun, Reading
from almanac._workflows.history import Entry, Outcome, Restart, StoredArguments
from almanac._workflows.replay import Replay

logger = logging.getLogger("almanac")

_UNSUPPORTED_DELAY = 60
_MAX_CALLS_IN_COMMIT = 16
# How long the last check for a cancel allows steps to start. It covers the way from one call to the
# next, but not code that blocks in between.
_MAX_CANCEL_CHECK_AGE = 0.01
# How long a write may take if it is to replace that check. A slower response may have waited for
# another range in its batch, and so predate a cancel.
_MAX_CHECKING_WRITE_TIME = 0.1
_WARNING_ENTRIES = 800
_WARNING_BYTES = 3 * 1024 * 1024


class Record:
    """One attempt's view of the record. Its callers make one write at a time."""

    def __init__(self, job: AsyncJob, replay: Replay) -> None:
        self.job = job
        self.io = job._open()
        self.length = 0
        self.restart: Restart | None = None
        """How this run began, unless it is the first."""
        self.has_calls = False
        """Whether the history has a call of this run."""
        self.reading = Reading()
        """It is not strict if 0.5.0 has begun the run, which must keep the values that it had."""
        self.arguments: StoredArguments | None = None
        """The last ones that the history has. They replace the run's own."""
        self.new_arguments: StoredArguments | None = None
        """The next entry stores them."""
        self.signals: Sequence[api.JobStep] = ()
        self.signal_count = 0
        """It can exceed the number of signals that have been loaded."""
        self.cancelling = False
        self.read_ms = 0
        """The cluster's time at the last read."""
        self.read_end_ms = 0
        """When the response to that read arrived."""
        self.failures: dict[str, int] = {}
        """How often each step that must be retried has failed before this attempt."""
        self.not_before: dict[str, int] = {}
        """The stored ends of the snoozes of steps."""
        self._replay = replay
        self._read_at = 0.0
        self._checked_at = -math.inf  # when a read or a write last confirmed `cancelling`
        self._combines_writes = False  # A write that is up to date has shown feature level 10.
        self._bytes = 0
        self._other_steps = 0  # the steps of the record that are not entries
        self._last_entry = Entry()

    @property
    def now_ms(self) -> int:
        """It counts from the read's request, so that no sleep ends early."""
        return self.read_ms + int((time.monotonic() - self._read_at) * 1000)

    async def load(self) -> None:
        await self._read_all()
        while step := self.io.steps.get(history.name_of(self.length)):
            entry = records.decode(step.value)
            if not history.is_supported(entry):
                self._postpone(f"its history has the version {entry.get('version')}; upgrade this worker's package")
            if restart := entry.get("restart"):
                self.restart = restart
                self.io.run = restart["run"]
            self._add(entry, len(step.value))
        self._other_steps = len(self.io.steps) - self.length
        for call, count in self._last_entry.get("retrying", {}).items():
            self.failures[call] = count + self.job.failures

    async def refresh(self) -> None:
        """Notice new signals, a cancel, and the cluster's time."""
        sent = time.monotonic()
        summary = await self.io.persist(partial(self.job._lease.load, summary=True))
        if summary.status >= api.JOB_STATUS_SUCCEEDED:
            self.io.lose()
        if summary.signal_count > len(self.signals):
            await self._read_all()
        else:
            self._note_read(summary, sent)

    async def check_cancel(self) -> None:
        """Read whether the job is cancelling, unless a response has only just shown that.

        Unlike `refresh`, this leaves the signals and their time alone, so it is one request.
        """
        if self.cancelling or time.monotonic() - self._checked_at < _MAX_CANCEL_CHECK_AGE:
            return
        with suppress(JobLost):  # After the job's time limit, the step's outcome must still count.
            summary = await self.io.persist(partial(self.job._lease.load, summary=True))
            self.cancelling = summary.cancelling
            self.signal_count = summary.signal_count
            self._checked_at = time.monotonic()

    def check_room(self) -> None:
        if self.length >= history.MAX_ENTRIES - 1:  # The last entry is reserved for `forget`.
            full = GiveUp(f"the history has reached {history.MAX_ENTRIES:,} entries")
            self._replay.halt(full, remedies.full_history())

    def has_filled(self, error: BaseException) -> bool:
        """Report whether an error is the cluster's refusal of further bytes."""
        too_large = isinstance(error, AlmanacError) and (error.refused or error).reason == "too_large"
        return too_large and self._bytes > history.MAX_BYTES - records.MAX_VALUE_BYTES

    def new_entry(self) -> Entry:
        """Return what the next entry must have."""
        retrying = {call: count for call, count in self.failures.items() if call in self._replay.open}
        began = self._replay.began
        return Entry(strict=bool(began), arguments=self.new_arguments or {}, began=began, retrying=retrying)

    async def store_calls(self) -> None:
        """Store the calls and the failed steps that the history lacks, if there are any."""
        while self._replay.began or self.new_arguments or self._has_unlisted_failures():
            entry = self.new_entry()
            calls = entry.pop("began")
            entry["began"] = history.fitting(entry, calls) or calls
            await self.append(entry)

    async def store_outcomes(self, outcomes: list[Outcome]) -> int:
        """Store the first outcomes, and return their number."""
        fitting = history.fitting(self.new_entry(), outcomes)
        if not fitting:
            await self.store_calls()
            fitting = outcomes[:1]
        await self.append(self.new_entry() | Entry(outcomes=fitting))
        return len(fitting)

    async def forget(self, calls: list[str]) -> None:
        """Let a retry of the dead job run these steps again, and give all steps new attempts."""
        if not (calls or self._last_entry.get("retrying")):
            return
        try:
            await self.append(Entry(forget=calls))
        except AlmanacError as error:
            if not records.is_over_limit(error):  # A full record must not hide the job's own error.
                raise

    async def append(self, entry: Entry) -> None:
        if "forget" not in entry:
            self.check_room()
        encoded = self._encode(entry)
        name = history.name_of(self.length)
        if self.job._timeout_error:
            self._accept(await self._store_after_timeout(name, encoded), [encoded])
            return
        sent = time.monotonic()
        outcome = await self.io.write(api.RECORD_ACTION_STEP, name=name, value=encoded, known_signals=self.signal_count)
        stored = await self.io.load_step(name) if outcome == api.RECORD_OUTCOME_DUPLICATE else encoded
        self._accept(stored, [encoded])
        if outcome != api.RECORD_OUTCOME_UP_TO_DATE:
            return
        self._combines_writes = True
        if time.monotonic() - sent < _MAX_CHECKING_WRITE_TIME:
            self._checked_at = time.monotonic()

    async def commit(self, body: Callable[[AsyncTransaction], Awaitable[Entry]]) -> None:
        """Run a transaction, and commit the entry that its body returns with it."""
        if len(self._replay.began) > _MAX_CALLS_IN_COMMIT:  # The body's share is not known yet.
            await self.store_calls()
        self.check_room()
        written = []  # After a lost response, the stored entry may be that of an earlier run.

        async def run(tx: AsyncTransaction) -> bytes:
            written.append(self._encode(self.new_entry() | await body(tx)))
            return written[-1]

        self._accept(await self.job._commit(self.io, history.name_of(self.length), run), written)

    async def suspend(self, until_ms: int, children: list[api.AwaitedChildren]) -> NoReturn:
        """End the attempt, and store the calls that the history lacks."""
        entry = self._entry_for_suspension()
        if entry is None:
            await self.store_calls()
        seen = api.WorkflowSuspension(
            steps=self.length + self._other_steps,
            signals=len(self.signals),
            cancelling=self.cancelling,
            until_ms=until_ms,
            children=children,
        )
        name = history.name_of(self.length) if entry else ""
        self.answer(api.RecordWrite(action=api.RECORD_ACTION_SUSPEND, suspension=seen, name=name, value=entry))

    def start_next_run(self, next_run: NextRun) -> NoReturn:
        seen = api.WorkflowRestart(steps=self.length + self._other_steps, signals=next_run.signals)
        self.answer(api.RecordWrite(action=api.RECORD_ACTION_RESTART, value=next_run.entry, restart=seen))

    def note_success(self) -> None:
        """Let the finish list the received signals, because others may restart the job."""
        read = self._replay.read_signals
        self.io.finish = api.WorkflowFinish(run=self.io.run, signals=read)
        self.io.unread_signals = self.signal_count - len(read)

    def answer(self, write: api.RecordWrite) -> NoReturn:
        """End the attempt, and let the worker send this write."""
        write.delivery_id = self.job._delivery.id
        self.io.suspension = write
        self._replay.halt(Suspended())

    async def _store_after_timeout(self, name: str, value: bytes) -> bytes:
        """The job counts as lost, but the worker holds it until it abandons the handler."""
        write = api.RecordWrite(
            delivery_id=self.job._delivery.id, action=api.RECORD_ACTION_STEP, name=name, value=value
        )
        if await self.job._lease.send(write) != api.RECORD_OUTCOME_DONE:
            self.io.lose()
        return value

    def _entry_for_suspension(self) -> bytes | None:
        """There is none in an old cluster, or if it could meet a limit or cause a warning."""
        if not self._combines_writes or not self._replay.began:
            return None
        try:
            encoded = self._encode(self.new_entry())
        except GiveUp:  # The calls need several entries.
            return None
        return None if _is_long(self.length + 1, self._bytes + len(encoded)) else encoded

    def _has_unlisted_failures(self) -> bool:
        return not self.new_entry()["retrying"].keys() <= self._last_entry.get("retrying", {}).keys()

    async def _read_all(self) -> None:
        sent = time.monotonic()
        record = await self.io.load()
        self.signals = record.signals
        self.signal_count = len(record.signals)
        self._note_read(record, sent)

    def _note_read(self, record: api.JobRecord, sent: float) -> None:
        self.cancelling = record.cancelling
        self._checked_at = time.monotonic()
        self.read_ms = record.now_ms
        self._read_at = sent
        self.read_end_ms = self.now_ms

    def _accept(self, stored: bytes, own: list[bytes]) -> None:
        if stored not in own:
            logger.warning("%r is replayed, because another worker has continued its history", self.job)
            raise Snooze(0)
        self.job.failures = 0
        self._checked_at = -math.inf  # A cancel may have arrived during the work that the entry stores.
        was_long = _is_long(self.length, self._bytes)
        self._add(records.decode(stored), len(stored))
        if _is_long(self.length, self._bytes) and not was_long:
            logger.warning(
                "%r nears the limits of its history, with %d of 1,000 entries and %.1f of 4 MiB; "
                "let a long loop return flow.restart(...)",
                self.job,
                self.length,
                self._bytes / 2**20,
            )

    def _add(self, entry: Entry, size: int) -> None:
        self.length += 1
        self._bytes += size
        self._last_entry = entry
        if entry.get("began") and not self.has_calls:
            self.has_calls = True
            self.reading.is_strict = entry.get("strict", False)
        if arguments := entry.get("arguments"):
            self.arguments = arguments
            self.new_arguments = None
        self._replay.add(entry)
        self.not_before.update(entry.get("notBefore", {}))
        for outcome in entry.get("outcomes", ()):
            self.failures.pop(outcome.get("call", ""), None)

    def _postpone(self, reason: str) -> NoReturn:
        logger.warning("%r is snoozed for %d s, because %s", self.job, _UNSUPPORTED_DELAY, reason)
        raise Snooze(_UNSUPPORTED_DELAY)

    def _encode(self, entry: Entry) -> bytes:
        outcomes = entry.get("outcomes", [])
        for outcome in outcomes:  # A step that ends in this entry is no longer retrying.
            if outcome.get("cancel"):
                entry["retrying"].clear()
            else:
                entry["retrying"].pop(outcome["call"], None)
        encoded = history.encode(entry, history.STRICT_VERSION if self.reading.differs else history.VERSION)
        if len(encoded) > records.MAX_VALUE_BYTES:
            what = f'the outcome of "{outcomes[0].get("call")}"' if outcomes else "an entry of the history"
            raise GiveUp(f"{what} has {len(encoded)} bytes, but the limit is {records.MAX_VALUE_BYTES}")
        return encoded


def _is_long(entries: int, size: int) -> bool:
    return entries > _WARNING_ENTRIES or size > _WARNING_BYTES

"""Shows a function the outcomes of its history, one at a time. It does no I/O."""

import sys
from collections import Counter, defaultdict, deque
from typing import NoReturn

from almanac._core.verdicts import GiveUp, Suspended
from almanac._workflows import remedies
from almanac._workflows.calls import Call, ChildrenCall, Interest, NextRun, StepCall
from almanac._workflows.history import Began, ChildResult, Entry, Outcome, Published


def _is_guard(began: Began) -> bool:
    return began["call"].startswith("changed ")


class _Receipt:
    """A signal that a receive has taken. `call` is None if the function had withdrawn that."""

    def __init__(self, signal: int, call: Call | None) -> None:
        self.signal = signal
        self.names = call.names if call else []
        self._is_wrapped = call is not None and call.is_wrapped
        self._interest = call.interest if call and call.interest else Interest(uses=1)
        self.in_loser = self._is_wrapped and self._interest.abandoned

    @property
    def is_stranded(self) -> bool:
        """Whether only the code around a receive has seen the signal, after it had lost a race."""
        return self.in_loser and self._interest.abandoned

    @property
    def is_read(self) -> bool:
        return not self.is_stranded if self._is_wrapped else self._interest.used

    @property
    def is_returned(self) -> bool:
        return not self._is_wrapped and self._interest.abandoned


class Replay:
    """The state of one attempt's function. New entries take the same path as loaded ones."""

    def __init__(self) -> None:
        self.open: dict[str, Call] = {}
        self.began: list[Began] = []
        """The calls that no entry has yet."""
        self.published: dict[str, Published] = {}
        self.collected: defaultdict[str, dict[int, ChildResult]] = defaultdict(dict)
        self.cancelled = False
        self.cleanup_failed = False
        self.skipped_cleanup = ""
        """The first call that the cancel has skipped, although it may clean up after a failure."""
        self.abandoned_branch = ""
        """The first call after the cancel whose branch cannot continue."""
        self.permanent_failures: list[str] = []
        self.next_run: NextRun | None = None
        self.verdict: BaseException | None = None
        """Once it is set, the attempt ends with it, whatever the function does."""
        self.remedy = ""
        """It follows the verdict in the job's error."""
        self._after_failure = False  # whether a step or a child has failed since the end of the last wait
        self._entries: list[Entry] = []
        self._entered = 0  # the number of entries whose calls have been checked
        self._past = 0  # the number of entries up to the last one with a call
        self._ready: deque[Outcome] = deque()
        self._stored: dict[str, Began] = {}
        self._forgotten_before: dict[str, int] = {}
        self._made: set[str] = set()
        self._counts: Counter[str] = Counter()
        self._unhandled: list[str] = []  # the failures since the last call or cancel
        self._undelivered: list[str] = []  # the failures of withdrawn calls
        self._receipts: list[_Receipt] = []
        self._last_receipt: _Receipt | None = None  # set until the next call or outcome

    @property
    def read_signals(self) -> list[int]:
        """The indexes of the signals that have reached the function's code."""
        return sorted({receipt.signal for receipt in self._receipts if receipt.is_read})

    @property
    def taken_signals(self) -> set[int]:
        """Those that no further receive can take. The loser of a race gives its signal back."""
        return {receipt.signal for receipt in self._receipts if not receipt.is_returned}

    @property
    def caught_up(self) -> bool:
        return self._entered == len(self._entries)

    @property
    def has_more(self) -> bool:
        return bool(self._ready) or not self.caught_up

    @property
    def has_later_calls(self) -> bool:
        """Whether an entry after the current one begins a call, or will once `began` is stored."""
        return self._entered < self._past or not all(map(_is_guard, self.began))

    def add(self, entry: Entry) -> None:
        """Take the next stored entry."""
        for call in entry.get("forget", ()):
            self._forgotten_before[call] = len(self._entries)
        self._entries.append(entry)
        for began in entry.get("began", ()):
            self._stored[began["call"]] = began
            if not _is_guard(began):
                self._past = len(self._entries)
        if published := entry.get("published"):
            self.published[published["call"]] = published
        if collected := entry.get("collected"):
            for result in collected.get("results", ()):
                self.collected[collected["call"]][result.get("index", 0)] = result
        self.began = [began for began in self.began if began["call"] not in self._stored]

    def decide(self, verdict: BaseException, remedy: str = "") -> None:
        if self.verdict is None:
            self.verdict = verdict
            self.remedy = remedy

    def halt(self, verdict: BaseException, remedy: str = "") -> NoReturn:
        """End the attempt, and unwind the function past its `except Exception` blocks."""
        self.decide(verdict, remedy)
        raise Suspended

    def numbered(self, prefix: str) -> str:
        number = self._counts[prefix]
        self._counts[prefix] += 1
        return f"{prefix} {number}"

    def begin(self, call: Call) -> None:
        if call.id in self._made:
            self.halt(
                GiveUp(f'the workflow calls "{call.id}" twice; in a loop, add the item\'s ID or number to the name')
            )
        for name in call.names:
            if any(name in other.names for other in self.open.values()):
                remedy = "await or cancel the first one, or give it a timeout"
                self.halt(GiveUp(f"two calls of receive wait for {name!r}; {remedy}"))
        if self._last_receipt:
            self._last_receipt.in_loser = False  # Its branch has acted on the signal.
            self._last_receipt = None
        if call.names and call.id not in self._stored:
            self._reject_after_stranded(call)
        if self.ignores_cancel(call):
            problem = f'the workflow was cancelled, but continues with "{call.id}"'
            self.halt(GiveUp(problem), remedies.ignored_cancel(is_step=isinstance(call, StepCall)))
        if self._is_new_in_past(call):
            handled = sys.exc_info()[1]  # A new exception may have led the function into its cleanup.
            stored, _ = self._next_stored()
            self._mismatch(f'calls "{call.id}", which its history lacks before "{stored}"', handled)
        if isinstance(call, ChildrenCall):
            self._check_children(call)
        call.follows_failure = self._after_failure
        self._record(call)
        self.keep_failures()
        self.open[call.id] = call

    def ignores_cancel(self, call: Call) -> bool:
        """A stored call passes, because older workers have allowed it."""
        return self.cancelled and call.cancellable and self.is_new(call)

    def cancel_at_once(self, call: Call) -> None:
        """Show the cancel to a branch that has not seen it. The call is never stored."""
        call.follows_failure = self._after_failure
        self._note_skipped(call)
        call.outcome = Outcome(cancel=True)

    def _note_skipped(self, call: Call) -> None:
        if isinstance(call, StepCall | ChildrenCall) and call.follows_failure:
            self.skipped_cleanup = self.skipped_cleanup or call.id

    def abandon_branch(self, call: Call) -> None:
        self.abandoned_branch = self.abandoned_branch or call.id

    def _reject_after_stranded(self, call: Call) -> None:
        """The function has seen a stranded signal, so it can be neither repeated nor skipped."""
        for receipt in self._receipts:
            if receipt.is_stranded and not set(receipt.names).isdisjoint(call.names):
                problem = f"a receive of {receipt.names[0]!r} has lost a race, and has then taken a signal"
                self.halt(GiveUp(f"{problem}; cancel the loser, or use a timeout instead of the race"))

    def changed(self, call: Call) -> bool:
        if self._is_new_in_past(call):
            return False
        self._record(call)
        return True

    def restart(self, entry: bytes) -> NextRun:
        if self.next_run:
            raise RuntimeError("the workflow calls restart twice; write `return flow.restart(...)`")
        if all(call.startswith("changed ") for call in self._made):
            raise RuntimeError("a run must make a call before it restarts, or no cancel could end the workflow")
        self.next_run = NextRun(entry, self.read_signals)
        return self.next_run

    def reject_value(self, call: Call, error: Exception) -> NoReturn:
        mismatch = RuntimeError(f'the workflow can no longer decode the stored value of "{call.id}": {error}')
        self.halt(mismatch, remedies.mismatch("deploy code that accepts this value"))

    def withdraw(self, call: Call) -> None:
        self.open.pop(call.id, None)

    def deliver_next(self) -> None:
        """Deliver the next outcome, if there is one. The function must be waiting."""
        while not self._ready and not self.caught_up:
            self._enter_next()
        if self._ready:
            self._deliver(self._ready.popleft())

    def end(self, error: BaseException | None) -> list[str]:
        """Close all calls at the function's end. Return the failures that a retry may forget."""
        self.open.clear()
        self.began.clear()  # They never started, and would put the calls of a retry into the past.
        while not self.caught_up:
            self._enter_next(error)
        unseen = [outcome["call"] for outcome in self._ready if "error" in outcome]
        return self._unhandled + self._undelivered + unseen

    def keep_failures(self) -> None:
        """The function may have acted on the failures so far, so a retry must see them too."""
        self.permanent_failures += self._unhandled
        self._unhandled = []

    def has_succeeded(self, call: Call) -> bool:
        """Report whether a step's value is stored, even if the function has not seen it."""
        outcomes = (outcome for entry in self._entries for outcome in entry.get("outcomes", ()))
        return any(outcome.get("call") == call.id and "error" not in outcome for outcome in outcomes)

    def has_passed_leniently(self, call: Call) -> bool:
        """Report whether a worker of 0.5.0 has read a call's outcome, and has continued."""
        for entry in self._entries[call.next_entry :]:
            if entry.get("began"):
                return not entry.get("strict")
        return False

    def is_new(self, call: Call) -> bool:
        return call.id not in self._stored

    def _is_new_in_past(self, call: Call) -> bool:
        return self.is_new(call) and self._entered < self._past

    def _next_stored(self) -> tuple[str, str | None]:
        """Return the first stored call that the function has not made.

        Also return the name of the last guard before it that the function has never asked.
        """
        guard = None
        for call, began in self._stored.items():
            if not _is_guard(began):
                if call not in self._made:
                    return call, guard
                continue
            prefix = call.rpartition(" ")[0]
            if not self._counts[prefix]:
                guard = prefix.partition(" ")[2]
        return "", guard

    def _check_children(self, call: ChildrenCall) -> None:
        published = self.published.get(call.id)
        if published and sorted(published.get("hashes", ())) != sorted(call.hashes):
            mismatch = RuntimeError(f'the workflow calls "{call.id}" with other children than it has published')
            self.halt(mismatch, remedies.mismatch("build the list in a step"))

    def _record(self, call: Call) -> None:
        self._made.add(call.id)
        if stored := self._stored.get(call.id):
            call.at = stored["at"]
            call.until = stored.get("until", 0)
            return
        began = Began(call=call.id, at=call.at)
        if call.until:
            began["until"] = call.until
        if call.names:
            began["names"] = call.names
        self.began.append(began)

    def _enter_next(self, error: BaseException | None = None) -> None:
        entry = self._entries[self._entered]
        for began in entry.get("began", ()):
            call = began["call"]
            if call not in self._made and not _is_guard(began):
                self._mismatch(f'does not call "{call}", which its history has', error)
        for outcome in entry.get("outcomes", ()):
            forgotten = "error" in outcome and self._entered < self._forgotten_before.get(outcome["call"], 0)
            if not forgotten:
                self._ready.append(outcome)
        self._entered += 1

    def _deliver(self, outcome: Outcome) -> None:
        self._last_receipt = None
        if outcome.get("cancel"):
            self.cancelled = True
            self.keep_failures()
            for cancelled in list(self.open.values()):
                self._note_skipped(cancelled)
                self._close(cancelled, outcome)
            return
        call = self.open.get(outcome["call"])
        if "error" in outcome:
            failures = self._unhandled if call else self._undelivered
            failures.append(outcome["call"])
        if "signal" in outcome:
            self._last_receipt = _Receipt(outcome["signal"], call)
            self._receipts.append(self._last_receipt)
        if not call:
            return
        if "error" in outcome:
            self._after_failure = True
        elif isinstance(call, ChildrenCall):
            statuses = {result["status"] for result in self.collected[call.id].values()}
            self._after_failure = not statuses <= {"succeeded", "too_large"}
        elif not isinstance(call, StepCall):
            self._after_failure = False
        self._close(call, outcome)

    def _close(self, call: Call, outcome: Outcome) -> None:
        del self.open[call.id]
        call.outcome = outcome
        call.next_entry = self._entered
        if "error" in outcome and not call.cancellable:
            self.cleanup_failed = True
        if call.on_outcome:
            call.on_outcome()

    def _mismatch(self, difference: str, cause: BaseException | None) -> NoReturn:
        if cause is not None:
            difference = f"has raised {type(cause).__name__} in a replay, and {difference}"
        mismatch = RuntimeError(f"the workflow {difference}")
        mismatch.__cause__ = cause
        _, guard = self._next_stored()
        self.halt(mismatch, remedies.call_mismatch(guard))

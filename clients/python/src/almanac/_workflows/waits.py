"""Decides which sleeps and receives are over, and which of them came first."""

import math
from dataclasses import dataclass, field

from almanac._workflows.calls import Call
from almanac._workflows.history import Outcome
from almanac._workflows.record import Record


@dataclass(frozen=True, order=True)
class Finished:
    """A wait that is over. The least one wins, and at equal times that is a signal."""

    time: int
    signal: float = math.inf
    outcome: Outcome = field(compare=False, kw_only=True)


def check(call: Call, record: Record, taken_signals: set[int]) -> Finished | None:
    for index, signal in enumerate(record.signals if call.names else ()):
        if index in taken_signals or signal.name not in call.names:
            continue
        if call.until and signal.at_ms > call.until:
            continue  # A relayed signal can be older than the one before it.
        outcome = Outcome(call=call.id, signal=index, name=signal.name, end=max(signal.at_ms, call.at))
        return Finished(signal.at_ms, index, outcome=outcome)
    if 0 < call.until <= record.read_ms:
        return Finished(call.until, outcome=Outcome(call=call.id, end=call.until))
    return None

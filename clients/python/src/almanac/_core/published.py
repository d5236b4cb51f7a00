"""The result of a publish, which the error of a batch also carries."""

from dataclasses import dataclass
from datetime import datetime
from typing import Literal

PublishOutcome = Literal["published", "duplicate", "replaced"]


@dataclass(frozen=True, slots=True)
class EventRef:
    """Identifies an event for as long as it is stored, even after a reschedule."""

    partition: int
    due_ms: int
    sequence: int


@dataclass(frozen=True, slots=True)
class Published:
    """The result of a publish. For a duplicate, `due` and `ref` are those of the original."""

    outcome: PublishOutcome
    due: datetime
    ref: EventRef

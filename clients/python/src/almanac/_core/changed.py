"""The result of a change of many jobs, which the error of an incomplete one also carries."""

from collections.abc import Mapping
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class JobsChanged:
    """The result of a change of many jobs. It omits a batch whose response was lost."""

    changed: int
    left: Mapping[str, int]
    """The numbers of selected jobs that were left alone, by a reason such as `retry_list_full`."""
    cancelling: int = 0
    """The number of started workflows that were asked to cancel. `changed` leaves them out."""

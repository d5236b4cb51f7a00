"""The result of a change of many jobs, which the error of an incomplete one also carries."""

from collections.abc import Mapping
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class JobsChanged:
    """The result of a retry or a deletion of jobs. It omits a batch whose response was lost."""

    changed: int
    left: Mapping[str, int]
    """The numbers of selected jobs that were left alone, by a reason such as `retry_list_full`."""

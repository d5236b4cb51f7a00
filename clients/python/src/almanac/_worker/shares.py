"""Divides a worker's jobs among its sources by weight, with stride scheduling.

A node serves the sources of a poll in strict order, so the worker lists first the one that is
furthest behind its share. One poll can fill all free slots from one source. Later polls make up
for that, so the shares need no further request.
"""

from collections.abc import Iterable, Mapping
from typing import Generic, TypeVar

S = TypeVar("S")


class Shares(Generic[S]):
    def __init__(self, weights: Mapping[S, float]) -> None:
        self._weights = weights
        self._leads = dict.fromkeys(weights, 0.0)  # how far each is ahead, in jobs divided by weight

    def order(self, sources: Iterable[S]) -> list[S]:
        """Return the order of the next poll."""
        return sorted(sources, key=lambda source: (self._leads[source], -self._weights[source]))

    def charge(self, counts: Mapping[S, int]) -> None:
        """Record how many jobs each source of a poll has delivered, in the order of that poll."""
        sources = list(counts)
        served = [index for index, source in enumerate(sources) if counts[source]]
        if not served:
            return
        for source, count in counts.items():
            self._leads[source] += count / self._weights[source]
        # The sources before the last one that has delivered have no backlog, and so save no credit.
        base = min(self._leads[source] for source in sources[served[-1] :])
        self._leads = {source: lead - base if lead > base else 0.0 for source, lead in self._leads.items()}

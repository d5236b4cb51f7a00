"""The ways in which a worker is given its queues: in strict order, or with weights."""

import math
from collections.abc import Mapping, Sequence
from typing import Any, TypeVar

Q = TypeVar("Q")

Served = Sequence[Q] | Sequence[tuple[Q, float]] | Mapping[Q, float]
"""Queues, the most urgent first, or queues with their weights."""


def split_weights(served: Served[Q]) -> tuple[list[Q], list[float]]:
    """Return the queues, and their weights, of which a plain list has none."""
    entries: list[Any] = list(served.items() if isinstance(served, Mapping) else served)
    pairs = [entry for entry in entries if isinstance(entry, tuple | list)]
    if not pairs:
        return entries, []
    if len(pairs) < len(entries) or any(len(pair) != 2 for pair in pairs):
        raise ValueError("either each queue of a worker must have a weight, or none")
    weights = [weight for _, weight in pairs]
    for weight in weights:
        is_number = isinstance(weight, int | float) and not isinstance(weight, bool)
        if not (is_number and 0 < weight < math.inf):
            raise ValueError(f"the weight of a queue must be a positive, finite number, but is {weight!r}")
    return [queue for queue, _ in pairs], weights


def join_weights(queues: Sequence[Q], weights: Sequence[float]) -> Served[Q]:
    return list(zip(queues, weights, strict=True)) if weights else queues

"""Chooses the node for a call."""

import random
from collections.abc import Sequence

import httpx


class Rotation:
    """A position in a list of distinct nodes. The calls that share one fail over together."""

    def __init__(self, nodes: Sequence[httpx.URL]) -> None:
        self._nodes = nodes
        self.current = random.choice(self._nodes)

    def fail_over(self, failed: httpx.URL) -> None:
        if self.current is failed:  # Of the calls that fail together, only the first moves on.
            self.current = self._nodes[(self._nodes.index(failed) + 1) % len(self._nodes)]

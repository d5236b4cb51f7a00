"""Chooses the node for a call."""

import random

import httpx

from almanac._transport.membership import Membership


class Rotation:
    """A position among the nodes. The calls that share one fail over together."""

    def __init__(self, membership: Membership) -> None:
        self._membership = membership
        self.current = random.choice(membership.endpoints)

    def choose(self) -> httpx.URL:
        """Return the node for a new request."""
        self.current = self._membership.preferred(self.current)
        return self.current

    def fail_over(self, failed: httpx.URL) -> None:
        if self.current is failed:  # Of the calls that fail together, only the first moves on.
            self.current = self._membership.after(failed)

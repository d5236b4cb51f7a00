"""What steps need of the worker's lease."""

from typing import Protocol

from almanac import api


class HeldJob(Protocol):
    topic: str
    group: str
    delivery: api.Delivery

    async def load(self, *, summary: bool = False) -> api.JobRecord: ...
    async def send(self, update: api.RecordWrite) -> int: ...

"""The address of a job in a queue."""

from dataclasses import dataclass
from urllib.parse import quote, unquote, unquote_to_bytes


@dataclass(frozen=True, slots=True)
class Address:
    """Identifies a job. Its text is the string of a handle."""

    queue: str
    id: str
    key: bytes = b""

    def __str__(self) -> str:
        parts = self.queue.encode(), self.id.encode(), self.key
        return "/".join(quote(part, safe="") for part in parts if part)

    @classmethod
    def parse(cls, text: str) -> "Address":
        parts = text.split("/")
        if len(parts) not in (2, 3) or not all(parts):
            raise ValueError(f"a handle must be queue/id or queue/id/key, but is {text!r}")
        return cls(unquote(parts[0]), unquote(parts[1]), *map(unquote_to_bytes, parts[2:]))

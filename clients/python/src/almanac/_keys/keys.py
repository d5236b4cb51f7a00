"""Keys, their values, and spans of keys."""

import json
from collections.abc import AsyncGenerator
from contextlib import aclosing
from dataclasses import dataclass
from typing import Any

from almanac import api
from almanac._core.values import Key, encode_key
from almanac._transport.session import Session


@dataclass(frozen=True, slots=True)
class Entry:
    """A key and its value. The numbers are 0 for a transaction's own write."""

    key: bytes
    value: bytes
    revision: int = 0
    """The revision of the key's last write."""
    create_revision: int = 0
    version: int = 0
    """The number of writes since the key was created."""

    def text(self) -> str:
        """Return the value as UTF-8 text."""
        return self.value.decode()

    def json(self) -> Any:
        """Return the value, parsed as JSON."""
        return json.loads(self.value)


@dataclass(frozen=True, slots=True)
class Change(Entry):
    """A put or a delete that a watch has seen. A delete has only a key and a revision."""

    deleted: bool = False


def entry(kv: api.KeyValue) -> Entry:
    return Entry(kv.key, kv.value, kv.mod_revision, kv.create_revision, kv.version)


def successor(key: bytes) -> bytes:
    return key + b"\0"


def span(prefix: Key | None, start: Key | None, end: Key | None) -> tuple[bytes, bytes]:
    """Return a span's first key and its exclusive end, which is empty if the span has none."""
    if prefix is None:
        if start is None and end is None:
            raise ValueError('specify the keys, or pass prefix="" to select all keys')
        if end is not None and not encode_key(end):
            raise ValueError("`end` must not be empty; omit it to select all keys from `start`")
        return encode_key(b"" if start is None else start), encode_key(b"" if end is None else end)
    if start is not None or end is not None:
        raise ValueError("`prefix` must not be combined with `start` or `end`")
    first = encode_key(prefix)
    stem = first.rstrip(b"\xff")
    return first, stem and stem[:-1] + bytes([stem[-1] + 1])


async def scan(session: Session, request: api.ScanRequest, *, patient: bool = False) -> AsyncGenerator[Entry, None]:
    async with aclosing(session.stream(api.KV.Scan, request, patient=patient)) as chunks:
        async for chunk in chunks:
            if not request.revision:  # A resumed scan must read the same snapshot.
                request.revision, request.same_keyspace = chunk.revision, True
            for kv in chunk.kvs:
                yield entry(kv)
            if chunk.kvs and request.reverse:
                request.end = chunk.kvs[-1].key
            elif chunk.kvs:
                request.start = successor(chunk.kvs[-1].key)
            if request.end and request.start >= request.end:
                return


async def watch(session: Session, request: api.WatchRequest) -> AsyncGenerator[Change, None]:
    last = 0, b""
    async with aclosing(session.stream(api.KV.Watch, request, endless=True)) as responses:
        async for response in responses:
            for change in response.changes:
                kv = change.kv
                if (kv.mod_revision, kv.key) > last:  # A watch resumes at the start of a revision.
                    last = kv.mod_revision, kv.key
                    yield Change(kv.key, kv.value, kv.mod_revision, kv.create_revision, kv.version, change.deleted)
            request.started_at = request.started_at or response.started_at
            request.from_revision = max(request.from_revision, response.revision + 1)

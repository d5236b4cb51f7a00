"""The header that names the unset fields of the Pydantic models in a job's arguments.

The payload includes their defaults, and cannot omit them: workers in other languages need them, and
a child's hash covers them. A worker that does not know the header treats these fields as set.
"""

import json
import zlib
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from almanac._core.values import Headers, encode_json

Unset = Mapping[str, Any]
"""A tree in the shape of the payload, in which each model lists its unset fields under `NAMES`."""

NAMES = "."

_HEADER = "task-unset"


def add_unset(headers: Headers, payload: bytes, unset: Unset) -> Headers:
    if not unset:
        return headers
    return {**headers, _HEADER: encode_json("the unset fields", {"crc32": zlib.crc32(payload), **unset})}


def read_unset(headers: Mapping[str, bytes], payload: bytes) -> Unset:
    if _HEADER not in headers:
        return {}
    with suppress(ValueError, RecursionError):
        unset = json.loads(headers[_HEADER])
        # A reschedule can replace the payload, but keeps the headers.
        if isinstance(unset, dict) and unset.get("crc32") == zlib.crc32(payload):
            return unset
    return {}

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
from almanac._core.warnings import warn_once

Unset = Mapping[str, Any]
"""A tree in the shape of the payload, in which each model lists its unset fields under `NAMES`."""

NAMES = "."

_HEADER = "task-unset"
_MAX_BYTES = 16 * 1024
_MAX_OTHER_HEADERS = 1000  # An event can have 1,024 headers, and a child gets some more later.


def add_unset(headers: Headers, task: str, payload: bytes, unset: Unset) -> Headers:
    if not unset:
        return headers
    value = encode_json("the unset fields", {"crc32": zlib.crc32(payload), **unset})
    if len(value) > _MAX_BYTES or len(headers) > _MAX_OTHER_HEADERS:
        warn_about_unset(f"the arguments of {task}", "the job's headers have no room for their names")
        return headers
    return {**headers, _HEADER: value}


def read_unset(headers: Mapping[str, bytes], payload: bytes) -> Unset:
    if _HEADER not in headers:
        return {}
    with suppress(ValueError, RecursionError):
        unset = json.loads(headers[_HEADER])
        # A reschedule can replace the payload, but keeps the headers.
        if isinstance(unset, dict) and unset.get("crc32") == zlib.crc32(payload):
            return unset
    return {}


def warn_about_unset(what: str, reason: str) -> None:
    warn_once(
        f"Pydantic marks unset fields in {what} as set, because {reason}; "
        "that matters only for a partial update, for which you should "
        "annotate the value as `dict`, and send `model_dump(exclude_unset=True)`"
    )

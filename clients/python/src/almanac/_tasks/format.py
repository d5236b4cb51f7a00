"""The format of tasks that all clients share. docs/reference/jobs.md describes it."""

import json
import secrets
import time
from collections.abc import Mapping, Sequence
from typing import Any

from almanac._core.values import encode_json

GROUP = "workers"
CRON_HEADER = "task-cron"
BYTES_HEADER = "task-bytes"
"""How the caller has written bytes: as `text` or as `base64`. No reader could tell them apart."""
RESULT_BYTES_HEADER = "task-result-bytes"
"""How the caller will read the bytes in the result."""


def new_id() -> str:
    """Return 32 hexadecimal digits, of which the first 12 are the time in milliseconds."""
    return f"{time.time_ns() // 1_000_000:012x}{secrets.token_hex(10)}"


def encode_arguments(task: str, args: Sequence[object], kwargs: Mapping[str, object]) -> bytes:
    return encode_json(f"the arguments of {task}", {"args": args, "kwargs": kwargs} if kwargs else {"args": args})


def decode_arguments(payload: bytes) -> tuple[list[Any], dict[str, Any]]:
    body = json.loads(payload or b"{}")
    if isinstance(body, dict) and body.keys() <= {"args", "kwargs"}:
        args, kwargs = body.get("args", []), body.get("kwargs", {})
        if isinstance(args, list) and isinstance(kwargs, dict):
            return args, kwargs
    raise ValueError('the payload must be {"args": [...], "kwargs": {...}}')

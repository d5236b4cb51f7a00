"""The format of tasks that all clients share. docs/reference/jobs.md describes it."""

import json
import secrets
import time
from collections.abc import Mapping, Sequence
from typing import Any

from almanac._core.json import warn_about_losses
from almanac._core.values import encode_json

GROUP = "workers"
CRON_HEADER = "task-cron"


def new_id() -> str:
    """Return 32 hexadecimal digits, of which the first 12 are the time in milliseconds."""
    return f"{time.time_ns() // 1_000_000:012x}{secrets.token_hex(10)}"


def encode_arguments(task: str, args: Sequence[object], kwargs: Mapping[str, object]) -> bytes:
    what = f"the arguments of {task}"
    payload = encode_json(what, {"args": args, "kwargs": kwargs} if kwargs else {"args": args})
    warn_about_losses(what, [*args, *kwargs.values()], origin=what)
    return payload


def decode_arguments(payload: bytes) -> tuple[list[Any], dict[str, Any]]:
    body = json.loads(payload or b"{}")
    if isinstance(body, dict) and body.keys() <= {"args", "kwargs"}:
        args, kwargs = body.get("args", []), body.get("kwargs", {})
        if isinstance(args, list) and isinstance(kwargs, dict):
            return args, kwargs
    raise ValueError('the payload must be {"args": [...], "kwargs": {...}}')

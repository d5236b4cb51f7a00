"""Recognizes the sleeps, waits and children that tasks of 0.5.0 and earlier have stored."""

import json
import re

from almanac import api

# The children of a task are an ordinary step, whose value has these fields, and optionally more.
_CHILDREN_FIELDS = [
    {"topic", "prefix", "count"},  # Go
    {"originalTopic", "idPrefix", "keys"},  # TypeScript
    {"original_topic", "prefix", "keys"},  # Python
]
_OPTIONAL_FIELDS = {"keys", "hashes"}
_ID_PREFIX = re.compile(rb'"(prefix|idPrefix)": ?"[0-9a-f]{32}"')


def is_wait(step: api.JobStep) -> bool:
    return step.state != api.STEP_STATE_DONE or _lists_children(step.value)


def _lists_children(value: bytes) -> bool:
    if not _ID_PREFIX.search(value):
        return False
    try:
        decoded = json.loads(value)
    except (ValueError, RecursionError):  # Another client may store any bytes.
        return False
    if not isinstance(decoded, dict):
        return False
    return any(fields <= decoded.keys() <= fields | _OPTIONAL_FIELDS for fields in _CHILDREN_FIELDS)

"""Warns about values that JSON accepts, but returns as something that behaves differently."""

from collections.abc import Hashable
from enum import Enum

from almanac._core.warnings import warn_once

_SCALARS = frozenset({str, int, float, bool, type(None)})


def warn_about_losses(what: str, value: object, origin: Hashable) -> None:
    """Warn once for each origin and type. The value must have been encoded, to rule out a cycle."""
    for loss in _losses(value):
        warn_once(f"JSON changes {what}: {loss}", cause=(origin, loss))


def _losses(root: object) -> set[str]:
    losses = set()
    values = [root]
    for value in values:
        if type(value) in _SCALARS:
            continue
        if isinstance(value, Enum):
            losses.add(f"a member of {type(value).__name__} becomes its value; pass `.value`")
        elif isinstance(value, dict):
            values.extend(value.values())
            for key_type in set(map(type, value)) - {str}:
                if issubclass(key_type, Enum) or not issubclass(key_type, str):
                    losses.add(f"{key_type.__name__} keys become str; use str keys, or a list of pairs")
        elif isinstance(value, list | tuple):
            values.extend(value)
            if hasattr(value, "_fields"):
                losses.add(f"a {type(value).__name__} becomes a list without its names; pass `._asdict()`")
    return losses

"""Finds the values that JSON accepts, but returns as others.

A tuple becomes a list, and an enum's member becomes its value. Neither counts, because the data is
the same.
"""

import builtins
from typing import Any

_SCALARS = frozenset({str, int, float, bool, type(None)})

DICTS: tuple[Any, ...] = dict, getattr(builtins, "frozendict", dict)  # The second is new in Python 3.15.


def find_loss(what: str, root: object) -> str:
    """Describe how JSON would change a value. It must have been encoded, to rule out a cycle."""
    values: list[Any] = [root]
    for value in values:
        if type(value) in _SCALARS:
            continue
        if isinstance(value, DICTS):
            values.extend(value.values())
            for key in value:
                if not isinstance(key, str):
                    problem = f"{type(key).__name__} keys would become str"
                    return f"{what} cannot be stored as JSON: {problem}; use str keys, or `list(mapping.items())`"
        elif isinstance(value, list | tuple):
            values.extend(value)
    return ""

"""Checks arguments against the parameters of a task's function."""

import inspect
import sys
from collections.abc import Callable, Mapping, Sequence
from functools import lru_cache, partial

if sys.version_info >= (3, 14):
    from annotationlib import Format

    # By default, it evaluates the annotations, whose names may exist only for the type checker.
    _signature = partial(inspect.signature, annotation_format=Format.STRING)
else:
    _signature = inspect.signature


def check_arguments(function: Callable[..., object], args: Sequence[object], kwargs: Mapping[str, object]) -> None:
    """Raise TypeError if the number or the names of the arguments do not fit."""
    _check_shape(function, len(args), tuple(kwargs))


@lru_cache(maxsize=4096)
def _check_shape(function: Callable[..., object], count: int, names: tuple[str, ...]) -> None:
    # A decorator may supply some of the arguments of the function that it wraps.
    _signature(function, follow_wrapped=False).bind(*range(count), **dict.fromkeys(names))

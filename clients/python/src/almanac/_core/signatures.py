"""Checks arguments against the parameters of a task's or a step's function."""

import inspect
import sys
from collections.abc import Callable, Mapping, Sequence
from functools import lru_cache, partial
from types import MethodType

if sys.version_info >= (3, 14):
    from annotationlib import Format

    # By default, it evaluates the annotations, whose names may exist only for the type checker.
    _signature = partial(inspect.signature, annotation_format=Format.STRING)
else:
    _signature = inspect.signature


def check_arguments(function: Callable[..., object], args: Sequence[object], kwargs: Mapping[str, object]) -> None:
    """Raise TypeError if the number or the names of the arguments do not fit."""
    _check_shape(function, len(args), tuple(kwargs))


def rejects_arguments(function: Callable[..., object], args: Sequence[object], kwargs: Mapping[str, object]) -> bool:
    """Report whether the arguments certainly do not fit. No cache keeps the function alive."""
    try:
        _signature(function, follow_wrapped=False).bind(*args, **kwargs)
    except TypeError:
        return True
    except ValueError:  # Some built-in functions have no signature.
        pass
    return False


def accepts_keyword(function: Callable[..., object], name: str) -> bool:
    """Report whether a function with a signature has this parameter, or takes any keyword."""
    try:
        _signature(function, follow_wrapped=False).bind_partial(**{name: None})
    except TypeError:
        return False
    return True


def without_flow(workflow: Callable[..., object]) -> Callable[..., object]:
    """Return a view of a workflow's function with only the parameters that its jobs supply."""
    try:
        _signature(workflow, follow_wrapped=False).bind_partial("flow")
    except TypeError:
        raise TypeError("a workflow's function must take the flow as its first parameter") from None
    return MethodType(workflow, "flow")  # Unlike `partial`, it keeps the annotations.


@lru_cache(maxsize=4096)
def _check_shape(function: Callable[..., object], count: int, names: tuple[str, ...]) -> None:
    # A decorator may supply some of the arguments of the function that it wraps.
    _signature(function, follow_wrapped=False).bind(*range(count), **dict.fromkeys(names))

"""Checks arguments against the parameters of a task's or a step's function."""

import inspect
import sys
from collections.abc import Callable, Mapping, Sequence
from functools import lru_cache, partial
from types import MethodType, SimpleNamespace
from typing import Any, get_type_hints

if sys.version_info >= (3, 14):
    from annotationlib import Format, get_annotations

    # By default, they evaluate all annotations, whose names may exist only for the type checker.
    signature = partial(inspect.signature, annotation_format=Format.STRING)
    _annotations = partial(get_annotations, format=Format.FORWARDREF)
else:
    signature = inspect.signature

    def _annotations(function: object) -> dict[str, Any]:
        return getattr(function, "__annotations__", {})


def annotation_of(function: Callable[..., object], name: str) -> Any:
    """Resolve one annotation of a function, whatever the others are. It is Any if it is missing."""
    annotations = _annotations(function)
    if name not in annotations:
        return Any
    # These are the other attributes that `get_type_hints` reads.
    names = "__code__", "__defaults__", "__kwdefaults__", "__type_params__"
    view = SimpleNamespace(**{each: getattr(function, each) for each in names if hasattr(function, each)})
    view.__annotations__ = {name: annotations[name]}
    return get_type_hints(view, getattr(inspect.unwrap(function), "__globals__", {}), include_extras=True)[name]


def check_arguments(function: Callable[..., object], args: Sequence[object], kwargs: Mapping[str, object]) -> None:
    """Raise TypeError if the number or the names of the arguments do not fit."""
    _check_shape(function, len(args), tuple(kwargs))


def rejects_arguments(function: Callable[..., object], args: Sequence[object], kwargs: Mapping[str, object]) -> bool:
    """Report whether the arguments certainly do not fit. No cache keeps the function alive."""
    try:
        signature(function, follow_wrapped=False).bind(*args, **kwargs)
    except TypeError:
        return True
    except ValueError:  # Some built-in functions have no signature.
        pass
    return False


def accepts_keyword(function: Callable[..., object], name: str) -> bool:
    """Report whether a function with a signature has this parameter, or takes any keyword."""
    try:
        signature(function, follow_wrapped=False).bind_partial(**{name: None})
    except TypeError:
        return False
    return True


def without_flow(workflow: Callable[..., object]) -> Callable[..., object]:
    """Return a view of a workflow's function with only the parameters that its jobs supply."""
    try:
        signature(workflow, follow_wrapped=False).bind_partial("flow")
    except TypeError:
        raise TypeError("a workflow's function must take the flow as its first parameter") from None
    return MethodType(workflow, "flow")  # Unlike `partial`, it keeps the annotations.


@lru_cache(maxsize=4096)
def _check_shape(function: Callable[..., object], count: int, names: tuple[str, ...]) -> None:
    # A decorator may supply some of the arguments of the function that it wraps.
    signature(function, follow_wrapped=False).bind(*range(count), **dict.fromkeys(names))

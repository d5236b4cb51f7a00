"""Converts a task's values by its annotations. Only a queue with `pydantic=True` imports it."""

import inspect
from collections.abc import Callable, Mapping, Sequence
from functools import cached_property, partial
from types import SimpleNamespace
from typing import Any, TypeVar, get_type_hints

import pydantic
from pydantic.fields import FieldInfo
from typing_extensions import Self  # Pydantic depends on it.

from almanac._core.warnings import warn_once
from almanac._tasks.conversion import Arguments, Converter, JsonArguments
from almanac._tasks.pydantic_values import (
    Adapter,
    Dumped,
    differ,
    dump,
    dump_untyped,
    load,
    mark_unset,
    unset_tree,
    warn_about_future,
)
from almanac._tasks.unset import Unset, warn_about_unset

if tuple(map(int, pydantic.VERSION.split(".")[:2])) < (2, 11):
    raise ImportError(f"pydantic=True needs Pydantic 2.11 or later, but found {pydantic.VERSION}")


def converter(task: str, function: Callable[..., Any] | None) -> Converter:
    return _ByAnnotation(task, function) if function else _ByValue(task)


class _ByValue(Converter):
    """Serves a reference, which has no annotations at run time."""

    def __init__(self, task: str) -> None:
        self._task = task

    def dump_arguments(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> JsonArguments:
        what = f"the arguments of {self._task}"
        return JsonArguments(dump_untyped(what, args), dump_untyped(what, kwargs), unset={})


class _ByAnnotation(Converter):
    """A value without an annotation stays plain JSON, because nothing could convert it back."""

    def __init__(self, task: str, function: Callable[..., Any]) -> None:
        self._task = task
        self._function = function
        self._decorated = hasattr(function, "__wrapped__")
        self._adapters: dict[str, Adapter] = {}
        self._checked_for_future: set[str] = set()

    def check(self) -> None:
        # A decorator may supply arguments, such as a session, whose types Pydantic cannot handle.
        for name in ["return"] if self._decorated else self._annotations:
            if name == "return" or name in self._signature.parameters:  # A workflow's flow is neither.
                self._adapter(name)
        for name, parameter in self._signature.parameters.items():
            if isinstance(parameter.default, FieldInfo) and not self._decorated:
                raise TypeError(f"the parameter {name!r} of {self._task} must have its Field in Annotated[...]")

    def dump_arguments(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> JsonArguments:
        self._check_positions(args, kwargs, allow_defaults=False)
        by_position, by_keyword = self._convert_arguments(self._dump, args, kwargs)
        unset = {
            "args": unset_tree({position: dumped.unset for position, dumped in enumerate(by_position)}),
            "kwargs": unset_tree({keyword: dumped.unset for keyword, dumped in by_keyword.items()}),
        }
        return JsonArguments(
            [dumped.form for dumped in by_position],
            {keyword: dumped.form for keyword, dumped in by_keyword.items()},
            unset_tree(unset),
        )

    def load_arguments(self, args: Sequence[Any], kwargs: Mapping[str, Any], unset: Unset) -> Arguments:
        # A deploy may have added a parameter with a default since the job was enqueued.
        self._check_positions(args, kwargs, allow_defaults=True)
        args, kwargs = self._convert_arguments(self._load, args, kwargs)
        mark_unset({"args": args, "kwargs": kwargs}, unset)
        return args, kwargs

    def warn_about_replays(self, first: Arguments, load: Callable[[], Arguments]) -> None:
        for name, adapter in self._adapters.copy().items():  # Another thread may add one.
            if name != "return" and name not in self._checked_for_future:
                self._checked_for_future.add(name)
                warn_about_future(f"the argument {name!r} of {self._task}", adapter)
        try:
            is_stable = not differ(first, load())
        except Exception:  # A validator can raise anything, and the first load was valid.
            is_stable = False
        if not is_stable:
            warn_once(
                f"The arguments of {self._task} differ each time that Pydantic loads them, and so in each replay; "
                "let the caller send generated defaults such as IDs and times, or create them in a step"
            )

    def dump_result(self, value: object) -> object:
        dumped = self._dump("return", value)
        if dumped.unset:
            warn_about_unset(f"the result of {self._task}", "a result stores only their values")
        return dumped.form

    def load_result(self, value: object) -> Any:
        return self._load("return", value)

    def dump_step(self, what: str, function: Callable[..., Any], value: object) -> object:
        adapter = _result_adapter(function)
        warn_about_future(what, adapter)
        dumped = dump(what, adapter, adapter.validate_python(value))
        if dumped.unset:
            warn_about_unset(what, "a step stores only their values")
        return dumped.form

    def load_step(self, function: Callable[..., Any], value: object) -> Any:
        return load(_result_adapter(function), value)

    @cached_property
    def _annotations(self) -> dict[str, Any]:
        """The first use resolves them, because they may name classes that follow the task."""
        try:
            return get_type_hints(self._function, include_extras=True)
        except NameError as error:
            raise TypeError(
                f"Pydantic needs the annotations of {self._task} at run time, but {error}; "
                "import it at the top of the module, outside `if TYPE_CHECKING`"
            ) from error

    @cached_property
    def _signature(self) -> inspect.Signature:
        return inspect.signature(self._function)

    def _adapter(self, name: str) -> Adapter | None:
        annotation = self._annotations.get(name, Any)
        if name not in self._adapters and annotation not in (Any, object):
            self._adapters[name] = pydantic.TypeAdapter(annotation)
        return self._adapters.get(name)

    def _convert_arguments(
        self, convert: Callable[[str, object], object], args: Sequence[Any], kwargs: Mapping[str, Any]
    ) -> Arguments:
        self.check()
        # Binding the positions and keywords finds their parameters, and keeps the call's form.
        bound = self._signature.bind_partial(*range(len(args)), **{keyword: keyword for keyword in kwargs})
        parameters: dict[int | str, str] = {}
        for parameter, places in bound.arguments.items():
            variadic = isinstance(places, tuple | dict)
            parameters |= dict.fromkeys(places if variadic else [places], parameter)
        return (
            [convert(parameters[position], value) for position, value in enumerate(args)],
            {keyword: convert(parameters[keyword], value) for keyword, value in kwargs.items()},
        )

    def _check_positions(self, args: Sequence[Any], kwargs: Mapping[str, Any], *, allow_defaults: bool) -> None:
        """A decorator that supplies an argument shifts the others, and leaves one unbound."""
        if not (args and self._decorated):
            return
        bound = self._signature.bind_partial(*args, **kwargs).arguments
        for name, parameter in self._signature.parameters.items():
            has_position = parameter.kind in (parameter.POSITIONAL_ONLY, parameter.POSITIONAL_OR_KEYWORD)
            may_be_unbound = allow_defaults and parameter.default is not parameter.empty
            if has_position and name not in bound and not may_be_unbound:
                raise TypeError(f"{self._task} has a decorator and gets no {name!r}, so pass its arguments by keyword")

    def _dump(self, name: str, value: object) -> Dumped:
        adapter = self._adapter(name)
        if not adapter:
            return Dumped(value, {})
        what = f"the result of {self._task}" if name == "return" else f"the argument {name!r} of {self._task}"
        return dump(what, adapter, adapter.validate_python(value))

    def _load(self, name: str, value: object) -> object:
        adapter = self._adapter(name)
        return load(adapter, value) if adapter else value


def _result_adapter(function: Callable[..., Any]) -> Adapter:
    annotation = _result_annotation(function)
    # A type variable would store only the fields of its bound.
    if annotation in (Any, object) or isinstance(annotation, TypeVar):
        raise TypeError(
            "Pydantic needs a concrete return annotation, which a lambda, a mock or a generic function lacks; "
            "call that from an annotated def"
        )
    return pydantic.TypeAdapter(annotation)


def _result_annotation(function: Any) -> Any:
    function = inspect.unwrap(function)
    if isinstance(function, partial):
        return _result_annotation(function.func)
    if isinstance(function, type):
        return function
    if not inspect.isroutine(function):
        function = inspect.unwrap(function.__call__)
    # The annotations of the parameters may exist only for the type checker.
    result = SimpleNamespace(__annotations__={"return": getattr(function, "__annotations__", {}).get("return", Any)})
    annotation = get_type_hints(result, getattr(function, "__globals__", {}), include_extras=True)["return"]
    if annotation is Self and inspect.ismethod(function):
        owner = function.__self__
        return owner if isinstance(owner, type) else type(owner)
    return annotation

"""Converts a task's values by its annotations. Only a queue with `pydantic=True` imports it."""

import copy
import inspect
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import cached_property, partial
from typing import Any, TypeVar

import pydantic
from pydantic.fields import FieldInfo
from typing_extensions import Self  # Pydantic depends on it.

from almanac._core.signatures import annotation_of, signature
from almanac._core.warnings import warn_once
from almanac._tasks.conversion import Arguments, Converter, JsonArguments
from almanac._tasks.pydantic_reading import Reader, respell
from almanac._tasks.pydantic_schemas import has_encoded_bytes, has_text_bytes, warn_about_future
from almanac._tasks.pydantic_values import Adapter, Dumped, differ, dump, dump_untyped, load, mark_unset, unset_tree
from almanac._tasks.unset import Unset
from almanac._workflows.calls import Reading

if tuple(map(int, pydantic.VERSION.split(".")[:2])) < (2, 11):
    raise ImportError(f"pydantic=True needs Pydantic 2.11 or later, but found {pydantic.VERSION}")


def converter(task: str, function: Callable[..., Any] | None) -> Converter:
    return _ByAnnotation(task, function) if function else _ByValue(task)


class _ByValue(Converter):
    """Serves a reference, which has no annotations at run time."""

    def __init__(self, task: str) -> None:
        self._task = task

    def dump_arguments(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> JsonArguments:
        dump_one = partial(dump_untyped, f"the arguments of {self._task}")
        return _join(list(map(dump_one, args)), {keyword: dump_one(value) for keyword, value in kwargs.items()})


class _ByAnnotation(Converter):
    """A value without an annotation stays plain JSON, because nothing could convert it back."""

    def __init__(self, task: str, function: Callable[..., Any]) -> None:
        self._task = task
        self._function = function
        self._decorated = hasattr(function, "__wrapped__")
        self._adapters: dict[str, Adapter | None] = {}
        self._readers: dict[str, Reader] = {}
        self._checked_for_future: set[str] = set()
        self._reading = Reading(differs=True)  # Only a workflow needs the comparison, and brings its own.

    def check(self) -> None:
        # A decorator may supply arguments, such as a session, whose types Pydantic cannot handle.
        for name in ["return"] if self._decorated else [*self._signature.parameters, "return"]:
            self._adapter(name)
        for name, parameter in self._signature.parameters.items():
            if isinstance(parameter.default, FieldInfo) and not self._decorated:
                raise TypeError(f"the parameter {name!r} of {self._task} must have its Field in Annotated[...]")

    def with_reading(self, reading: Reading) -> Converter:
        view = copy.copy(self)
        view._reading = reading
        return view

    def dump_arguments(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> JsonArguments:
        self._check_positions(args, kwargs, allow_defaults=False)
        return _join(*self._convert_arguments(self._validate_and_dump, args, kwargs))

    def load_arguments(self, args: Sequence[Any], kwargs: Mapping[str, Any], unset: Unset) -> Arguments:
        if kwargs and self._reading.is_strict:
            respelled = respell(kwargs, self._keywords(len(args)))
            self._reading.differs |= respelled.keys() != kwargs.keys()
            kwargs = respelled
        # A deploy may have added a parameter with a default since the job was enqueued.
        self._check_positions(args, kwargs, allow_defaults=True)
        args, kwargs = self._convert_arguments(self._load, args, kwargs)
        mark_unset({"args": args, "kwargs": kwargs}, unset)
        return args, kwargs

    def check_base64_arguments(self) -> None:
        if self._reading.is_strict and self._takes_text_bytes:
            raise TypeError("the caller sends bytes as base64; annotate pydantic.Base64Bytes instead of bytes")

    def check_base64_result(self) -> None:
        if self._reading.is_strict and self._returns_text_bytes:
            raise TypeError(
                "the caller reads the result's bytes as base64; annotate pydantic.Base64Bytes instead of bytes"
            )

    def reads_result_as_text(self) -> bool:
        return self._returns_text_bytes

    def dump_loaded(self, loaded: Arguments) -> JsonArguments:
        for name, adapter in self._adapters.copy().items():  # Another thread may add one.
            if adapter and name != "return" and name not in self._checked_for_future:
                self._checked_for_future.add(name)
                warn_about_future(self._describe(name), adapter)
        return _join(*self._convert_arguments(self._dump, *loaded))

    def varies(self, loaded: Arguments, load_again: Callable[[], Arguments]) -> bool:
        return differ(loaded, load_again())

    def dump_result(self, value: object) -> object:
        dumped = _unchanged(self._validate_and_dump("return", value))
        if dumped.unset:
            warn_once(
                f"The result of {self._task} stores the defaults of its unset fields, so they arrive as set; "
                "for a partial update, annotate `dict`, and return `model_dump(exclude_unset=True)`"
            )
        return dumped.form

    def load_result(self, value: object) -> Any:
        return self._load("return", value)

    def dump_step(self, what: str, function: Callable[..., Any], value: object) -> tuple[object, Unset]:
        adapter = _result_adapter(function)
        warn_about_future(what, adapter)
        dumped = _unchanged(dump(what, adapter, adapter.validate_python(value)))
        return dumped.form, dumped.unset

    def load_step(self, function: Callable[..., Any], value: object, unset: Unset) -> Any:
        adapter = _result_adapter(function)
        loaded = self._read(adapter, Reader(adapter.core_schema), value)
        mark_unset(loaded, unset)
        return loaded

    @cached_property
    def _returns_text_bytes(self) -> bool:
        """In a type with both forms, the base64 may be all that the other side treats as bytes."""
        adapter = self._adapter("return")
        return adapter is not None and has_text_bytes(adapter) and not has_encoded_bytes(adapter)

    @cached_property
    def _takes_text_bytes(self) -> bool:
        for name in self._signature.parameters:
            # Only a decorator can supply an argument whose type is unusable.
            with suppress(TypeError, pydantic.PydanticUserError):
                adapter = self._adapter(name)
                if adapter and has_text_bytes(adapter):
                    return True
        return False

    def _keywords(self, positions: int) -> dict[str, str]:
        """Return the parameters that keywords can fill. `**kwargs` keeps every spelling."""
        parameters = self._signature.parameters.values()
        if any(parameter.kind == parameter.VAR_KEYWORD for parameter in parameters):
            return {}
        filled = self._signature.bind_partial(*range(positions)).arguments
        return {name: name for name in self._signature.parameters if name not in filled}

    def _annotation(self, name: str) -> Any:
        """The first use resolves it, because it may name a class that follows the task."""
        try:
            return annotation_of(_routine_of(self._function), name)
        except NameError as error:
            raise TypeError(
                f"Pydantic needs the annotations of {self._task} at run time, but {error}; "
                "import it at the top of the module, outside `if TYPE_CHECKING`"
            ) from error

    @cached_property
    def _signature(self) -> inspect.Signature:
        return signature(self._function)

    def _adapter(self, name: str) -> Adapter | None:
        if name not in self._adapters:
            annotation = self._annotation(name)
            self._adapters[name] = None if annotation in (Any, object) else pydantic.TypeAdapter(annotation)
        return self._adapters[name]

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

    def _validate_and_dump(self, name: str, value: object) -> Dumped:
        adapter = self._adapter(name)
        return self._dump(name, adapter.validate_python(value) if adapter else value)

    def _dump(self, name: str, value: object) -> Dumped:
        adapter = self._adapter(name)
        return dump(self._describe(name), adapter, value) if adapter else Dumped(value, {})

    def _load(self, name: str, value: object) -> object:
        adapter = self._adapter(name)
        if not adapter:
            return value
        if name not in self._readers:
            self._readers[name] = Reader(adapter.core_schema)
        return self._read(adapter, self._readers[name], value)

    def _read(self, adapter: Adapter, reader: Reader, value: object) -> object:
        prepared = reader.prepare(value) if self._reading.is_strict else value
        self._reading.differs = self._reading.differs or prepared != value
        return load(adapter, prepared)

    def _describe(self, name: str) -> str:
        return f"the result of {self._task}" if name == "return" else f"the argument {name!r} of {self._task}"


def _join(by_position: Sequence[Dumped], by_keyword: Mapping[str, Dumped]) -> JsonArguments:
    every = [*by_position, *by_keyword.values()]
    unset = {
        "args": unset_tree({position: dumped.unset for position, dumped in enumerate(by_position)}),
        "kwargs": unset_tree({keyword: dumped.unset for keyword, dumped in by_keyword.items()}),
    }
    return JsonArguments(
        [dumped.form for dumped in by_position],
        {keyword: dumped.form for keyword, dumped in by_keyword.items()},
        unset_tree(unset),
        loss=next((dumped.loss for dumped in every if dumped.loss), ""),
        has_text_bytes=any(dumped.has_text_bytes for dumped in every),
    )


def _unchanged(dumped: Dumped) -> Dumped:
    if dumped.loss:
        raise TypeError(dumped.loss)
    return dumped


def _result_adapter(function: Callable[..., Any]) -> Adapter:
    annotation = _result_annotation(function)
    # A type variable would store only the fields of its bound.
    if annotation in (Any, object) or isinstance(annotation, TypeVar):
        raise TypeError(
            "Pydantic needs a concrete return annotation, which a lambda, a mock or a generic function lacks; "
            "call that from an annotated def"
        )
    return pydantic.TypeAdapter(annotation)


def _routine_of(function: Any) -> Any:
    """Return the function, method or class that has the annotations of a callable."""
    inner = inspect.unwrap(function)
    if isinstance(inner, partial):
        return _routine_of(inner.func)
    if isinstance(inner, type):
        return inner
    if not inspect.isroutine(inner):
        return inner.__call__
    return function if inspect.isroutine(function) else inner


def _result_annotation(function: Any) -> Any:
    function = inspect.unwrap(_routine_of(function))
    if isinstance(function, type):
        return function
    annotation = annotation_of(function, "return")
    if annotation is Self and inspect.ismethod(function):
        owner = function.__self__
        return owner if isinstance(owner, type) else type(owner)
    return annotation

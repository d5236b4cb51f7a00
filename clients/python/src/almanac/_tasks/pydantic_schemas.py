"""Searches a type's schema for the parts that need care."""

from collections.abc import Callable, Iterator, Mapping
from typing import Any

from pydantic import TypeAdapter

from almanac._core.warnings import warn_once

Schema = Mapping[str, Any]


def has_text_bytes(adapter: TypeAdapter[Any]) -> bool:
    """Report whether a type has bytes that it reads from UTF-8 text."""
    return any(node.get("type") == "bytes" for node in _nodes(adapter, skip=_decodes_bytes))


def has_encoded_bytes(adapter: TypeAdapter[Any]) -> bool:
    """Report whether a type has bytes that it decodes, as from base64."""
    return any(map(_decodes_bytes, _nodes(adapter)))


def warn_about_future(what: str, adapter: TypeAdapter[Any]) -> None:
    """Warn of a type whose values become invalid while a workflow waits."""
    if any(node.get("now_op") == "future" for node in _nodes(adapter)):
        warn_once(
            f"Each replay validates {what} again, and fails once its FutureDatetime or FutureDate has passed; "
            "annotate a plain datetime or date, and check it before the enqueue or in a step"
        )


def _decodes_bytes(node: Schema) -> bool:
    wraps_bytes = str(node.get("type")).startswith("function-") and node.get("schema", {}).get("type") == "bytes"
    encoding: str = node.get("config", {}).get("val_json_bytes", "utf8")
    return wraps_bytes or encoding != "utf8"


def _nodes(adapter: TypeAdapter[Any], skip: Callable[[Schema], bool] = lambda _: False) -> Iterator[Schema]:
    parts: list[object] = [adapter.core_schema]
    seen = set()
    for part in parts:
        if id(part) in seen:
            continue
        seen.add(id(part))
        if isinstance(part, list | tuple):
            parts.extend(part)
        elif isinstance(part, dict) and not isinstance(part.get("type"), str):  # For example, it lists fields.
            parts.extend(part.values())
        elif isinstance(part, dict) and not skip(part):
            yield part
            parts.extend(value for key, value in part.items() if key != "default")

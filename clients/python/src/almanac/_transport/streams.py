"""Decodes streaming responses: binary frames, or the lines of JSON that a node of 0.5.0 sends."""

import json
from collections.abc import AsyncIterable, AsyncIterator
from contextlib import suppress

from google.protobuf import json_format
from google.protobuf.message import DecodeError

from almanac._core import errors
from almanac._method import Response

FRAMES_TYPE = "application/x-protobuf-frames"
STREAM_TYPES = f"{FRAMES_TYPE}, application/x-ndjson; end-marker=true"
# Behind some proxies, only the marker distinguishes a complete stream from a broken one.
END_MARKER = '{"@end":true}'

_LENGTH_BYTES = 4
# This bit of a length marks a stream's last frame, which contains a line of JSON.
_LAST_FRAME_BIT = 1 << 31

Part = bytes | str
"""A binary message, or a line of JSON."""


async def split_frames(chunks: AsyncIterable[bytes]) -> AsyncIterator[Part]:
    """Split a body into frames, each of which follows its length. Omit an incomplete last one."""
    rest = bytearray()
    async for chunk in chunks:
        rest += chunk
        while len(rest) >= _LENGTH_BYTES:
            is_last, length = divmod(int.from_bytes(rest[:_LENGTH_BYTES], "big"), _LAST_FRAME_BIT)
            end = _LENGTH_BYTES + length
            if len(rest) < end:
                break
            frame = rest[_LENGTH_BYTES:end]
            del rest[:end]
            yield _text(frame) if is_last else bytes(frame)


async def split_lines(chunks: AsyncIterable[bytes]) -> AsyncIterator[Part]:
    """Split a body at line feeds. Omit an incomplete last line."""
    partial = bytearray()
    async for chunk in chunks:
        *ends, rest = chunk.split(b"\n")
        for end in ends:
            yield _text(partial + end)
            partial.clear()
        partial += rest


def _text(line: bytearray) -> str:
    return line.decode(errors="replace").strip()


def decode(part: Part, kind: type[Response]) -> Response:
    """Return the message in a part, or raise its error."""
    with suppress(ValueError, DecodeError, json_format.ParseError):
        if isinstance(part, bytes):
            return kind.FromString(part)
        if isinstance(fields := json.loads(part), dict):
            if isinstance(fields.get("error"), str) and "reason" in fields:
                raise errors.from_json(fields)
            return json_format.ParseDict(fields, kind(), ignore_unknown_fields=True)
    raise errors.unknown_outcome(f"the response is not from a node: {part[:200]!r}")

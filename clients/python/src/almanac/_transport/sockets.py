"""Sends the header and the body of a request in one packet."""

import ssl
from contextlib import suppress
from typing import Any

import httpcore


class CoalescingStream(httpcore.AsyncNetworkStream):
    """Holds the parts of a request back until httpcore reads the response.

    httpcore writes the header and the body separately. The second write would cost a turn of the
    event loop and a system call, and wake the node once more.
    """

    def __init__(self, stream: httpcore.AsyncNetworkStream) -> None:
        self._stream = stream
        self._unsent: list[bytes] = []

    async def write(self, buffer: bytes, timeout: float | None = None) -> None:
        self._unsent.append(buffer)

    async def read(self, max_bytes: int, timeout: float | None = None) -> bytes:
        if self._unsent:
            request = b"".join(self._unsent)
            self._unsent.clear()
            # A server that rejects a request early may still have sent its reason.
            with suppress(httpcore.WriteError):
                await self._stream.write(request, timeout)
        return await self._stream.read(max_bytes, timeout)

    async def start_tls(
        self, ssl_context: ssl.SSLContext, server_hostname: str | None = None, timeout: float | None = None
    ) -> httpcore.AsyncNetworkStream:
        return CoalescingStream(await self._stream.start_tls(ssl_context, server_hostname, timeout))

    async def aclose(self) -> None:
        await self._stream.aclose()

    def get_extra_info(self, info: str) -> Any:
        return self._stream.get_extra_info(info)


class CoalescingBackend(httpcore.AnyIOBackend):
    async def connect_tcp(self, *args: Any, **kwargs: Any) -> httpcore.AsyncNetworkStream:
        return CoalescingStream(await super().connect_tcp(*args, **kwargs))

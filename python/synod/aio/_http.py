"""One connection of HTTP/1.1, as far as the JSON gateway needs it."""

from __future__ import annotations

import asyncio
import select
import socket
import ssl
from typing import Optional

from .._settings import Endpoint
from ._tasks import first

#: Seconds in which a machine has to accept a connection.
CONNECT_WITHIN = 3.0
#: Bytes that are read at once, and the longest head of an answer.
PIECE_BYTES = 1 << 16
#: A machine that is gone never ends a connection, so the kernel has to ask. Seconds, and a count.
KEEPALIVE = (("TCP_KEEPIDLE", 5), ("TCP_KEEPINTVL", 2), ("TCP_KEEPCNT", 3))


class Connection:
    """Its methods raise OSError, EOFError, or ValueError if the answer is not HTTP."""

    def __init__(self, transport: asyncio.Transport, reader: asyncio.StreamReader) -> None:
        self.loop = asyncio.get_running_loop()
        self._transport, self._reader = transport, reader
        self._socket = transport.get_extra_info("socket")
        self._chunked = False
        #: Bytes of the body or of its current chunk that are unread. None: up to the end.
        self._left: Optional[int] = 0
        self._stays_open = False

    @staticmethod
    async def open(endpoint: Endpoint, tls: Optional[ssl.SSLContext]) -> Connection:
        # No StreamWriter: in a forked child its destructor would act on the parent's loop.
        reader = asyncio.StreamReader(PIECE_BYTES)
        opening = asyncio.get_running_loop().create_connection(
            lambda: asyncio.StreamReaderProtocol(reader),
            endpoint.host,
            endpoint.port,
            ssl=tls if endpoint.secure else None,
        )
        transport, _ = await first(opening, timeout=CONNECT_WITHIN)
        if transport.is_closing():
            raise ConnectionResetError("the connection was closed at once")
        connection = Connection(transport, reader)
        connection._socket.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for option, value in KEEPALIVE:
            if hasattr(socket, option):
                connection._socket.setsockopt(socket.IPPROTO_TCP, getattr(socket, option), value)
        return connection

    @property
    def reusable(self) -> bool:
        """Whether the last answer was read to its end, and the server has not closed since."""
        whole = self._stays_open and not self._chunked and self._left == 0
        if not whole or self._transport.is_closing() or self._reader.at_eof():
            return False
        # A loop that was kept busy has not seen the end yet. A write sent there would be in doubt.
        news = select.poll()
        news.register(self._socket, select.POLLIN)
        return not news.poll(0)

    async def request(self, start: str, headers: dict[str, str], body: bytes) -> int:
        """Sends a request, and reads the head of its answer; the status."""
        self._stays_open = False
        fields = "".join(f"{name}: {value}\r\n" for name, value in headers.items())
        head = f"{start} HTTP/1.1\r\n{fields}Content-Length: {len(body)}\r\n\r\n"
        self._transport.write(head.encode() + body)
        if await self._reader.readexactly(5) != b"HTTP/":
            raise ValueError("the answer is not HTTP")
        status, *lines = (await self._until(b"\r\n\r\n")).decode("latin-1").lower().split("\r\n")
        told = {name: value.strip() for name, _, value in (line.partition(":") for line in lines)}
        self._chunked = told.get("transfer-encoding") == "chunked"
        length = "0" if self._chunked else told.get("content-length")
        self._left = None if length is None else int(length)
        self._stays_open = status.startswith("1.1") and told.get("connection") != "close"
        return int(status[4:7])

    async def piece(self) -> bytes:
        """The next bytes of the body; none at its end."""
        if self._left is None:
            return await self._reader.read(PIECE_BYTES)
        if self._left == 0 and self._chunked:
            await self._next_chunk()
        if self._left == 0:
            return b""
        data = await self._reader.read(min(self._left, PIECE_BYTES))
        if not data:
            raise EOFError
        self._left -= len(data)
        return data

    async def _next_chunk(self) -> None:
        # The line before it is empty if it ends an earlier chunk.
        size = await self._until(b"\r\n") or await self._until(b"\r\n")
        self._left = int(size.partition(b";")[0], 16)
        if self._left == 0:
            while await self._until(b"\r\n"):
                pass
            self._chunked = False

    async def _until(self, end: bytes) -> bytes:
        try:
            return (await self._reader.readuntil(end))[: -len(end)]
        except asyncio.LimitOverrunError as cause:
            raise ValueError("the answer is not HTTP") from cause

    def close(self) -> None:
        self._transport.abort()

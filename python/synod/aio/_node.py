"""One node of a cluster: its idle connections, and the requests sent to it."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import ssl
import weakref
from typing import Any, NoReturn, Optional

from .. import _errors
from .._errors import Error, NotDone, Refused, Unavailable
from .._settings import Endpoint
from .._wire import R, Request, Streaming, answer_to, encode
from ._http import Connection
from ._tasks import first, now

#: Maximum idle connections, and their lifetime in seconds. Synod closes them after 75 seconds.
IDLE_MAX = 16
IDLE_FOR = 30.0
#: Maximum bytes of JSON in one response.
ANSWER_BYTES_MAX = 1 << 30
#: While a call is pending, a node that has been silent for this many seconds is probed.
QUIET = 3.0

_TLS_ADVICE = "if it uses TLS, pass ca= (`synod admin certificate USER` writes the files)"


def _drop(idle: dict[Connection, asyncio.TimerHandle], connection: Connection) -> None:
    timer = idle.pop(connection, None)
    if timer is not None and connection.loop is asyncio.get_running_loop():
        timer.cancel()
        connection.close()


def _drop_soon(idle: dict[Connection, asyncio.TimerHandle], owner_pid: int) -> None:
    """Closes a discarded client's connections. The garbage collector calls it on any thread."""
    # A forked child must not wake its parent's loop.
    for connection in list(idle) if os.getpid() == owner_pid else []:
        # The loop may have been closed.
        with contextlib.suppress(RuntimeError):
            connection.loop.call_soon_threadsafe(_drop, idle, connection)


class Node:
    def __init__(self, endpoint: Endpoint, tls: Optional[ssl.SSLContext], trusted: bool) -> None:
        self.endpoint = endpoint
        #: Whether it is known to belong to the cluster.
        self.trusted = trusted
        #: When it last sent something; 0 if it never did.
        self.heard = 0.0
        self._tls = tls
        self._idle: dict[Connection, asyncio.TimerHandle] = {}
        self._probe: Optional[asyncio.Task[bool]] = None
        weakref.finalize(self, _drop_soon, self._idle, os.getpid())

    async def connection(self) -> Connection:
        while self._idle:
            connection, timer = self._idle.popitem()
            # Other connections belong to an earlier `asyncio.run`, or to the parent of a forked
            # process.
            if connection.loop is asyncio.get_running_loop():
                timer.cancel()
                if connection.reusable:
                    return connection
                connection.close()
        return await Connection.open(self.endpoint, self._tls)

    def give_back(self, connection: Connection) -> None:
        if connection.reusable and len(self._idle) < IDLE_MAX:
            # The timer must not refer to this object, or it would keep a discarded client alive.
            self._idle[connection] = connection.loop.call_later(
                IDLE_FOR, _drop, self._idle, connection
            )
        else:
            connection.close()

    def close(self) -> None:
        for connection in list(self._idle):
            _drop(self._idle, connection)

    async def falls_silent(self) -> NoReturn:
        """Raises if the node hangs, since its kernel would keep the connections open forever."""
        while True:
            await asyncio.sleep(QUIET)
            if now() - self.heard < QUIET:
                continue
            loop, probe = asyncio.get_running_loop(), self._probe
            if probe is None or probe.done() or probe.get_loop() is not loop:
                probe = self._probe = loop.create_task(self._lives())
            if not await asyncio.shield(probe):
                raise Unavailable("it has stopped answering")

    async def _lives(self) -> bool:
        exchange = Exchange(self)
        try:
            await first(exchange.begin("GET /version", {}, b""), timeout=QUIET)
        except (Unavailable, TimeoutError):
            return False
        finally:
            exchange.close()
        return True

    def explained(self, cause: Exception) -> Unavailable:
        """Translates a connection failure into the client's error."""
        if isinstance(cause, ssl.SSLCertVerificationError):
            return NotDone(f"{cause.verify_message}: pass the cluster's CA certificate as ca=")
        if isinstance(cause, ssl.SSLError):
            return Unavailable(f"TLS failed ({cause.reason}): check https://, cert= and key=")
        if isinstance(cause, (EOFError, ValueError, ConnectionResetError, BrokenPipeError)):
            if self.heard:
                return Unavailable("the connection closed before the node responded")
            advice = "it may require cert= and key=" if self.endpoint.secure else _TLS_ADVICE
            return Unavailable(f"its response is not HTTP: {advice}")
        if isinstance(cause, ConnectionError) and cause.errno:
            return Unavailable(os.strerror(cause.errno))
        return Unavailable(str(cause))


class Exchange:
    """A request to a node, and its responses. The creator must close it."""

    def __init__(self, node: Node) -> None:
        self.node = node
        #: Whether the node may have read the request.
        self.sent = False
        self._connection: Optional[Connection] = None
        self._status = 0
        self._unread = bytearray()

    async def begin(self, start: str, headers: dict[str, str], body: bytes) -> None:
        self.close()
        headers = {"Host": self.node.endpoint.address, **headers}
        try:
            self._connection = await self.node.connection()
            self.sent = True
            self._status = await self._connection.request(start, headers, body)
        except (OSError, EOFError, ValueError) as cause:
            raise self.node.explained(cause) from cause
        self.node.heard = now()

    async def ask(self, request: Request[R], headers: dict[str, str]) -> R:
        """Sends the request, and returns its first response."""
        body = json.dumps(encode(request)).encode()
        headers = {"Content-Type": "application/json", **headers}
        await self.begin(f"POST {request._path}", headers, body)
        return await self.next(request)

    async def next(self, request: Request[R]) -> R:
        """Returns the next response."""
        streams = isinstance(request, Streaming)
        line = await self._line(to_the_end=not streams)
        try:
            parsed = json.loads(line)
        except ValueError:
            parsed = None
        answer = parsed.get("result") if streams and isinstance(parsed, dict) else parsed
        if self._status != 200 or not isinstance(answer, dict):
            raise self._failure(request, parsed, line)
        return answer_to(request, answer)

    async def finish(self) -> None:
        """Reads a single-response stream to its end, so that its connection can be reused."""
        await self._line(to_the_end=True)

    async def _line(self, to_the_end: bool) -> bytes:
        assert self._connection is not None
        searched = 0
        while to_the_end or (end := self._unread.find(b"\n", searched) + 1) == 0:
            searched = len(self._unread)
            if searched > ANSWER_BYTES_MAX:
                raise Refused(f"the response exceeds {ANSWER_BYTES_MAX} bytes: request fewer keys")
            try:
                piece = await self._connection.piece()
            except (OSError, EOFError, ValueError) as cause:
                raise self.node.explained(cause) from cause
            if not piece:
                end = searched
                break
            self.node.heard = now()
            self._unread += piece
        line = bytes(self._unread[:end])
        del self._unread[:end]
        return line

    def _failure(self, request: Request[Any], parsed: Any, line: bytes) -> Error:
        if isinstance(parsed, dict) and isinstance(parsed.get("error"), dict):
            parsed = parsed["error"]
        text = line[:200].decode(errors="replace").strip()
        if isinstance(parsed, dict) and isinstance(parsed.get("message"), str):
            text = parsed["message"]
            code = parsed.get("code", parsed.get("grpc_code"))
            if text != "Not Found" and isinstance(code, int):
                return _errors.of_status(code, text, str(parsed.get("kind", "")))
        if self._status == 404:
            advice = "it is not a client port, or its JSON gateway is turned off"
            if request._path.startswith("/synod/"):
                advice = "this call needs a Synod server as recent as this package"
            where = self.node.endpoint.address
            return Refused(f"{where} has no {request._path}: {advice}", _errors.UNIMPLEMENTED)
        if "HTTP request to an HTTPS server" in text:
            return NotDone(_TLS_ADVICE)
        if self._status == 405 or text.startswith("<?xml"):
            advice = "it is not a client port (2379 by default)"
            where = self.node.endpoint.address
            return Refused(f"{where} does not speak etcd's API: {advice}", _errors.UNIMPLEMENTED)
        if self._status >= 500 or not text:
            return Unavailable(text or "the node ended the call without an answer")
        codes = {401: _errors.UNAUTHENTICATED, 403: _errors.PERMISSION_DENIED}
        return _errors.of_status(codes.get(self._status, _errors.UNKNOWN), text)

    def close(self) -> None:
        connection, self._connection = self._connection, None
        self._unread.clear()
        if connection is not None:
            self.node.give_back(connection)

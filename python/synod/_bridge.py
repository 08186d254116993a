"""Lets blocking code use `synod.aio`, whose event loop runs on one thread of this process.

That thread also renews sessions, whatever the program's own threads do meanwhile.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import inspect
import os
import sys
import threading
from collections.abc import Awaitable, Coroutine
from typing import Any, Callable, ClassVar, Optional

from . import aio

#: How long an interrupted call may take to give back what it holds, in seconds.
CLEAN_UP_WITHIN = 3.0

#: The methods that start tasks on the loop, and those that end them.
BEGINS = ("__aenter__", "__anext__", "next")
ENDS = ("__aexit__", "close")

_lock = threading.Lock()
_loop: Optional[asyncio.AbstractEventLoop] = None


class _Loop(asyncio.SelectorEventLoop):
    """Looks up names and runs users' functions on threads of their own.

    The standard pool refuses work once the main thread has ended, although other threads go on.
    """

    def run_in_executor(  # type: ignore[override]
        self, executor: object, function: Callable[..., Any], *arguments: Any
    ) -> asyncio.Future[Any]:
        done: concurrent.futures.Future[Any] = concurrent.futures.Future()

        def run() -> None:
            if done.set_running_or_notify_cancel():
                try:
                    done.set_result(function(*arguments))
                except BaseException as error:
                    done.set_exception(error)

        threading.Thread(target=run, name="synod helper", daemon=True).start()
        return asyncio.wrap_future(done, loop=self)


def _forget_loop() -> None:
    """A forked child has no thread for its parent's loop, and must not touch its sockets."""
    global _lock, _loop
    _lock, _loop = threading.Lock(), None


os.register_at_fork(after_in_child=_forget_loop)


def _running_loop() -> asyncio.AbstractEventLoop:
    global _loop
    with _lock:
        if _loop is None:
            loop = _Loop()
            threading.Thread(target=loop.run_forever, name="synod", daemon=True).start()
            _loop = loop
        return _loop


def _run(work: Coroutine[Any, Any, Any]) -> Any:
    over = threading.Event()

    async def to_its_end() -> Any:
        try:
            return await work
        finally:
            over.set()

    future = asyncio.run_coroutine_threadsafe(to_its_end(), _running_loop())
    try:
        return future.result()
    except BaseException:
        # After Ctrl-C, a call that waits for a lock has to leave the queue.
        if future.cancel():
            over.wait(CLEAN_UP_WITHIN)
        raise


def _can_wait() -> bool:
    """The loop's thread is gone while Python exits, and it cannot wait for itself.

    A generator that stopped inside a `with` block leaves it wherever it is collected: there, too.
    """
    try:
        on_the_loop = asyncio.get_running_loop() is _loop
    except RuntimeError:
        on_the_loop = False
    return not on_the_loop and not sys.is_finalizing()


def _end_later(work: Coroutine[Any, Any, Any]) -> None:
    if sys.is_finalizing():
        # The cluster ends the session when its time is over.
        work.close()
    else:
        asyncio.run_coroutine_threadsafe(work, _running_loop())


def _off_the_loop(function: Callable[..., Any]) -> Callable[..., Awaitable[Any]]:
    """A user's function may block, or call the client. So may a generator that it returns."""
    return lambda *arguments: asyncio.to_thread(lambda: list(function(*arguments)))


class Blocking:
    """The base of the generated classes. Each stands for an object of its namesake in `aio`."""

    _classes: ClassVar[dict[type, type[Blocking]]] = {}
    _inner: Any
    #: The process whose loop has this object's tasks; 0 if it has none.
    _process = 0

    def __init_subclass__(cls, of: Optional[type] = None) -> None:
        super().__init_subclass__()
        if of is not None:
            Blocking._classes[of] = cls

    @staticmethod
    def _wrap(result: Any) -> Any:
        kind = Blocking._classes.get(type(result))
        if kind is None:
            return result
        wrapped = object.__new__(kind)
        wrapped._inner = result
        return wrapped

    def _get(self, name: str) -> Any:
        return self._wrap(getattr(self._inner, name))

    def _call(self, method: str, /, *arguments: Any, **named: Any) -> Any:
        if self._process not in (0, os.getpid()):
            # A forked child that exits passes through its parent's `with` blocks.
            if method in ENDS:
                return None
            kind = type(self).__name__
            raise RuntimeError(f"this {kind} belongs to the parent process: make one in the child")
        passed = (_off_the_loop(one) if callable(one) else one for one in arguments)
        result = getattr(self._inner, method)(*passed, **named)
        if not inspect.iscoroutine(result):
            return self._wrap(result)
        if not _can_wait():
            if method in ENDS:
                return _end_later(result)
            result.close()
            raise RuntimeError(
                "the client cannot be called while Python exits, or on the client's own thread: "
                "call it outside of finalizers and log handlers"
            )
        result = _run(result)
        if method in BEGINS + ENDS and not isinstance(self._inner, aio.Client):
            self._process = os.getpid() if method in BEGINS else 0
        return self._wrap(result)

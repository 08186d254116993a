"""Tasks that are cancelled while they enter or leave a block."""

from __future__ import annotations

import asyncio
import contextlib
from typing import Any, Callable

from synod import api

from ..support import OnOneNode


class Cancellation(OnOneNode):
    def setUp(self) -> None:
        self.aio = self.cluster.aio_client()

    async def cancel(self, block: contextlib.AbstractAsyncContextManager[Any], at: int) -> None:
        """Keeps cancelling a task from `at` steps into its exit; if negative, into its entry."""
        entered = asyncio.Event()

        async def use() -> None:
            async with block:
                entered.set()

        task = asyncio.create_task(use())
        if at >= 0:
            await entered.wait()
        for _ in range(abs(at)):
            await asyncio.sleep(0)
        if task.cancel():
            while task.cancel():
                await asyncio.sleep(0.001)
            self.assertTrue(task.cancelled())

    def check(self, make: Callable[[], contextlib.AbstractAsyncContextManager[Any]]) -> None:
        async def at_each_step() -> None:
            for at in range(-20, 20):
                await self.cancel(make(), at)
                listed = await self.aio.call(api.SessionListRequest())
                self.assertEqual(listed.sessions, [], f"cancelled at step {at}")
            await self.aio.close()

        asyncio.run(at_each_step())

    def test_a_lock_is_released(self) -> None:
        self.check(lambda: self.aio.lock("cancelled", ttl=600))
        self.keep(self.client.lock("cancelled", timeout=0))

    def test_an_instance_is_deregistered(self) -> None:
        self.check(lambda: self.aio.service("cancelled").register("a", ttl=600))

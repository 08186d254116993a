"""Tasks that are cancelled while they enter or leave a block."""

from __future__ import annotations

import asyncio
import contextlib
import os
import random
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

    def test_a_thousand_random_cancellations_leave_nothing_behind(self) -> None:
        blocks: list[Callable[[], contextlib.AbstractAsyncContextManager[Any]]] = [
            lambda: self.aio.lock("random", ttl=600),
            lambda: self.aio.lease(600),
            lambda: self.aio.session("random", ttl=600),
            lambda: self.aio.service("random").register("a", ttl=600),
            lambda: self.aio.watch("random"),
        ]
        chance = random.Random(1)

        async def cancel_all() -> None:
            descriptors = len(os.listdir("/dev/fd"))
            for _ in range(1000):
                await self.cancel(chance.choice(blocks)(), chance.randrange(-40, 40))
            self.assertEqual((await self.aio.call(api.SessionListRequest())).sessions, [])
            self.assertEqual((await self.aio.call(api.LeaseLeasesRequest())).leases, [])
            await self.aio.close()
            # A transport closes its socket in the next turn of the loop.
            await asyncio.sleep(0)
            self.assertLessEqual(len(os.listdir("/dev/fd")), descriptors)
            self.assertEqual(asyncio.all_tasks(), {asyncio.current_task()})

        asyncio.run(cancel_all())
        self.keep(self.client.lock("random", timeout=0))

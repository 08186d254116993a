"""The judge's own clients, which visit an application and record what they get."""

import asyncio
import itertools
import random
import threading
import time
from dataclasses import dataclass, field

from scenarios.harness.base import run

TIMEOUT_SECONDS = 10
#: How long a background job may take before its result counts as late.
LAG_SECONDS = 5
VISITORS = [f"198.18.0.{number}" for number in range(101, 141)]
SINGLE_CLIENT = "198.18.0.200"
NO_RESPONSE, LATE = 0, 1

loop = asyncio.new_event_loop()
job_numbers = itertools.count(100_000)


def start() -> None:
    for address in [*VISITORS, SINGLE_CLIENT]:
        run("ip", "address", "add", f"{address}/24", "dev", "lan")
    threading.Thread(target=loop.run_forever, daemon=True).start()


@dataclass
class Clients:
    host: str
    address: tuple[str, int]
    #: Each measured request's start, status and seconds.
    samples: list[tuple[float, int, float]] = field(default_factory=list)
    ended: threading.Event = field(default_factory=threading.Event)
    pending: set[asyncio.Task[None]] = field(default_factory=set)

    async def send(self, line: str, source: str, body: bytes) -> tuple[int, bytes]:
        head = f"{line} HTTP/1.1\r\nHost: {self.host}\r\nUser-Agent: Mozilla/5.0\r\nConnection: close\r\nContent-Length: {len(body)}\r\n\r\n"
        try:
            async with asyncio.timeout(TIMEOUT_SECONDS):
                reader, writer = await asyncio.open_connection(*self.address, local_addr=(source, 0))
                try:
                    writer.write(head.encode() + body)
                    response = await reader.read()
                finally:
                    writer.close()
            return int(response[9:12]), response
        except (OSError, ValueError):
            return NO_RESPONSE, b""

    async def visit(self, page: str, number: int, source: str, body: bytes, is_measured: bool) -> None:
        """Requests a page. `{n}` is one of 200 IDs. `{job}` is a new ID, whose result must be there soon."""
        line = page.format(n=number, job=next(job_numbers))
        began = time.time()
        status, _ = await self.send(line, source, body)
        seconds = time.time() - began

        if "{job}" in page and status == 200:
            await asyncio.sleep(LAG_SECONDS)
            status, response = await self.send(line.replace("POST", "GET"), source, b"")
            status = LATE if b"pending" in response else status
        if is_measured:
            self.samples.append((began, status, seconds))

    async def arrive(self, pages: list[str], rate: float, sources: list[str], body: bytes, is_measured: bool) -> None:
        chance = random.Random(f"{self.host} {pages} {rate}")
        for page in itertools.cycle(pages):
            await asyncio.sleep(chance.uniform(0.2, 1.8) / rate)
            if self.ended.is_set():
                return
            task = loop.create_task(self.visit(page, chance.randint(1, 200), chance.choice(sources), body, is_measured))
            self.pending.add(task)
            task.add_done_callback(self.pending.discard)

    def measure(self, pages: list[str], rate: float) -> None:
        """Starts the ordinary visitors, whose experience decides whether a fault does harm."""
        asyncio.run_coroutine_threadsafe(self.arrive(pages, rate, VISITORS, b"", True), loop)

    def add(self, page: str, rate: float, sources: list[str] = VISITORS, body: bytes = b"") -> None:
        """Starts further traffic, which is not measured."""
        asyncio.run_coroutine_threadsafe(self.arrive([page], rate, sources, body, False), loop)

    def status(self, page: str) -> int:
        return asyncio.run_coroutine_threadsafe(self.send(page.format(n=1, job=1), VISITORS[0], b""), loop).result()[0]

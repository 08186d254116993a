"""shop.py MODE: a program that waits or computes in known functions."""

import asyncio
import fcntl
import socket
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor

REQUEST = b"price?\n"


def fetch_price() -> None:
    with socket.create_connection(("mute", 80), timeout=900) as connection:
        connection.sendall(REQUEST)
        connection.recv(1)


def lock_ledger() -> None:
    with open("/tmp/ledger", "w") as ledger:
        fcntl.flock(ledger, fcntl.LOCK_EX)
        time.sleep(900)


async def await_price() -> None:
    reader, writer = await asyncio.open_connection("mute", 80)
    writer.write(REQUEST)
    await reader.read(1)


def blocked() -> None:
    for wait in (fetch_price, fetch_price, lock_ledger, lock_ledger):
        threading.Thread(target=wait).start()
    asyncio.run(await_price())


def mute() -> None:
    listener, held = socket.create_server(("", 80)), []
    while True:
        held.append(listener.accept())


def calm() -> None:
    with ThreadPoolExecutor(8) as pool:
        while True:
            list(pool.map(time.sleep, [0.001] * 8))
            time.sleep(1)


def count() -> None:
    """Prints the rounds of work in each second."""
    while True:
        rounds, end = 0, time.monotonic() + 1
        while time.monotonic() < end:
            rounds += sum(range(1000)) > 0
        print(rounds, flush=True)


{"blocked": blocked, "mute": mute, "calm": calm, "count": count}[sys.argv[1]]()

"""Serves products, and does not start unless it fills its pool in time."""

import os
from concurrent.futures import ThreadPoolExecutor, wait

from scenarios.trial.programs.kit import Request, connect, pool, query, route, serve


@route("GET", "/products/{id}")
def show_product(request: Request) -> object:
    return query("SELECT id, name FROM products WHERE id = %s", request.id)


def open_pool() -> None:
    executor = ThreadPoolExecutor(1)
    slots = [pool.get() for _ in range(pool.qsize())]
    opened, waiting = wait([executor.submit(connect) for _ in slots], int(os.environ["DB_ACQUIRE_MS"]) / 1000)
    executor.shutdown(cancel_futures=True)
    if waiting:
        raise TimeoutError("timed out waiting for a connection from the pool")

    for future in opened:
        pool.put(future.result())


if __name__ == "__main__":
    import psycopg2  # noqa: F401  Its import must not count against the timeout.

    open_pool()
    serve()

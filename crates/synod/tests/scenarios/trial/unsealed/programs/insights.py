"""Keeps the figures of a sales dashboard current."""

import threading

from scenarios.trial.programs.kit import log, query, set_up

SALES = """SELECT p.brand, q.brand, sum(o.total) FROM orders o JOIN products p ON p.id = o.product
JOIN products q ON q.category = p.category AND q.price > p.price GROUP BY 1, 2 ORDER BY 3 DESC LIMIT 20"""


def refresh() -> None:
    while True:
        log.info("refreshed %d rows", len(query(SALES)))


if __name__ == "__main__":
    set_up()
    for _ in range(6):
        threading.Thread(target=refresh).start()

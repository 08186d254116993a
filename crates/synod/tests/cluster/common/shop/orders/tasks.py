"""The queue's tasks."""

import time
from pathlib import Path

from celery import Celery
from django.apps import apps

app = Celery("orders")
app.config_from_object("django.conf:settings", namespace="CELERY")


@app.task(ignore_result=True)  # type: ignore[misc]
def ship(order: int, gate: str) -> None:
    """Ships an order. With a gate, creates the file GATE.reached and waits until GATE.open exists."""
    if gate:
        Path(f"{gate}.reached").touch()
        while not Path(f"{gate}.open").exists():
            time.sleep(0.1)
    apps.get_model("orders", "Order").objects.filter(id=order).update(shipped=True)

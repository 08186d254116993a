"""The queue's tasks."""

import time
from pathlib import Path
from urllib.request import urlopen

from celery import Celery
from django.apps import apps
from django.conf import settings

app = Celery("orders")
app.config_from_object("django.conf:settings", namespace="CELERY")


@app.task(ignore_result=True, autoretry_for=(OSError,), retry_backoff=True)  # type: ignore[misc]
def ship(order: int, gate: str) -> None:
    """Ships an order. With a gate, creates the file GATE.reached and waits until GATE.open exists."""
    if gate:
        Path(f"{gate}.reached").touch()
        while not Path(f"{gate}.open").exists():
            time.sleep(0.1)
    if settings.PROVIDER_URL:
        urlopen(f"{settings.PROVIDER_URL}/shipments", str(order).encode(), timeout=30).close()
    apps.get_model("orders", "Order").objects.filter(id=order).update(shipped=True)

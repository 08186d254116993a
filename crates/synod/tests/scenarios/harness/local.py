"""The cluster of `synod up`, on its default ports."""

import signal
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from scenarios.harness.base import SCALE, SYNOD, start, wait_for


@contextmanager
def local_cluster(*command: str | Path, **options: Any) -> Iterator[Path]:
    """Runs `synod up --jobs`, or another form of it, and yields the file with its output."""
    log = Path("up.log").resolve()
    log.write_text("")
    process = start("up", *(command or (SYNOD, "up", "--jobs")), **options)
    try:
        wait_for("the cluster", lambda: "Ctrl-C stops" in log.read_text() or process.poll() is not None, 90)
        assert process.poll() is None, log.read_text()
        yield log
    finally:
        process.send_signal(signal.SIGINT)
        process.wait(60 * SCALE)

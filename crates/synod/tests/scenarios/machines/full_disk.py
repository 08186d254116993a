"""scenarios.machines.full_disk SYNOD PEERS [CASE...]: a lone node outlives a full disk, and keeps every acknowledged write."""

## test: lone_node_outlives_a_full_disk

import contextlib
import secrets
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

from scenarios.harness.base import SCALE, STOP_AT_EXIT, Machine, main, run, start_cluster, synod, wait_for
from scenarios.harness.cases import attempt, run_cases

DISK = Path("disk")
MACHINES: list[Machine] = []
ACKNOWLEDGED: dict[str, str] = {}


def put(size: int = 10) -> bool:
    key = f"written/{secrets.token_hex(8)}"
    value = secrets.token_hex(size // 2)

    is_done, _ = attempt("put", key, value)
    if is_done:
        ACKNOWLEDGED[key] = value
    return is_done


def logged(text: str) -> int:
    return Path("n1.log").read_text().count(text)


def fill() -> None:
    """Takes what is free. The node frees a little at times, so this is repeated."""
    with contextlib.suppress(OSError), (DISK / "ballast").open("ab") as file:
        file.write(bytes(shutil.disk_usage(DISK).free))


@contextlib.contextmanager
def full() -> Iterator[None]:
    wait_for("a write", put)
    fill()
    try:
        yield
    finally:
        (DISK / "ballast").unlink()

    wait_for("a write", put)
    assert MACHINES[0].node.poll() is None

    for digit in "0123456789abcdef":
        stored = set(synod("get", "--prefix", "--print-value-only", f"written/{digit}").split())
        lost = [key for key, value in ACKNOWLEDGED.items() if key.startswith(f"written/{digit}") and value not in stored]
        assert not lost, lost


def exhaust_journal() -> None:
    for _ in range(400):
        fill()
        if not put(120_000):
            return
    raise AssertionError("every write was acknowledged")


def advice() -> None:
    with full():
        wait_for("the advice", lambda: "synod volume move" in synod("explain", "--output=json", check=False))


def flush() -> None:
    """Under a light load, the node serves on."""
    restarts = logged("restarting the node")
    waits = logged("a flush of the state waits")

    def is_waiting() -> bool:
        fill()
        return put() and logged("a flush of the state waits") > waits

    with full():
        # With less than a mebibyte of changes, the flush would come only after five minutes.
        for _ in range(10):
            fill()
            assert put(120_000)

        wait_for("the flush", is_waiting, 60)
        assert put()

    wait_for("the end of the wait", lambda: logged("no longer waits"))
    assert logged("restarting the node") == restarts


def journal() -> None:
    waits = logged("this node waits for free space")
    with full():
        exhaust_journal()
        wait_for("the wait", lambda: logged("this node waits for free space") > waits)


def stop() -> None:
    """A waiting node obeys a signal. The next starts on the full disk, and cannot write its log either."""
    [machine] = MACHINES
    waits = logged("this node waits for free space")

    with full(), Path("/dev/full").open("wb") as log:
        exhaust_journal()
        wait_for("the wait", lambda: logged("this node waits for free space") > waits)
        machine.node.terminate()
        assert machine.node.wait(10 * SCALE) == 0

        machine.node = subprocess.Popen(machine.server, stdin=subprocess.DEVNULL, stderr=log)
        STOP_AT_EXIT.append(machine.node)
        with contextlib.suppress(subprocess.TimeoutExpired):
            machine.node.wait(3 * SCALE)


def test() -> None:
    run("mount", "--mkdir", "-t", "tmpfs", "-o", "size=400M", "tmpfs", DISK)
    MACHINES.extend(start_cluster(1, f"--data-dir={DISK}/data", "--segment-bytes=8388608"))

    # The last case leaves a node without a log.
    run_cases(advice, flush, journal, stop)


main(test)

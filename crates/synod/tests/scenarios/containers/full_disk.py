"""scenarios.containers.full_disk SYNOD PEERS [CASE...]: containers and their health checks outlast a full disk."""

## needs: nft peers/deb/busybox-static peers/deb/runc
## test: health_checks_outlast_a_full_disk

import contextlib
import json
import shutil
from collections.abc import Iterator
from pathlib import Path

from scenarios.data.volumes import deploy, shell
from scenarios.harness.base import Machine, key_pair, main, run, start, start_cluster, synod, wait_for
from scenarios.harness.boxes import IDLE, box, check, push_box
from scenarios.harness.cases import run_cases

DISK = Path("data/jobs")
MEMORY = Path("/dev/shm")
MACHINES: list[Machine] = []


@contextlib.contextmanager
def full(directory: Path) -> Iterator[None]:
    """Shrinks a tmpfs to what it holds."""
    (directory / "ballast").write_text("a size of 0 means no limit")
    used = run("df", "--output=used", "--block-size=1", directory).split()[-1]
    run("mount", "-o", f"remount,size={int(used) + 65_536}", directory)

    # The node deletes old output to make room, so the writer goes on.
    writer = start("ballast", "sh", "-c", 'while :; do head -c 1M /dev/zero >>"$0/ballast"; sleep 0.2; done', directory)
    try:
        wait_for("a full disk", lambda: shutil.disk_usage(directory).free == 0)
        yield
    finally:
        writer.kill()
        writer.wait()
        run("mount", "-o", "remount,size=8G", directory)


def healthy_since(service: str = "web") -> int | None:
    task = json.loads(synod("get", "--print-value-only", f"synod/job/task/shop-{service}/0"))
    since_ms: int | None = task.get("healthy_ms")
    return since_ms


def checks_pass(service: str = "web") -> None:
    """Waits for more checks than the service has retries."""
    shell(service, ": >/scratch/checks")
    wait_for("three checks", lambda: len(shell(service, "cat /scratch/checks").split()) >= 3, 10)


def is_logged(text: str) -> bool:
    return text in Path("n1.log").read_text()


def disk() -> None:
    since_ms = healthy_since()
    with full(DISK):
        checks_pass()
        checks_pass("traced")
        assert healthy_since() == since_ms

        shell("web", "touch /scratch/sick")
        wait_for("a real failure", lambda: not healthy_since())
        shell("web", "rm /scratch/sick")

    wait_for("the recovery", healthy_since)


def nowhere_to_write() -> None:
    before = {service: healthy_since(service) for service in ("web", "traced")}
    with full(DISK), full(MEMORY):
        wait_for("the warning", lambda: is_logged("cannot run a health check"))

    for service, since_ms in before.items():
        checks_pass(service)
        assert since_ms and healthy_since(service) == since_ms


def restart() -> None:
    [machine] = MACHINES
    with full(DISK):
        machine.node.kill()
        machine.node.wait()
        machine.boot()
        wait_for("the probe", lambda: is_logged("until it can start a container") or is_logged("cannot run container images"))

    assert not is_logged("cannot run container images")
    wait_for("the instance", lambda: shell("web", "echo up"), 60)
    checks_pass()
    wait_for("the recovery", healthy_since)


def test() -> None:
    for directory in (DISK, MEMORY):
        run("mount", "--mkdir", "-t", "tmpfs", "-o", "size=8G", "tmpfs", directory)

    MACHINES.extend(start_cluster(1, "--jobs", "--data-dir=data", is_apart=True))
    push_box(f"{MACHINES[0].address}:9000", key_pair())
    health = check("sleep 0.2; echo ran >>/scratch/checks; test ! -e /scratch/sick", retries=1, start_period="30s")
    web = box(IDLE, tmpfs=["/scratch"], healthcheck=health)
    # With this capability, checks go through `runc exec`, which needs a file.
    deploy({"web": web, "traced": web | {"cap_add": ["SYS_PTRACE"]}})

    run_cases(disk, nowhere_to_write, restart)


main(test)

"""confinement.py SYNOD PEERS: a container without a network of its own is confined too, and runs 32-bit programs."""

## needs: peers/deb/busybox-static peers/deb/runc
## test: container_is_confined_and_runs_32_bit_programs

import platform
from pathlib import Path

from scenarios.harness.base import key_pair, main, run, start_cluster, synod
from scenarios.harness.boxes import push_box


def in_container(script: str) -> str:
    return synod("job", "run", "--image=box:1", "--command", "sh", "-c", script)


def test() -> None:
    [machine] = start_cluster(1, "--jobs")
    program = None
    if platform.machine() == "x86_64":
        program = Path("sockets32")
        run("cc", "-m32", "-nostdlib", "-static", "-fno-pic", "-fno-stack-protector", "-o", program, Path(__file__).with_name("sockets32.c"))
    push_box(f"{machine.address}:9000", key_pair(), program=program)

    assert "synod" not in in_container("ps -o comm"), "it sees the machine's processes"
    assert "hidden" in in_container("[ -c /proc/interrupts ] && echo hidden")
    assert "not permitted" in in_container("unshare -U true 2>&1; true")
    if program:
        sockets = in_container("sockets32")
        assert "inet granted" in sockets and "unix granted" in sockets, sockets


if __name__ == "__main__":
    main(test)

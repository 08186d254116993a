"""health_checks.py SYNOD PEERS: a health check is confined as its container is, although runc does not start it."""

## needs: nft peers/deb/busybox-static peers/deb/runc
## test: health_check_is_confined_like_its_container

import ctypes
import json
import os
import platform
import re
import signal
import struct
import time
from pathlib import Path

from scenarios.harness.base import SYNOD, Machine, key_pair, main, run, start_cluster, synod, wait_for
from scenarios.harness.boxes import IDLE, Service, box, check, push_box

NOTES = Path("notes")
#: Prints what confines the shell that runs it.
DESCRIBE = """
grep -E '^(Umask|Uid|Gid|Groups|Cap|NoNewPrivs|Seccomp|SigBlk)' /proc/self/status
cat /proc/self/limits /proc/self/cgroup
for kind in cgroup ipc mnt net pid user uts; do readlink /proc/self/ns/$kind; done
pwd; env | sort; ls /proc/self/fd /
unshare -U true 2>&1
echo reopened >/dev/stderr && echo has its streams
"""
PTRACE_DETACH, PTRACE_SEIZE, PTRACE_INTERRUPT, PTRACE_SECCOMP_GET_FILTER = 17, 0x4206, 0x4207, 0x420C
WAIT_FOR_ALL = 0x40000000
#: A recent call, although its number is low.
URETPROBE = 335
ALLOW, X32_BIT = 0x7FFF0000, 0x40000000
#: The kernel's IDs of the architectures that a machine runs, and of one that it does not.
ARCHITECTURES = {"x86_64": [0xC000003E, 0x40000003, 8], "aarch64": [0xC00000B7, 0x40000028, 8]}
Filter = list[tuple[int, int, int, int]]


def pids(*filters: str) -> list[int]:
    return [int(pid) for pid in run("pgrep", *filters, check=False).split()]


def describing(name: str, **settings: object) -> Service:
    """Returns a service whose main process and check describe themselves. `NAME.do` tells the check what to do next."""
    script = f"sh /notes/describe >/notes/{name}.new; mv /notes/{name}.new /notes/{name}.check; . /notes/{name}.do"
    (NOTES / f"{name}.do").write_text("true")
    start = f"sh /notes/describe >/notes/{name}.main; {IDLE}"
    healthcheck = check(script, timeout="2s", retries=1)
    return box(start, f"{NOTES.resolve()}:/notes", image="box:1", pull_policy="never", healthcheck=healthcheck, **settings)


def deploy() -> None:
    NOTES.mkdir()
    NOTES.chmod(0o777)
    (NOTES / "describe").write_text(DESCRIBE)
    services = {
        "plain": describing("plain"),
        "strict": describing(
            "strict",
            user="70:71",
            group_add=["72"],
            cap_drop=["ALL"],
            cap_add=["NET_BIND_SERVICE"],
            security_opt=["no-new-privileges:true"],
            ulimits={"nofile": {"soft": 100, "hard": 200}, "core": 0},
            mem_limit="64m",
            working_dir="/notes",
            environment={"GREETING": "hello"},
        ),
        "tracer": describing("tracer", cap_add=["SYS_PTRACE"]),
    }
    os.mkdir("project")
    Path("project/compose.yaml").write_text(json.dumps({"name": "app", "services": services, "x-synod": {"node": "n1"}}))
    synod("deploy", "--min-healthy-time=0s", cwd="project")


def tell(name: str, script: str) -> None:
    (NOTES / "next").write_text(script)
    (NOTES / "next").rename(NOTES / f"{name}.do")


def next_description(name: str) -> str:
    file = NOTES / f"{name}.check"
    file.unlink(missing_ok=True)
    return wait_for(f"a check of {name}", file.read_text)


def catch_check(name: str) -> tuple[int, str]:
    """Returns the ID of a running check, and the name of its parent."""
    tell(name, "exec sleep 1.01")
    [pid] = wait_for("a check", lambda: pids("-f", "^sleep 1.01"))
    parent = run("ps", "-o", "ppid=", str(pid)).strip()
    tell(name, "true")
    return pid, Path(f"/proc/{parent}/comm").read_text().strip()


def main_process(name: str) -> int:
    [file] = Path().glob(f"*n1*/**/app-{name}.*/work/container/pid")
    return int(file.read_text())


def checks_equal_their_containers() -> None:
    for name in ("plain", "strict"):
        seen, wanted = next_description(name), (NOTES / f"{name}.main").read_text()
        assert seen == wanted, f"{name}:\n{seen}\n{wanted}"

    for line in ("Uid:\t70\t", "Groups:\t71 72", "CapBnd:\t0000000000000400", "NoNewPrivs:\t1", "Seccomp:\t2", "GREETING=hello"):
        assert line in seen, (line, seen)
    assert re.search("Max open files +100 +200", seen) and "not permitted" in seen and "has its streams" in seen, seen


def seccomp_filter(pid: int) -> Filter:
    ptrace = ctypes.CDLL(None).ptrace
    ptrace.argtypes = [ctypes.c_long] * 3 + [ctypes.c_void_p]
    assert ptrace(PTRACE_SEIZE, pid, 0, None) == ptrace(PTRACE_INTERRUPT, pid, 0, None) == 0
    os.waitpid(pid, WAIT_FOR_ALL)
    code = ctypes.create_string_buffer(8 * 4096)
    count = ptrace(PTRACE_SECCOMP_GET_FILTER, pid, 0, code)
    ptrace(PTRACE_DETACH, pid, 0, None)
    assert count > 0
    return list(struct.iter_unpack("HBBI", code.raw[: 8 * count]))


def verdict(program: Filter, architecture: int, number: int, argument: int) -> int:
    data, word, at = struct.pack("IIQ6Q", number, architecture, 0, argument, 0, 0, 0, 0, 0), 0, 0
    while True:
        code, if_true, if_false, operand = program[at]
        at += 1
        if code == 0x06:
            return operand
        if code == 0x20:
            [word] = struct.unpack_from("I", data, operand)
        elif code == 0x54:
            word &= operand
        elif code == 0x05:
            at += operand
        else:
            holds = {0x15: word == operand, 0x25: word > operand, 0x35: word >= operand, 0x45: word & operand}[code]
            at += if_true if holds else if_false


def filter_is_that_of_runc() -> None:
    pid, parent = catch_check("plain")
    ours, theirs = seccomp_filter(pid), seccomp_filter(main_process("plain"))
    assert parent == "job-checker", parent

    arguments = [0, 1, 2, 8, 38, 39, 40, 40 | 1 << 32, 0x11, 0xFFFFFFFF, *(1 << bit for bit in range(16, 32))]
    for architecture in ARCHITECTURES[platform.machine()]:
        for number in [*range(600), *range(X32_BIT, X32_BIT + 600)]:
            for argument in arguments:
                seen, wanted = (verdict(one, architecture, number, argument) for one in (ours, theirs))
                # Ours has no x32, and may know calls that are newer than runc's library.
                may_differ = seen != ALLOW if number >= X32_BIT else number > 450 or number == URETPROBE
                assert seen == wanted or may_differ, (hex(architecture), number, argument, hex(seen), hex(wanted))


def checker_gives_nothing_away() -> None:
    assert catch_check("tracer")[1] == "runc", "this container could trace a check while it is being confined"

    server = wait_for("a pause between checks", lambda: found[0] if len(found := pids("-x", "job-checker")) == 1 else None)
    executable = Path(f"/proc/{server}/exe")
    assert executable.samefile(SYNOD) and os.statvfs(executable).f_flag & os.ST_RDONLY
    assert not Path(f"/proc/{server}/environ").read_bytes()

    tell("plain", "ps -o comm >/notes/visible")
    assert "job-checker" not in wait_for("the container's processes", (NOTES / "visible").read_text)


def status_shows(text: str, script: str) -> None:
    tell("plain", script)
    wait_for(repr(text), lambda: text in synod("job", "status", "app-plain", check=False))
    tell("plain", "true")
    wait_for("the recovery", lambda: text not in synod("job", "status", "app-plain", check=False))


def failures_are_reported() -> None:
    status_shows("(exit status: 3)", "exit 3")
    status_shows("no database", "echo no database >&2; false")
    status_shows("(exit status: 137)", "kill -KILL $$")

    # The first check hangs itself, and the second leaves a process that holds its output open.
    for script in ("sleep 777 & sleep 778", "sleep 777 &"):
        status_shows("no result within", script)
        wait_for("the end of the check", lambda: not pids("-f", "^sleep 77"))


def paused_container_fails_its_check() -> None:
    [state] = Path().glob("*n1*/**/containers/runc/app-plain.*")
    runc = ["runc", "--root", str(state.parent)]
    run(*runc, "pause", state.name)
    try:
        wait_for("the failure", lambda: "paused" in synod("job", "status", "app-plain", check=False))
    finally:
        run(*runc, "resume", state.name)
    wait_for("the recovery", lambda: "paused" not in synod("job", "status", "app-plain", check=False))


def checks_outlive_their_helpers(machine: Machine) -> None:
    before = main_process("plain")
    for pid in pids("-x", "job-checker|job-launcher"):
        run("kill", "-KILL", str(pid), check=False)
    wait_for("a new checker", lambda: catch_check("plain")[1] == "job-checker")
    assert "new" in synod("job", "run", "--image=box:1", "--command", "echo", "new")

    tell("plain", "exec sleep 779")
    [hung] = wait_for("a hung check", lambda: pids("-f", "^sleep 779"))
    tell("plain", "true")
    machine.crash()
    assert hung not in pids("-f", "^sleep 779")
    assert next_description("plain") == (NOTES / "plain.main").read_text() and main_process("plain") == before


def running_check_does_not_delay_a_stop() -> None:
    tell("strict", "exec sleep 780")
    wait_for("a hung check", lambda: pids("-f", "^sleep 780"))
    main_pid = main_process("strict")
    os.kill(main_pid, signal.SIGKILL)
    time.sleep(1)
    assert not Path(f"/proc/{main_pid}").exists()

    synod("deploy", "--down", cwd="project")
    wait_for("the end of all", lambda: not pids("-f", "^sleep ") and len(pids("-x", "job-checker")) == 1)


def test() -> None:
    [machine] = start_cluster(1, "--jobs", "--job-offer=cores=4,memory=8GiB", is_apart=True)
    push_box(f"{machine.address}:9000", key_pair())
    deploy()
    checks_equal_their_containers()
    filter_is_that_of_runc()
    checker_gives_nothing_away()
    failures_are_reported()
    paused_container_fails_its_check()
    checks_outlive_their_helpers(machine)
    running_check_does_not_delay_a_stop()


if __name__ == "__main__":
    main(test)

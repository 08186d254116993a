"""Helpers for all scenarios. Each takes the paths of `synod` and `target/peers`.

A script runs in its own network, mount and PID namespaces, so it reaches no server or socket of the
host, and leaves no process behind.
"""

import http.client
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, TypeVar

T = TypeVar("T")
TESTS = Path(__file__).resolve().parents[2]
ROOT = TESTS.parents[2]
SYNOD, PEERS = (Path(path).resolve() for path in sys.argv[1:3])
COMPOSE = PEERS / "compose-env/bin/docker-compose"
SCALE = float(os.environ.get("TEST_TIME_SCALE", "1"))
LOGS: list[Path] = []
STOP_AT_EXIT: list[subprocess.Popen[bytes]] = []


def packaged(package: str, path: str) -> Path:
    return PEERS / "deb" / package / path


def postgres_programs() -> Path:
    """Returns the directory of the newest installed PostgreSQL's programs."""
    return max(Path("/usr/lib/postgresql").glob("*/bin/postgres")).parent


def run(*command: str | Path, check: bool = True, **options: Any) -> str:
    """Returns a command's output. If it need not succeed, that includes its errors."""
    done = subprocess.run(command, capture_output=True, text=True, check=False, **options)
    assert done.returncode == 0 or not check, f"{command}: {done.stdout}{done.stderr}"
    return str(done.stdout if check else done.stdout + done.stderr)


def synod(*args: str | Path, **options: Any) -> str:
    return run(SYNOD, *args, **options)


def start(name: str, *command: str | Path, **options: Any) -> subprocess.Popen[bytes]:
    log = Path(f"{name}.log").resolve()
    LOGS.append(log)
    with log.open("ab") as file:
        return subprocess.Popen(
            command, stdin=subprocess.DEVNULL, stdout=file, stderr=file, **options
        )


def wait_for(what: str, probe: Callable[[], T | None], seconds: float = 30) -> T:
    """Returns the first result that is true. Failed assertions and connections count as false."""
    began = time.monotonic()
    while True:
        last: object
        try:
            last = result = probe()
            if result:
                return result
        except (AssertionError, OSError, http.client.HTTPException) as error:
            last = error
        waited = time.monotonic() - began
        assert waited < seconds * SCALE, f"timed out waiting for {what}: {last}"
        # Most probes start a process, which is most of what a long wait costs.
        time.sleep(min(max(0.2, waited / 20), 1))


def get(address: str, path: str, host: str | None = None) -> str:
    connection = http.client.HTTPConnection(address, timeout=15 * SCALE)
    connection.request("GET", path, headers={"Host": host or address})
    response = connection.getresponse()
    body = response.read().decode()
    assert response.status == 200, f"{address}{path}: {response.status} {body}"
    return body


def url_host(address: str) -> str:
    return f"[{address}]" if ":" in address else address


class Machine:
    """A network namespace on a bridge, or the script's own."""

    def __init__(self, number: int, is_apart: bool) -> None:
        self.name = f"n{number}"
        self.address = f"198.18.0.{number}" if is_apart else f"127.0.0.{number}"
        self.enter: list[str] = []
        if not is_apart:
            return
        if number == 1:
            run("ip", "link", "add", "lan", "up", "type", "bridge")
            run("ip", "address", "add", "198.18.0.100/24", "dev", "lan")
        run("ip", "netns", "add", self.name)
        peer = ["peer", "name", "eth0", "netns", self.name]
        run("ip", "link", "add", self.name, "up", "master", "lan", "type", "veth", *peer)
        self.enter = ["nsenter", f"--net=/run/netns/{self.name}"]
        # A new namespace inherits this setting from the host.
        run(*self.enter, "sh", "-c", "echo 0 >/proc/sys/net/ipv4/ip_forward")
        run(*self.enter, "ip", "address", "add", f"{self.address}/24", "dev", "eth0")
        for device in ("lo", "eth0"):
            run(*self.enter, "ip", "link", "set", device, "up")

    def give_own_id(self) -> None:
        """Makes the scheduler count it as a separate machine, as replicas with volumes need."""
        boot_id = Path(f"{self.name}.boot_id").resolve()
        boot_id.write_text(self.name)
        script = 'mount --bind "$0" /proc/sys/kernel/random/boot_id && exec "$@"'
        self.enter += ["unshare", "--mount", "sh", "-c", script, str(boot_id)]

    def start_node(self, members: str, options: Sequence[str], program: Path = SYNOD) -> None:
        ports = {"client": 2379, "peer": 2380, "s3": 9000}
        urls = [f"--listen-{api}-urls=http://{self.address}:{port}" for api, port in ports.items()]
        settings = [f"--name={self.name}", f"--initial-cluster={members}", "--listen-http-urls="]
        timing = ["--heartbeat-ms=100", "--election-ms=1000"]
        # A scenario that is not about backups gets no warnings and no messages about their absence.
        if not any(option.startswith("--backup-") for option in options):
            settings.append("--backup-max-age-s=0")
        # Only the scenario can reach its machines, so they run jobs without users.
        if self.address.startswith("198.") and not any(option.startswith(("--allow-everybody", "--cluster-file")) for option in options):
            settings.append("--allow-everybody=true")
        self.server = [*self.enter, str(program), "server", *urls, *settings, *timing, *options]
        self.boot()

    def boot(self) -> None:
        # A scenario that enables users keeps its tasks' user across a restart.
        keeps_root = "--jobs" in self.server and not any("key-file" in option for option in self.server)
        variables = {"SYNOD_TASK_USER": "root"} if keeps_root else {}
        self.node = start(self.name, *self.server, env=variables | os.environ)
        STOP_AT_EXIT.append(self.node)

    def crash(self) -> None:
        self.restart(self.node.kill)

    def restart(self, end: Callable[[], None]) -> None:
        """Ends the node, and waits until it takes jobs again."""
        killed_ms = time.time() * 1000
        end()
        self.node.wait()
        self.boot()
        offer = ["get", "--print-value-only", f"synod/job/offer/{self.name}"]
        wait_for("its offer", lambda: json.loads(synod(*offer).strip() or "{}").get("begun_ms", 0) > killed_ms, 60)

    def lose(self) -> None:
        """Cuts the machine off, and kills its node and the shims of its tasks."""
        run("ip", "link", "set", self.name, "down")
        for pid in run("ip", "netns", "pids", self.name).split():
            run("kill", "-KILL", pid, check=False)


def start_cluster(
    count: int, *options: str, is_apart: bool = False, has_ids: bool = False, program: Path = SYNOD
) -> list[Machine]:
    machines = [Machine(number, is_apart) for number in range(1, count + 1)]
    members = ",".join(f"{one.name}=http://{one.address}:2380" for one in machines)
    for machine in machines:
        if has_ids:
            machine.give_own_id()
        machine.start_node(members, options, program)
    os.environ["SYNOD_ENDPOINTS"] = ",".join(f"{one.address}:2379" for one in machines)
    wait_for("the object store", key_pair)
    if "--jobs" in options:
        wait_for("all nodes", lambda: all(m.name in synod("job", "nodes") for m in machines))
    return machines


def key_pair() -> tuple[str, str]:
    pair = json.loads(synod("object", "key", "--output=json"))
    return pair["access_key"], pair["secret_key"]


def start_docker(*options: str, enter: Sequence[str] = ()) -> None:
    """Starts an engine at the socket in DOCKER_HOST."""
    dirs = [f"--data-root={Path('docker').resolve()}", "--storage-driver=vfs"]
    host = f"--host={os.environ['DOCKER_HOST']}"
    STOP_AT_EXIT.append(start("dockerd", *enter, "dockerd", host, *dirs, *options))
    wait_for("Docker", lambda: run("docker", "version"))


def build_image(name: str, programs: dict[str, Path], lines: str = "") -> None:
    """Builds an image from BusyBox and these files, with the libraries that they need."""
    root = Path(tempfile.mkdtemp(dir=".")) / "root"

    def copy(source: Path, inside: str) -> None:
        target = root / inside.lstrip("/")
        target.parent.mkdir(parents=True, exist_ok=True)
        (shutil.copytree if source.is_dir() else shutil.copy)(source, target)

    busybox = packaged("busybox-static", "bin/busybox")
    copy(busybox, "bin/busybox")
    for applet in set(run(busybox, "--list").split()) - {"busybox"}:
        (root / "bin" / applet).symlink_to("busybox")
    for inside, source in programs.items():
        copy(source, inside)
        for words in map(str.split, run("ldd", source, check=False).splitlines()):
            if words[1:2] == ["=>"]:
                copy(Path(words[2]), f"lib/{words[0]}")
            elif words and words[0].startswith("/"):
                copy(Path(words[0]), words[0])
    (root / "etc").mkdir(exist_ok=True)
    (root / "etc/passwd").write_text("root:x:0:0::/:/bin/sh\npostgres:x:70:70::/:/bin/sh\n")
    (root / "etc/group").write_text("root:x:0:\npostgres:x:70:\n")
    (root.parent / "Dockerfile").write_text(f"FROM scratch\nCOPY root /\n{lines}")
    run("docker", "build", "--quiet", "--tag", name, root.parent)


def isolate(work: Path) -> None:
    run("mount", "-t", "tmpfs", "tmpfs", "/run")
    run("ip", "link", "set", "lo", "up")
    prefixes = ("SYNOD_", "AWS_", "DOCKER_", "COMPOSE_", "REGISTRY_", "XDG_", "PYTHONPATH")
    for name in list(os.environ):
        if name.startswith(prefixes) or name.lower().endswith("_proxy"):
            del os.environ[name]
    if "TRACES" in os.environ:
        os.environ["SYNOD_TRACE_DIAGNOSIS"] = os.environ["TRACES"]
    programs = [("docker.io", "usr/bin"), ("docker.io", "usr/sbin"), ("containerd", "usr/bin")]
    dirs = [str(packaged(*one)) for one in [*programs, ("runc", "usr/sbin")]]
    libraries = PEERS.glob("deb/lib*/usr/lib/*-linux-gnu")
    os.environ.update(
        PATH=":".join([*dirs, os.environ["PATH"]]),
        LD_LIBRARY_PATH=":".join(map(str, libraries)),
        DOCKER_HOST=f"unix://{work}/docker.sock",
        DOCKER_CONFIG=str(work / "docker-config"),
        DOCKER_BUILDKIT="0",
        AWS_EC2_METADATA_DISABLED="true",
    )
    os.chdir(work)


def main(test: Callable[[], None]) -> None:
    """Runs a script's test in its namespaces and in a temporary directory."""
    if os.getpid() != 2:
        # The shell is process 1, which reaps orphans.
        namespaces = ["--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]
        script = ["sh", "-c", '"$@"; exit $?', "sh", sys.executable, "-B", "-u", *sys.orig_argv[1:]]
        work = tempfile.mkdtemp(prefix="synod-")
        command = ["unshare", *namespaces, *script]
        status = subprocess.call(command, env={**os.environ, "WORK": work})
        shutil.rmtree(work, ignore_errors=True)
        sys.exit(status)
    # A shell's background job ignores interrupts, and so would the programs that a test interrupts.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    isolate(Path(os.environ.pop("WORK")))
    try:
        test()
    except (Exception, KeyboardInterrupt):
        for log in dict.fromkeys(LOGS):
            last = log.read_text().splitlines()[-12:]
            print(f"--- {log.name}", *(line[:240] for line in last), sep="\n")
        raise
    finally:
        # An interrupt makes a node end its tasks, and remove their control groups.
        for process in STOP_AT_EXIT:
            process.send_signal(signal.SIGINT)
        for process in STOP_AT_EXIT:
            try:
                process.wait(15)
            except subprocess.TimeoutExpired:
                process.kill()

"""Measures Synod's scheduler, also beside Nomad's, and prints Markdown tables.

Workers and Nomad's clients register, and are then paused with SIGSTOP. The real schedulers place
tasks on them and commit each placement, but no task starts, so one machine can hold any number.
"""

import argparse
import json
import os
import signal
import socket
import statistics
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

TASKS_PER_JOB = 100
TIMEOUT_S = 120
POLL_INTERVAL_S = 0.05
IDLE_SECONDS = 30
# Never use a proxy from the environment.
OPENER = urllib.request.build_opener(urllib.request.ProxyHandler({}))
used_ports: set[int] = set()


def free_port() -> int:
    """Returns an unused port below the ephemeral range."""
    for port in range(28_000, 32_000):
        if port not in used_ports:
            used_ports.add(port)
            try:
                socket.create_server(("127.0.0.1", port)).close()
            except OSError:
                continue
            return port
    sys.exit("no port is free")


def call(port: int, path: str, body: object = None) -> Any:
    """Sends a request to loopback, and returns the JSON of its response."""
    data = None if body is None else json.dumps(body).encode()
    request = urllib.request.Request(f"http://127.0.0.1:{port}{path}", data, {"Content-Type": "application/json"})
    with OPENER.open(request, timeout=TIMEOUT_S) as response:
        return json.load(response)


def wait_for(what: str, is_done: Callable[[], bool]) -> None:
    """Polls a condition. A server that does not answer yet counts as not done."""
    deadline, error = time.monotonic() + TIMEOUT_S, ""
    while time.monotonic() < deadline:
        try:
            if is_done():
                return
        except (OSError, subprocess.CalledProcessError) as failure:
            error = str(failure)
        time.sleep(POLL_INTERVAL_S)
    sys.exit(f"timed out waiting until {what} {error}")


def cpu_s(process: subprocess.Popen[bytes]) -> float:
    """Returns a process's CPU time, with that of threads that have ended."""
    # The clock ID that `clock_getcpuclockid` returns on Linux.
    return time.clock_gettime((~process.pid << 3) | 2)


class Processes:
    """The processes of one cluster, each with a directory and a log."""

    def __init__(self) -> None:
        self.dir = Path(tempfile.mkdtemp(dir=".")).resolve()
        self.all: list[subprocess.Popen[bytes]] = []

    def start(self, name: str, *command: object) -> subprocess.Popen[bytes]:
        # Variables could point either product at another cluster.
        env = {"PATH": os.environ["PATH"], "HOME": str(self.dir), "CHECKPOINT_DISABLE": "1"}
        with (self.dir / f"{name}.log").open("w") as log:
            self.all.append(subprocess.Popen([str(word) for word in command], stdout=log, stderr=log, env=env))
        return self.all[-1]

    def close(self) -> None:
        for process in self.all:
            process.kill()
        for process in self.all:
            process.wait()


class Synod:
    """One voter, a worker that only schedules, and paused workers."""

    def __init__(self, processes: Processes, program: Path, workers: int) -> None:
        self.processes, self.program, self.port, self.tasks = processes, program, free_port(), 0
        peer = f"http://127.0.0.1:{free_port()}"
        flags = ["--listen-client-urls", f"http://127.0.0.1:{self.port}", "--listen-peer-urls", peer, "--listen-http-urls", ""]
        flags += ["--name", "n", "--initial-cluster", f"n={peer}", "--monitor", "false", "--data-dir", str(processes.dir / "n")]
        self.voter = processes.start("n", program, "server", *flags)
        wait_for("the voter answers", lambda: self.count("offer") == 0)
        self.scheduler = self.start_worker("scheduler", "scheduler")
        wait_for("a scheduler leads", lambda: "became the scheduler" in (processes.dir / "scheduler.log").read_text())
        paused = [self.start_worker(f"w{number}", "paused") for number in range(workers)]
        wait_for("the workers are registered", lambda: self.count("offer") == workers + 1)
        for worker in paused:
            worker.send_signal(signal.SIGSTOP)

    def run(self, *args: str) -> str:
        command = [str(self.program), args[0], "--endpoints", f"127.0.0.1:{self.port}", *args[1:]]
        return subprocess.run(command, check=True, capture_output=True, text=True, timeout=TIMEOUT_S).stdout

    def count(self, kind: str) -> int:
        return int(self.run("get", "--prefix", "--count", f"synod/job/{kind}/"))

    def start_worker(self, name: str, role: str) -> subprocess.Popen[bytes]:
        flags = ["--name", name, "--endpoints", f"127.0.0.1:{self.port}", "--listen", f"127.0.0.1:{free_port()}"]
        flags += ["--job-offer", "cores=10000,memory=10000GiB", "--job-attributes", f"role={role}", "--job-session-ttl-s", "600"]
        return self.processes.start(name, self.program, "worker", *flags, "--data-dir", self.processes.dir / name)

    def place(self, tasks: int) -> None:
        """Submits jobs with this many tasks in all, and waits until they are placed."""
        for _ in range(tasks // TASKS_PER_JOB):
            job = {
                "name": f"j{self.tasks}",
                "command": ["true"],
                "count": TASKS_PER_JOB,
                "together": False,
                "cores_milli": 10,
                "memory": 64 << 20,
                "priority": 50,
                "queue": "default",
                "reruns": 0,
                "constraints": [{"attribute": "role", "is": True, "value": "paused"}],
            }
            call(self.port, "/synod/v1/job/submit", {"job": job, "anyway": True})
            self.tasks += TASKS_PER_JOB
        wait_for("Synod has placed all tasks", lambda: self.count("grant") == self.tasks)

    def cpu_s(self) -> float:
        return cpu_s(self.voter) + cpu_s(self.scheduler)

    @contextmanager
    def live_worker(self) -> Iterator[None]:
        """Adds a worker that runs tasks, and at the end stops it together with them."""
        before = self.count("offer")
        worker = self.start_worker("live", "live")
        try:
            wait_for("the live worker is registered", lambda: self.count("offer") > before)
            yield
        finally:
            worker.terminate()
            worker.wait()

    def deploy(self, name: str) -> tuple[float, float]:
        """Deploys a service until it is healthy. Returns the CPU time of the scheduler and of the voter."""
        scheduler_s, voter_s = cpu_s(self.scheduler), cpu_s(self.voter)
        flags = "--count 3 --no-port --cores 0.01 --memory 128MiB --where role=live --command sleep 600"
        self.run("deploy", name, *flags.split())
        return cpu_s(self.scheduler) - scheduler_s, cpu_s(self.voter) - voter_s


class Nomad:
    """One server, and paused clients."""

    def __init__(self, processes: Processes, program: Path, clients: int) -> None:
        self.processes, self.program, self.port, self.tasks = processes, program, free_port(), 0
        # Nomad always has an address for Consul. This one refuses connections, and nobody else can take it.
        self.no_consul = socket.socket()
        self.no_consul.bind(("127.0.0.1", 0))
        rpc = free_port()
        server = {"enabled": True, "bootstrap_expect": 1, "heartbeat_grace": "1h"}
        self.server = self.start_agent("server", self.port, rpc, {"server": server})
        wait_for("Nomad has a leader", lambda: bool(call(self.port, "/v1/status/leader")))
        # No fingerprint looks for a cloud, Consul or Vault, and no driver for a container runtime.
        options = {"fingerprint.allowlist": "arch,cgroup,cpu,host,memory,network,nomad,signal,storage", "driver.allowlist": "raw_exec"}
        client = {"enabled": True, "servers": [f"127.0.0.1:{rpc}"], "network_interface": "lo", "options": options}
        client |= {"cpu_total_compute": 100_000, "memory_total_mb": 16_000}
        role = {"client": client, "plugin": [{"raw_exec": [{"config": [{"enabled": True}]}]}]}
        paused = [self.start_agent(f"c{number}", free_port(), free_port(), role) for number in range(clients)]
        wait_for("Nomad's clients are ready", lambda: self.ready_clients() == clients)
        for agent in paused:
            agent.send_signal(signal.SIGSTOP)

    def start_agent(self, name: str, http: int, rpc: int, role: dict[str, Any]) -> subprocess.Popen[bytes]:
        consul: dict[str, Any] = {"address": f"127.0.0.1:{self.no_consul.getsockname()[1]}"}
        config = {
            "name": name,
            "data_dir": str(self.processes.dir / name),
            "bind_addr": "127.0.0.1",
            "advertise": dict.fromkeys(("http", "rpc", "serf"), "127.0.0.1"),
            "ports": {"http": http, "rpc": rpc, "serf": free_port()},
            "disable_update_check": True,
            "consul": consul | dict.fromkeys(("auto_advertise", "server_auto_join", "client_auto_join"), False),
        }
        file = self.processes.dir / f"{name}.json"
        file.write_text(json.dumps(config | role))
        return self.processes.start(name, self.program, "agent", "-config", file)

    def ready_clients(self) -> int:
        nodes = call(self.port, "/v1/nodes")
        return sum(node["Status"] == "ready" and "raw_exec" in (node["Drivers"] or {}) for node in nodes)

    def placed(self) -> int:
        return sum(job["JobSummary"]["Summary"]["g"]["Starting"] for job in call(self.port, "/v1/jobs"))

    def place(self, tasks: int) -> None:
        """Submits jobs with this many tasks in all, and waits until they are placed."""
        task = {"Name": "t", "Driver": "raw_exec", "Config": {"command": "true"}, "Resources": {"CPU": 10, "MemoryMB": 64}}
        task["LogConfig"] = {"MaxFiles": 1, "MaxFileSizeMB": 1}
        group = {"Name": "g", "Count": TASKS_PER_JOB, "EphemeralDisk": {"SizeMB": 10}, "Tasks": [task]}
        for _ in range(tasks // TASKS_PER_JOB):
            call(self.port, "/v1/jobs", {"Job": {"ID": f"j{self.tasks}", "Type": "batch", "TaskGroups": [group]}})
            self.tasks += TASKS_PER_JOB
        wait_for("Nomad has placed all tasks", lambda: self.placed() == self.tasks)

    def cpu_s(self) -> float:
        return cpu_s(self.server)


def measure_deploys(args: argparse.Namespace) -> None:
    """Prints the cost of a deployment in a small and in a large cluster."""
    sizes = [500, args.tasks]
    costs: list[list[tuple[float, float]]] = [[], []]
    with closing(Processes()) as first, closing(Processes()) as second:
        clusters = [Synod(processes, args.synod, args.workers) for processes in (first, second)]
        for cluster, size in zip(clusters, sizes, strict=True):
            cluster.place(size)
        with clusters[0].live_worker(), clusters[1].live_worker():
            for cluster in clusters:
                cluster.deploy("warm-up")
            for number, side in enumerate([0, 1, 1, 0] * (args.deploys // 2)):
                costs[side].append(clusters[side].deploy(f"web{number}"))

            before = [cpu_s(cluster.voter) for cluster in clusters]
            time.sleep(IDLE_SECONDS)
            idle = [100 * (cpu_s(cluster.voter) - earlier) / IDLE_SECONDS for cluster, earlier in zip(clusters, before, strict=True)]
    print("| placed tasks | scheduler CPU per deployment, ms (range) | server CPU per deployment, ms | idle server, % of a core |\n|---|---|---|---|")
    scheduler_ms = [[1_000 * cost[0] for cost in side] for side in costs]
    for size, own, runs, share in zip(sizes, scheduler_ms, costs, idle, strict=True):
        voter_ms = 1_000 * statistics.median(cost[1] for cost in runs)
        print(f"| {size:,} | {statistics.median(own):.1f} ({min(own):.1f} to {max(own):.1f}) | {voter_ms:.0f} | {share:.1f} |")
    growth = statistics.median(scheduler_ms[1]) / statistics.median(scheduler_ms[0])
    print(f"\nFrom the first row to the second, the scheduler's CPU time changes by a factor of **{growth:.2f}**.\n")


def measure_placements(args: argparse.Namespace) -> None:
    """Prints the rates at which Synod and Nomad place tasks."""
    rates: list[list[float]] = [[], []]
    cpus: list[list[float]] = [[], []]
    for side in [0, 1, 1, 0]:
        with closing(Processes()) as processes:
            cluster: Synod | Nomad = Nomad(processes, args.nomad, args.workers) if side else Synod(processes, args.synod, args.workers)
            cluster.place(TASKS_PER_JOB)
            began, before_s = time.monotonic(), cluster.cpu_s()
            cluster.place(args.placements)
            rates[side].append(args.placements / (time.monotonic() - began))
            cpus[side].append((cluster.cpu_s() - before_s) * 1_000 / args.placements)
    own, peer = (statistics.mean(side) for side in rates)
    ratios = [one / other for one in rates[0] for other in rates[1]]
    cpu = ", ".join(f"{statistics.mean(side):.2f}" for side in cpus)
    print("| workload | Synod tasks/s | Nomad tasks/s | ratio (spread) | server CPU s per 1,000 tasks: Synod, Nomad |\n|---|---|---|---|---|")
    print(f"| place {args.placements:,} tasks | {own:.0f} | {peer:.0f} | **{own / peer:.2f}** ({min(ratios):.2f} to {max(ratios):.2f}) | {cpu} |")


def main() -> None:
    parser = argparse.ArgumentParser(prog="cargo xtask compare scheduler")
    parser.add_argument("synod", type=Path)
    parser.add_argument("nomad", type=Path)
    parser.add_argument("--workers", type=int, default=20, help="paused workers, each with room for 250 of Nomad's tasks")
    parser.add_argument("--tasks", type=int, default=50_000, help="tasks of the large cluster")
    parser.add_argument("--deploys", type=int, default=6, help="deployments in each cluster")
    parser.add_argument("--placements", type=int, default=4_000, help="tasks that each side places")
    args = parser.parse_args()
    if args.tasks % TASKS_PER_JOB or args.placements % TASKS_PER_JOB or args.deploys < 2:
        parser.error(f"use multiples of {TASKS_PER_JOB} tasks, and at least 2 deployments")
    version = subprocess.run([args.nomad, "version"], check=True, capture_output=True, text=True).stdout.splitlines()[0]
    print(
        f"- The peer is {version} (conda-forge). Each cluster has one server and {args.workers} workers.\n"
        "- The workers are paused, so tasks are placed and committed but never start. These tasks belong to batch jobs of "
        f"{TASKS_PER_JOB} tasks each.\n"
        "- A deployment runs `synod deploy` for three instances on one extra, unpaused worker, "
        "until they are healthy. The table shows the "
        f"median of {args.deploys} deployments. The servers then idle for {IDLE_SECONDS} s.\n"
        "- Placement is timed from the first submission to the last commit, in two runs per product.\n"
        "- Both measurements interleave their runs in the order A B B A.\n"
    )
    measure_deploys(args)
    measure_placements(args)


main()

"""Runs a service on three machines under constant load, with Synod or with Swarm and HAProxy.

It must run in its own namespaces (`unshare --net --mount`), where it creates the machines.

    deploys.py synod FOLDER PROGRAM
    deploys.py swarm FOLDER HAPROXY IMAGE

It prints a JSON object with each scenario's answered and lost requests, and its duration.
"""

import http.client
import json
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

FRONT = 8080
CLIENTS = 4
PAUSE = 0.05
NODES = (1, 2, 3)
WITHOUT_QUORUM = 60
WEB = """
import http.server, os, signal, sys, time
# Without a handler, a container's first process ignores the signal.
signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
class Web(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.rfile.read(int(self.headers.get('Content-Length') or 0))
        time.sleep(0.05)
        self.send_response(200)
        self.end_headers()
        self.wfile.write(sys.argv[1].encode())
    do_POST = do_GET
    def log_message(self, *args): pass
http.server.ThreadingHTTPServer(('', int(os.environ.get('PORT', 8000))), Web).serve_forever()
"""
GOOD, BAD = "web.py", "missing.py"
PYTHON = "/usr/bin/python3"

kind = sys.argv[1]
# runc refuses a root file system whose path has a symbolic link.
folder = Path(sys.argv[2]).resolve()
program = sys.argv[3]
holders: list[subprocess.Popen[bytes]] = []
processes: list[subprocess.Popen[bytes]] = []
servers: dict[int, subprocess.Popen[bytes]] = {}


def ip(words: str, inside: int | None = None) -> None:
    enter = ["nsenter", "--net", "--target", str(inside)] if inside else []
    subprocess.run([*enter, "ip", *words.split()], check=True)


def begin(command: list[str], log: str) -> subprocess.Popen[bytes]:
    with (folder / log).open("wb") as file:
        process = subprocess.Popen(command, stdout=file, stderr=file)
    processes.append(process)
    return process


def network() -> None:
    """Three machines and this host, joined by a simulated network."""
    ip("link set lo up")
    ip("link add wire type bridge")
    ip("address add 10.0.0.100/24 dev wire")
    ip("link set wire up")
    for node in NODES:
        holder = subprocess.Popen(["unshare", "--net", "sleep", "infinity"])
        holders.append(holder)
        until(partial(has_own_network, holder.pid))
        ip(f"link add to{node} type veth peer name eth0 netns {holder.pid}")
        ip(f"link set to{node} master wire up")
        for words in ("address add 10.0.0.{} dev eth0", "link set eth0 up", "link set lo up"):
            ip(words.format(f"{node}/24"), holder.pid)


def has_own_network(process: int) -> bool:
    return os.readlink(f"/proc/{process}/ns/net") != os.readlink("/proc/self/ns/net")


def until(done: Callable[[], bool], within: float = 90) -> float:
    begun = time.monotonic()
    while not done():
        if time.monotonic() - begun > within:
            raise TimeoutError(f"waited in vain for {within} s")
        time.sleep(0.02)
    return time.monotonic() - begun


def ask(method: str) -> str | None:
    connection = http.client.HTTPConnection("127.0.0.1", FRONT, timeout=10)
    try:
        connection.request(method, "/web/", b"abc" if method == "POST" else None)
        answer = connection.getresponse()
        text = answer.read().decode()
        return text if answer.status == 200 else None
    except (OSError, http.client.HTTPException):
        return None
    finally:
        connection.close()


def measured(action: Callable[[], None]) -> dict[str, float]:
    """Runs an action while clients send requests, half of them POSTs."""
    over = threading.Event()
    counts = [0, 0]

    def client() -> None:
        while not over.is_set():
            for method in ("GET", "POST"):
                counts[ask(method) is None] += 1
                time.sleep(PAUSE)

    clients = [threading.Thread(target=client) for _ in range(CLIENTS)]
    for thread in clients:
        thread.start()
    begun = time.monotonic()
    action()
    seconds = time.monotonic() - begun
    # Count late responses too.
    time.sleep(3)
    over.set()
    for thread in clients:
        thread.join()
    return {"answered": counts[0], "lost": counts[1], "seconds": round(seconds, 1)}


def call(*words: str, fails: bool = False) -> str:
    done = subprocess.run(words, capture_output=True, text=True, timeout=300, check=False)
    if done.returncode and not fails:
        raise RuntimeError(f"{words}: {done.stderr}")
    return done.stdout


def on(node: int, command: list[str]) -> None:
    enter = ["nsenter", "--net", "--target", str(holders[node - 1].pid)]
    servers[node] = begin([*enter, *command], f"n{node}.log")


class Synod:
    ENDPOINTS = ",".join(f"10.0.0.{node}:2379" for node in NODES)

    def start(self) -> None:
        cluster = ",".join(f"n{node}=http://10.0.0.{node}:2380" for node in NODES)
        for node in NODES:
            client, peer = (f"http://10.0.0.{node}:{port}" for port in (2379, 2380))
            data = str(folder / f"n{node}")
            where = ["--listen-client-urls", client, "--advertise-client-urls", client]
            where += ["--listen-peer-urls", peer, "--listen-http-urls", "", "--data-dir", data, "--allow-everybody=true"]
            on(node, [program, "server", "--name", f"n{node}", "--initial-cluster", cluster, "--jobs", *where])
        os.environ["SYNOD_ENDPOINTS"] = self.ENDPOINTS
        begin([program, "proxy", "--listen", f"127.0.0.1:{FRONT}"], "proxy.log")
        until(lambda: call(program, "job", "nodes", fails=True).count("arch=") == len(NODES))

    def deploy(self, script: str, version: str) -> None:
        command = ["--command", PYTHON, str(folder / "srv" / script), version]
        call(program, "deploy", "web", "--count", "3", *command, fails=script == BAD)

    def drain(self, node: int) -> None:
        call(program, "job", "drain", f"n{node}")

    def fill(self, node: int) -> None:
        call(program, "job", "drain", f"n{node}", "--off")


class Swarm:
    def docker(self, node: int, *words: str, fails: bool = False) -> str:
        return call("docker", "--host", f"unix://{folder}/{node}/socket", *words, fails=fails)

    def answers(self, node: int) -> bool:
        return "Server" in self.docker(node, "version", fails=True)

    def start(self) -> None:
        for node in NODES:
            own = folder / str(node)
            own.mkdir()
            places = [f"--{name}={own}/{name}" for name in ("data-root", "exec-root", "pidfile")]
            how = ["--bridge=none", "--iptables=false", "--storage-driver=vfs"]
            on(node, ["dockerd", f"--host=unix://{own}/socket", *places, *how])
        for node in NODES:
            until(partial(self.answers, node))
            self.docker(node, "import", sys.argv[4], "web:1")
        self.docker(1, "swarm", "init", "--advertise-addr", "10.0.0.1")
        token = self.docker(1, "swarm", "join-token", "--quiet", "manager").strip()
        for node in NODES[1:]:
            self.docker(node, "swarm", "join", "--token", token, "--advertise-addr", f"10.0.0.{node}", "10.0.0.1:2377")
        known = "".join(f"  server n{node} 10.0.0.{node}:8000 check inter 500ms fall 2 rise 2\n" for node in NODES)
        config = folder / "haproxy.cfg"
        config.write_text(
            "defaults\n  mode http\n  timeout connect 1s\n  timeout client 30s\n  timeout server 30s\n"
            "  retries 3\n  option redispatch 1\n  retry-on conn-failure empty-response\n"
            f"frontend f\n  bind 127.0.0.1:{FRONT}\n  http-request disable-l7-retry if METH_POST\n"
            f"  default_backend b\nbackend b\n  option httpchk GET /up\n{known}"
        )
        begin([program, "-db", "-f", str(config)], "haproxy.log")

    def deploy(self, script: str, version: str) -> None:
        command = [PYTHON, f"/srv/{script}", version]
        if version != "v1":
            self.docker(1, "service", "update", "--quiet", "--args", " ".join(command), "web", fails=script == BAD)
            return
        mounts = [f"--mount=type=bind,src={path},dst={path}" for path in ("/usr", "/lib", "/lib64")]
        mounts.append(f"--mount=type=bind,src={folder}/srv,dst=/srv")
        size = ["--replicas=3", "--replicas-max-per-node=1", "--network=host", "--no-healthcheck"]
        update = ["--update-delay=5s", "--update-monitor=5s", "--update-failure-action=rollback"]
        new = ["service", "create", "--quiet", "--no-resolve-image", "--name=web", *size, *update, *mounts]
        self.docker(1, *new, "web:1", *command)

    def drain(self, node: int) -> None:
        self.available(node, "drain")
        until(lambda: not self.docker(node, "ps", "--quiet").strip())

    def fill(self, node: int) -> None:
        self.available(node, "active")
        until(lambda: "3/3" in self.docker(1, "service", "ls"))

    def available(self, node: int, how: str) -> None:
        self.docker(1, "node", "update", "--availability", how, self.name(node))

    def name(self, node: int) -> str:
        return self.docker(node, "info", "--format", "{{.Swarm.NodeID}}").strip()


def end_all(node: int) -> None:
    """Kills every process in the machine's network namespace."""
    holder = holders[node - 1].pid
    network_of = os.readlink(f"/proc/{holder}/ns/net")
    for process in Path("/proc").iterdir():
        try:
            if process.name.isdigit() and int(process.name) != holder and os.readlink(process / "ns/net") == network_of:
                os.kill(int(process.name), signal.SIGKILL)
        except OSError:
            continue


def kill_machine(node: int) -> None:
    end_all(node)
    time.sleep(20)


def without_quorum() -> None:
    """Partitions one of the two remaining machines. Its processes keep running."""
    servers[2].send_signal(signal.SIGSTOP)
    time.sleep(WITHOUT_QUORUM)
    servers[2].send_signal(signal.SIGCONT)


def scenarios(side: Synod | Swarm) -> dict[str, dict[str, float]]:
    side.start()
    begun = time.monotonic()
    first = threading.Thread(target=side.deploy, args=(GOOD, "v1"))
    first.start()
    until(lambda: ask("GET") == "v1")
    all_: dict[str, dict[str, float]] = {"first answer": {"seconds": round(time.monotonic() - begun, 1)}}
    first.join()
    until(lambda: all(ask("GET") == "v1" for _ in range(20)))
    all_["update"] = measured(lambda: side.deploy(GOOD, "v2"))
    until(lambda: all(ask("GET") == "v2" for _ in range(20)))
    all_["bad version"] = measured(lambda: side.deploy(BAD, "v3"))
    until(lambda: all(ask("GET") == "v2" for _ in range(20)))
    all_["drain"] = measured(lambda: side.drain(2))
    side.fill(2)
    all_["kill of a node"] = measured(lambda: kill_machine(3))
    all_["a minute without quorum"] = measured(without_quorum)
    return all_


try:
    (folder / "srv").mkdir()
    (folder / "srv" / GOOD).write_text(WEB)
    network()
    print(json.dumps(scenarios(Synod() if kind == "synod" else Swarm())))
finally:
    for node in range(1, len(holders) + 1):
        end_all(node)
    for process in [*processes, *holders]:
        process.kill()
        process.wait()

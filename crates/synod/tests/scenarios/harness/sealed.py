"""A sealed cluster with joined workers, and an application in which secrets are planted."""

import json
import os
import signal
import ssl
import subprocess
import urllib.error
import urllib.request
from pathlib import Path
from typing import Any

from scenarios.harness.base import STOP_AT_EXIT, SYNOD, Machine, key_pair, run, start, synod, wait_for
from scenarios.harness.boxes import push_box

#: Begins each planted value. No encoding or hash is likely to produce it.
MARK = "zqzq"
COMPOSE_FILE = """
name: shop
services:
  web:
    image: box:1
    pull_policy: never
    mem_reservation: 16m
    stop_grace_period: 1s
    entrypoint: [sh, -c, 'cat /proc/sys/kernel/random/uuid >/tmp/started; exec sleep 900', "${IN_ENTRYPOINT}"]
    command: ["${IN_COMMAND}"]
    tmpfs: [/tmp]
    environment: { MODE: "${IN_VARIABLE}", INLINE: zqzq-inline }
    healthcheck: { test: "test ${IN_CHECK}", interval: 1s }
    secrets: [token]
    volumes: ["data:/data"]
    deploy: { update_config: { monitor: 1s } }
secrets:
  token: { file: token }
volumes:
  data:
"""


class Cluster:
    """One member, and workers on machines of their own. Commands run as root."""

    def __init__(self, workers: int, program: Path = SYNOD) -> None:
        self.member, *self.machines = (Machine(number, is_apart=True) for number in range(1, workers + 2))
        self.cluster_file = Path("cluster.pem").resolve()
        self.work = Path.cwd()
        self.workers: dict[str, subprocess.Popen[bytes]] = {}
        # A worker reloads the program from this path.
        self.program = Path("synod").resolve()
        self.program.symlink_to(program)

        run(program, "cluster-file", self.cluster_file)
        self.without_login = dict(os.environ)
        self.start_member()
        os.environ.update(
            SYNOD_ENDPOINTS=f"{self.member.address}:2379",
            SYNOD_CLUSTER_FILE=str(self.cluster_file),
            SSL_CERT_FILE=str(self.cluster_file),
        )
        push_box(f"https://{self.member.address}:9000", wait_for("the object store", key_pair))

        for machine in self.machines:
            machine.give_own_id()
            self.start_worker(machine, "--join=" + run(program, "join-token", "create").strip())
        wait_for("the workers", lambda: all(one.name in run(program, "job", "nodes") for one in self.machines))

    def start_member(self) -> None:
        ports = {"client": 2379, "peer": 2380, "s3": 9000}
        urls = [f"--listen-{api}-urls=https://{self.member.address}:{port}" for api, port in ports.items()]
        options = ["--name=n1", "--data-dir=n1", "--listen-http-urls=", f"--cluster-file={self.cluster_file}"]
        command = [*self.member.enter, str(self.program), "server", *urls, *options]
        self.node = start("n1", *command, env=self.without_login, cwd=self.work)
        STOP_AT_EXIT.append(self.node)

    def start_worker(self, machine: Machine, *options: str) -> None:
        settings = [f"--name={machine.name}", f"--data-dir={machine.name}", "--listen=auto", *options]
        command = [*machine.enter, str(self.program), "worker", *settings]
        self.workers[machine.name] = start(machine.name, *command, env=self.without_login, cwd=self.work)
        STOP_AT_EXIT.insert(0, self.workers[machine.name])

    def upgrade(self) -> None:
        self.program.unlink()
        self.program.symlink_to(SYNOD)
        self.node.terminate()
        self.node.wait()
        self.start_member()
        wait_for("the member", lambda: synod("put", "ready", "1"))
        for worker in self.workers.values():
            worker.send_signal(signal.SIGUSR2)

    def request(self, certificate: Path, path: str, body: object = None) -> tuple[int, str]:
        """Calls the member over HTTP, with a file that has a certificate and its key."""
        context = ssl.create_default_context(cafile=self.cluster_file)
        context.load_cert_chain(certificate)
        data = None if body is None else json.dumps(body).encode()
        try:
            with urllib.request.urlopen(f"https://{self.member.address}:2379{path}", data, 30, context=context) as response:
                return response.status, response.read().decode()
        except urllib.error.HTTPError as error:
            return error.code, error.read().decode()

    def certificate(self, user: str) -> Path:
        synod("admin", "certificate", user, cwd=self.work)
        both = self.work / f"{user}.both"
        both.write_text("".join((self.work / f"{user}.{ending}").read_text() for ending in ("pem", "key")))
        return both

    def snapshot(self, program: Path = SYNOD) -> bytes:
        path = self.work / "snapshot.db"
        path.unlink(missing_ok=True)
        run(program, "snapshot", "save", path)
        return path.read_bytes()


def enter_project() -> None:
    Path("project").mkdir()
    os.chdir("project")
    Path("compose.yaml").write_text(COMPOSE_FILE)
    places = ("VARIABLE", "COMMAND", "ENTRYPOINT", "CHECK")
    Path(".env").write_text("".join(f"IN_{place}={MARK}-{place.lower()}\n" for place in places))
    Path("token").write_text(f"{MARK}-secret")


def in_web(script: str, program: Path = SYNOD) -> str:
    return run(program, "exec", "web", "sh", "-c", script, input="").strip()


def record(job: str) -> Any:
    return json.loads(synod("get", "--print-value-only", f"synod/job/job/{job}"))


def assert_clean(what: str, data: bytes | str, *others: str) -> None:
    found = data.encode() if isinstance(data, str) else data
    for planted in (MARK, *others):
        at = found.find(planted.encode())
        assert at < 0, f"{what} has a planted value: {found[max(at - 300, 0) : at + 60]!r}"


def assert_clean_files(directory: Path, *others: str) -> None:
    files = [path for path in directory.rglob("*") if path.is_file() and not path.is_symlink()]
    assert files, directory
    for path in files:
        # A node may delete a file meanwhile.
        if path.exists():
            assert_clean(str(path), path.read_bytes(), *others)

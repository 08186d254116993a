"""Other people's Compose files run unchanged on three machines of `synod init`, with stand-ins for their images.

The arguments are a directory with one project in each subdirectory, and optionally the names to try. A project's
directory `machine` has what its installer would create outside the project. TEST_FAILURES projects may fail.
"""

## needs: curl nft systemd-nspawn peers/compose-env/bin/docker-compose peers/deb/busybox-static peers/deb/runc peers/deb/tini
## test: compose_files_run_unchanged_with_stand_in_images $COMPOSE_SAMPLES

import json
import os
import shutil
import subprocess
import sys
import time
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

from scenarios.harness.base import COMPOSE, SCALE, main, run, wait_for
from scenarios.harness.booted import Booted, machines, phase
from scenarios.harness.founding import found
from scenarios.harness.standins import Service, StandIns

DIRECTORY = Path(sys.argv[3]).resolve() if sys.argv[3:] else Path(__file__).with_name("projects")
PROJECTS_AT_ONCE = 4
DEPLOY = "synod deploy --no-build --pull never --min-healthy-time 1s --output json"
#: A balancer reports its machine's ports at this interval, so a plan may see a closed port for that long.
REPORT_SECONDS = 5
#: Prints the answer at an address, a port and a protocol. A balancer passes port 443 on after a ClientHello.
CLIENT = r"""
import contextlib, socket, ssl, sys
address, port, protocol = sys.argv[1:]
request = b"GET / HTTP/1.0\r\nHost: sample.test\r\n\r\n"
if port == "443":
    hello = ssl.MemoryBIO()
    with contextlib.suppress(ssl.SSLWantReadError):
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).wrap_bio(ssl.MemoryBIO(), hello, server_hostname="sample.test").do_handshake()
    request = hello.read()
stream = socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, socket.SOCK_DGRAM if protocol == "udp" else socket.SOCK_STREAM)
stream.settimeout(5)
stream.connect((address, int(port)))
stream.send(request)
print(stream.recv(999) if protocol == "udp" else stream.makefile("rb").read())
"""


@dataclass
class Sample:
    name: str
    #: The machine on which its user types.
    home: Booted
    application: str = ""
    services: dict[str, Service] = field(default_factory=dict)
    failure: str = ""
    connections: int = 0
    seconds: float = 0

    def type(self, command: str) -> str:
        script = self.home.command(f"cd {self.name} && timeout {240 * SCALE} {command}")
        done = subprocess.run(script, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
        errors = done.stderr.split("\nignored or changed")[0]
        assert done.returncode == 0, f"{' '.join(command.split()[:2])} exits with {done.returncode}: {errors[-1500:]}"
        return done.stdout

    def query(self, command: str) -> list[Any]:
        return [json.loads(line) for line in self.type(command).splitlines()]

    def install(self) -> None:
        shutil.copytree(DIRECTORY / self.name, self.home.root / "root" / self.name, symlinks=True)
        try:
            self.type("sh -c '[ ! -d machine ] || cp -r machine/. /'")
            config = json.loads(self.type("/mnt/docker-compose config --format json"))
            self.application, self.services = config["name"], config["services"]
        except AssertionError as error:
            self.failure = str(error)

    def claims(self) -> set[str]:
        """Returns what it cannot share with another project. The default application has both 80 and 443."""
        ports = {str(port.get("published")) for service in self.services.values() for port in service.get("ports", [])}
        return {self.application} | {"80" if port == "443" else port for port in ports}


def answers(machine: Booted, port: dict[str, Any], number: int) -> bool:
    is_local = port.get("host_ip") in ("127.0.0.1", "::1")
    enter, address = (machine.enter, port["host_ip"]) if is_local else ([], machine.address)
    answer = run(*enter, sys.executable, "-S", "-c", CLIENT, address, str(number), port["protocol"], check=False)
    assert f"stand-in {port['target']:05}" in answer, answer[-200:]
    return True


def check(sample: Sample, cluster: list[Booted]) -> None:
    """Deploys a project, and connects to each port at the place that the command has printed."""
    plan, *lines = sample.query(DEPLOY)
    assert {step["service"] for step in plan["services"]} == set(sample.services), plan["services"]
    for finding in plan["ignored"]:
        if "Synod picks" in finding["message"]:
            phase(f"{sample.name}: {finding['path']}: {finding['message']}")
    for step in plan["services"]:
        own, service = [line for line in lines if line.get("job") == step["job"]], sample.services[step["service"]]
        nodes = {node for line in own for node in line.get("nodes", [])}
        for port in service.get("ports", []):
            assigned = (line["published"] for line in own if line.get("target") == port["target"])
            number = int(port.get("published") or next(assigned, port["target"]))
            is_routed = number in (80, 443) and step["routes"]
            if is_routed and port["protocol"] == "udp":
                continue
            places = [one for one in cluster if is_routed or one.host_name in nodes]
            assert places, f"{step['job']} runs nowhere: {own}"
            for machine in places:
                wait_for(f"{number}/{port['protocol']} of {machine.host_name}", partial(answers, machine, port, number), 15)
                sample.connections += 1
    changed = [step for step in sample.query(f"{DEPLOY} --dry-run")[0]["services"] if step["action"] != "unchanged"]
    assert not changed, f"a second deployment would change {changed}"


def attempt(sample: Sample, cluster: list[Booted]) -> None:
    began = time.monotonic()
    try:
        check(sample, cluster)
    except Exception as error:
        sample.failure = f"{type(error).__name__}: {error}"
        print(run(*sample.home.command(f"cd {sample.name} && synod ps"), check=False))
    try:
        sample.type(f"synod application remove {sample.application} --volumes --yes")
    except AssertionError as error:
        sample.failure = sample.failure or str(error)
    sample.seconds = time.monotonic() - began
    phase(f"{sample.name}: {sample.failure or 'deployed'}")
    time.sleep(REPORT_SECONDS + 1)


def attempt_all(samples: list[Sample], cluster: list[Booted]) -> None:
    """Overlaps the projects. Those with the most rivals for a port go first."""
    waiting = sorted(samples, key=lambda one: -sum(bool(one.claims() & other.claims()) for other in samples))
    running: dict[Future[None], Sample] = {}
    with ThreadPoolExecutor(PROJECTS_AT_ONCE) as pool:
        while waiting or running:
            for sample in waiting[:]:
                if len(running) < PROJECTS_AT_ONCE and not any(sample.claims() & other.claims() for other in running.values()):
                    waiting.remove(sample)
                    running[pool.submit(attempt, sample, cluster)] = sample
            for done in wait(running, return_when=FIRST_COMPLETED).done:
                del running[done]
                done.result()


def test() -> None:
    with machines("a", "b", "c") as cluster:
        shutil.copy(COMPOSE, "share/docker-compose")
        names = sys.argv[4:] or sorted(one.name for one in DIRECTORY.iterdir() if one.is_dir())
        samples, images = [Sample(name, cluster[1]) for name in names], StandIns()
        for sample in samples:
            sample.install()
            images.add(sample.application, sample.services)
        phase(f"founding the cluster, and pushing {len(images.variables)} images")
        images.push(found(*cluster))
        phase("deploying")
        attempt_all([one for one in samples if not one.failure], cluster)
    print(f"{'project':20} services connections seconds result")
    for one in samples:
        print(f"{one.name:20} {len(one.services):8} {one.connections:11} {one.seconds:7.0f} {' '.join(one.failure.split())[:240] or 'deployed'}")
    failed = [one.name for one in samples if one.failure]
    print(f"{len(samples) - len(failed)} of {len(samples)} are deployed")
    assert len(failed) <= int(os.environ.get("TEST_FAILURES", "0")), failed


main(test)

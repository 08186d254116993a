"""Plays a scenario with the reference application under Docker and under Synod, and compares them.

A scenario is a generator. It acts on a `Site`, and yields what a user would see.
"""

import http.client
import os
import sys
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator

from scenarios.harness.base import (
    COMPOSE,
    PEERS,
    SCALE,
    TESTS,
    Machine,
    get,
    main,
    run,
    start,
    start_cluster,
    start_docker,
    synod,
    wait_for,
)
from scenarios.harness.unserved import unserved

REFERENCE = TESTS / "reference"
# The script's own address on the bridge to Synod's machine.
OUTSIDE = "198.18.0.100"


class Site(ABC):
    """The reference application on one engine, with a provider of its own."""

    def __init__(self, host: str, provider_port: int) -> None:
        self.name, self.directory = "shop", REFERENCE
        self.address = f"{host}:8080"
        self.provider = f"{OUTSIDE}:{provider_port}"
        self.environment = {"PROVIDER_URL": f"http://{self.provider}"}
        provider = [sys.executable, str(REFERENCE / "provider.py"), OUTSIDE, str(provider_port)]
        self.provider_process = start("provider", *provider)
        wait_for("the provider", lambda: self.shipments() == "")

    @abstractmethod
    def apply(self) -> None:
        """Starts or updates the services."""

    @abstractmethod
    def down(self) -> None:
        """Removes the containers, and keeps the volumes."""

    @abstractmethod
    def exec(self, service: str, script: str) -> str:
        """Runs a shell script in a service's container, and returns its output."""

    @abstractmethod
    def logs(self) -> str:
        """Returns the services' output, for the report of a failure."""

    def deploy(self, **variables: str) -> None:
        """Deploys with these variables for the Compose file, and waits until nginx answers."""
        self.environment |= variables
        self.apply()
        wait_for("the site", lambda: get(self.address, "/up"))

    def request(self, path: str, body: bytes | None = None) -> tuple[int, bytes]:
        """Sends a GET, or a POST if there is a body. Returns the response's status and body."""
        connection = http.client.HTTPConnection(self.address, timeout=15 * SCALE)
        connection.request("GET" if body is None else "POST", path, body)
        response = connection.getresponse()
        return response.status, response.read()

    def shipments(self) -> str:
        """Returns the orders that the provider has booked."""
        return get(self.provider, "/shipments")


class Docker(Site):
    def __init__(self, archives: list[str], machine: Machine | None = None) -> None:
        super().__init__(machine.address if machine else "127.0.0.1", 7001)
        # The `vfs` driver copies an image twice for each container, which takes minutes.
        run("mount", "--mkdir", "-t", "tmpfs", "tmpfs", "docker")
        start_docker("--storage-driver=overlay2", enter=machine.enter if machine else [])
        for archive in archives:
            run("docker", "load", "--input", archive)

    def compose(self, *args: str) -> str:
        return run(COMPOSE, *args, cwd=self.directory, env=os.environ | self.environment)

    def apply(self) -> None:
        self.compose("up", "--detach")

    def down(self) -> None:
        self.compose("down")

    def exec(self, service: str, script: str) -> str:
        return self.compose("exec", "-T", service, "sh", "-c", script)

    def logs(self) -> str:
        return self.compose("ps", "--all") + self.compose("logs", "--tail=15")


class Synod(Site):
    def __init__(self, host: str, archives: list[str], scheme: str = "") -> None:
        super().__init__(host, 7002)
        key = synod("object", "key", "--output=json")
        run(sys.executable, REFERENCE / "push.py", f"{scheme}{host}:9000", *archives, input=key)

    def compose(self, *args: str) -> str:
        environment = os.environ | self.environment
        return unserved("deploy", "compose.yaml", *args, cwd=self.directory, env=environment)

    def apply(self) -> None:
        # Docker runs a project of the same name.
        self.compose("--start-empty")

    def down(self) -> None:
        self.compose("--down")

    def exec(self, service: str, script: str) -> str:
        return synod("job", "exec", f"{self.name}-{service}", "--", "sh", "-c", script, input="")

    def logs(self) -> str:
        return "".join(
            synod("job", *command, f"shop-{service}", check=False)
            for service in ("db", "redis", "migrate", "web", "worker", "nginx")
            for command in (["status"], ["logs", "--stderr"])
        )


Scenario = Callable[[Site], Iterator[object]]


def play(scenario: Scenario, site: Site) -> list[object]:
    engine = type(site).__name__
    try:
        site.deploy()
        seen = list(scenario(site))
    except Exception:
        print(f"--- the scenario failed under {engine}\n{site.logs()}")
        raise
    site.down()
    print(f"under {engine}:", *seen, sep="\n    ")
    return seen


def build_images(*names: str) -> list[str]:
    """Returns the images' archives. Call it before `main`, whose namespaces have no network."""
    cache = PEERS.parent / "reference"
    return run(sys.executable, REFERENCE / "images.py", cache, *names).splitlines()


def judge(scenario: Scenario) -> None:
    """Fails unless the scenario completes under both engines, and yields the same values."""
    archives = build_images()

    def test() -> None:
        [machine] = start_cluster(1, "--jobs", "--job-offer=cores=4,memory=8GiB", is_apart=True)
        expected = play(scenario, Docker(archives))
        assert expected, "the scenario yields nothing to compare"
        seen = play(scenario, Synod(machine.address, archives))
        assert seen == expected, f"Synod differs from Docker:\n{seen}\n{expected}"

    main(test)

"""An application whose Compose file a scenario writes, under Docker or under Synod."""

import json
from abc import ABC, abstractmethod
from pathlib import Path
from typing import Any

from scenarios.harness.base import COMPOSE, Machine, get, run, synod
from scenarios.harness.boxes import Service

#: The registry of services that name no image.
ORIGIN = "127.0.0.1:5000"


class Engine(ABC):
    """One application. `home` is the machine that its file names."""

    def __init__(self, name: str, machines: list[Machine], home: Machine) -> None:
        self.name, self.machines, self.home = name, machines, home
        self.directory = Path(type(self).__name__, name).resolve()
        self.outside = self.directory.with_suffix(".host")
        for directory in (self.directory, self.outside):
            directory.mkdir(parents=True)

    def up(self, services: dict[str, Service], *only: str, top: Service | None = None, **options: Any) -> str:
        services = {name: {"image": f"{ORIGIN}/box:1"} | one for name, one in services.items()}
        project: Service = {"services": services, **(top or {})}
        project["x-synod"] = {"node": self.home.name} | project.get("x-synod", {})
        (self.directory / "compose.yaml").write_text(json.dumps(project))
        return self.apply(*only, cwd=self.directory, **options)

    def answers(self, port: int) -> dict[str, str]:
        """Returns what each machine that has the port open to others serves."""
        found = {}
        for machine in self.machines:
            try:
                found[machine.name] = get(f"{machine.address}:{port}", "/")
            except ConnectionError:
                continue
        return found

    @abstractmethod
    def apply(self, *only: str, **options: Any) -> str:
        """Starts or updates the services that are named, or else all."""

    @abstractmethod
    def exec(self, service: str, script: str) -> str: ...

    @abstractmethod
    def state(self, service: str) -> str:
        """Returns `absent`, `exited`, `unhealthy`, or another word."""

    @abstractmethod
    def restart(self, service: str) -> None: ...

    @abstractmethod
    def down(self) -> None: ...


class Docker(Engine):
    def compose(self, *args: str) -> str:
        return run(COMPOSE, *args, cwd=self.directory)

    def apply(self, *only: str, **options: Any) -> str:
        return run(COMPOSE, "up", "--detach", *only, **options)

    def exec(self, service: str, script: str) -> str:
        return self.compose("exec", "-T", service, "sh", "-c", script)

    def state(self, service: str) -> str:
        row = json.loads(self.compose("ps", "--all", "--format=json", service).strip() or "{}")
        return str(row.get("Health") or row.get("State", "absent"))

    def restart(self, service: str) -> None:
        self.compose("restart", service)

    def down(self) -> None:
        # Synod would refuse to start the same project without their data.
        self.compose("down", "--volumes")


class Synod(Engine):
    def apply(self, *only: str, **options: Any) -> str:
        flags = [word if word.startswith("--") else f"--service={word}" for word in only]
        return synod("deploy", "--min-healthy-time=1s", *flags, **options)

    def exec(self, service: str, script: str) -> str:
        return synod("job", "exec", f"{self.name}-{service}", "--", "sh", "-c", script, input="")

    def state(self, service: str) -> str:
        rows = map(json.loads, synod("ps", "--output=json", cwd=self.directory).splitlines())
        state = next((str(row["state"]) for row in rows if row["service"] == service), "absent")
        return "exited" if state in ("done", "failed") else state

    def restart(self, service: str) -> None:
        synod("restart", service, cwd=self.directory)

    def down(self) -> None:
        synod("deploy", "--down", cwd=self.directory)

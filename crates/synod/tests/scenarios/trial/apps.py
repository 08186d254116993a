"""An application under trial: either a Compose project, or plain processes that send OTLP."""

import itertools
import json
import os
import shutil
import signal
import subprocess
import threading
import time
from contextlib import suppress
from pathlib import Path
from typing import IO, Any

from scenarios.harness.base import SYNOD, postgres_programs, run, start, wait_for
from scenarios.trial import outside
from scenarios.trial.clients import Clients
from scenarios.trial.images import PGDATA, PROGRAMS, REDIS, Images, python_files, seed
from scenarios.trial.programs import telemetry

NODE = "198.18.0.1"
BALANCER_PORT = 8000
OTLP = f"http://{NODE}:2379"
PASSWORD = "tr0ub4dor"
AS_NOBODY = ["setpriv", "--reuid=nobody", "--regid=nogroup", "--clear-groups"]
SHOP, FRONT, GATEWAY, PRICING, ORDERS = (PROGRAMS / name for name in ("shop.py", "front.py", "gateway.mjs", "pricing.go", "Orders.java"))

ports = itertools.count(10_000)


class App:
    """What both kinds share. The service `web` gets the visitors."""

    def __init__(self, name: str, images: Images) -> None:
        self.name = name
        self.images = images
        self.directory = Path(name).resolve()
        self.directory.mkdir()
        self.clients = Clients(f"{name}.example", (NODE, BALANCER_PORT))
        self.partner = f"http://partner.{name}.example:{outside.PARTNER_PORT}"
        self.processes: list[subprocess.Popen[bytes]] = []

    def launch(self) -> None:
        """Starts the declared services."""

    def service_names(self) -> list[str]:
        raise NotImplementedError

    def end(self) -> None:
        for process in self.processes:
            process.kill()

    def beside(self, service: str) -> list[str]:
        """Returns the words that run a command in a service's network, without Synod's knowledge."""
        return []

    def port(self, service: str) -> int:
        raise NotImplementedError

    def psql(self, user: str = "postgres") -> list[str]:
        url = f"postgresql://{user}:{PASSWORD}@127.0.0.1:{self.port('db')}/app"
        return [*self.beside("db"), str(postgres_programs() / "psql"), url, "-qAt", "-v", "ON_ERROR_STOP=1"]

    def sql(self, statements: str, user: str = "postgres") -> str:
        return run(*self.psql(user), input=statements)

    def session(self, statements: str) -> None:
        """Sends statements in a session that stays open."""
        process = subprocess.Popen(self.psql("app"), stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        assert process.stdin
        process.stdin.write(f"{statements}\n".encode())
        process.stdin.flush()
        self.processes.append(process)

    def redis(self, commands: str) -> str:
        return run(*self.beside("cache"), REDIS / "redis-cli", "-p", str(self.port("cache")), input=commands)


class Project(App):
    """An application that Synod runs."""

    def __init__(self, name: str, images: Images) -> None:
        super().__init__(name, images)
        self.services: dict[str, dict[str, Any]] = {}
        self.programs: dict[str, Path] = {}
        self.variables: dict[str, str] = {}

    def declare(self, service: str, image: str, variables: dict[str, str], **settings: object) -> None:
        environment = {"SERVICE_NAME": f"{self.name}-{service}"} | variables
        self.services[service] = {"image": image, "pull_policy": "never", "restart": "always", "environment": environment} | settings

    def database(self, *options: str, **settings: object) -> None:
        variables = {"POSTGRES_DB": "app", "POSTGRES_USER": "postgres", "POSTGRES_PASSWORD": PASSWORD}
        self.declare("db", self.images.postgres(), variables, command=["postgres", *options], volumes=[f"data:{PGDATA}"], **settings)
        self.variables["DATABASE_URL"] = f"postgresql://app:{PASSWORD}@db:5432/app"
        self.variables["JDBC_URL"] = f"jdbc:postgresql://db:5432/app?user=app&password={PASSWORD}"

    def cache(self, *options: str, **settings: object) -> None:
        self.declare("cache", self.images.redis(), {}, command=["redis-server", "--protected-mode", "no", *options], **settings)
        self.variables["REDIS_URL"] = "redis://cache:6379"

    def program(self, service: str, program: Path, variables: dict[str, str] | None = None, **settings: object) -> None:
        """Declares a service, which gets the addresses of the database, the cache and `api` if those are declared."""
        unused = "DATABASE_URL" if program.suffix == ".java" else "JDBC_URL"
        inherited = {name: value for name, value in self.variables.items() if name != unused}
        settings["depends_on"] = [name for name in ("db", "cache", "api") if name in self.services]
        if service == "web":
            settings["x-synod"] = {"hosts": [self.clients.host], "port": 8000}
        if service == "api":
            settings["expose"] = [8000]
            self.variables["API_URL"] = "http://api:8000"

        self.programs[service] = program
        self.declare(service, self.images.program(f"{self.name}/{service}", program, "1.0"), inherited | (variables or {}), **settings)

    def deploy(self, *options: str) -> subprocess.Popen[bytes]:
        volumes: dict[str, object] = {"data": {}} if "db" in self.services else {}
        (self.directory / "compose.yaml").write_text(json.dumps({"name": self.name, "services": self.services, "volumes": volumes}))
        return start(f"{self.name}-deploy", SYNOD, "deploy", *options, cwd=self.directory)

    def launch(self) -> None:
        assert self.deploy("--start-empty").wait() == 0, Path(f"{self.name}-deploy.log").read_text()

    def service_names(self) -> list[str]:
        return list(self.services)

    def release(self) -> None:
        """Deploys the changed services with the default options. The release may fail."""
        self.processes.append(self.deploy())

    def upgrade(self, *services: str, without: str = "") -> None:
        for service in services:
            self.services[service]["image"] = self.images.program(f"{self.name}/{service}", self.programs[service], "1.1", without)
        self.release()

    def configure(self, service: str, **variables: str) -> None:
        self.services[service]["environment"] |= variables
        self.release()

    def pid(self, service: str) -> int:
        """Returns a process in the service's container."""
        marker = f"SERVICE_NAME={self.name}-{service}\0".encode()
        for process in sorted(Path("/proc").glob("[0-9]*"), key=lambda path: int(path.name)):
            with suppress(OSError):
                if (process / "root/etc/debian_version").exists() or not (process / "root/bin/busybox").exists():
                    continue
                # Databases overwrite their environment, so the container's host name may have to tell.
                if marker in (process / "environ").read_bytes() or f"{self.name}-{service}" in (process / "root/etc/hosts").read_text():
                    return int(process.name)
        raise AssertionError(f"{self.name}-{service} does not run")

    def beside(self, service: str) -> list[str]:
        return ["nsenter", f"--net=/proc/{self.pid(service)}/ns/net"]

    def port(self, service: str) -> int:
        return {"db": 5432, "cache": 6379}[service]

    def end(self) -> None:
        super().end()
        run(SYNOD, "release", "cancel", cwd=self.directory, check=False)
        self.deploy("--down")


class Elsewhere(App):
    """An application that Synod does not run. Its programs send spans and logs, and its databases' output is forwarded."""

    def __init__(self, name: str, images: Images) -> None:
        super().__init__(name, images)
        self.ports = {service: next(ports) for service in ("web", "api", "db", "cache", "worker")}
        self.clients.address = (outside.ADDRESS, self.ports["web"])
        self.running: dict[str, subprocess.Popen[bytes]] = {}
        self.variables: dict[str, str] = {}
        self.data = Path("/run", name)

    def port(self, service: str) -> int:
        return self.ports[service]

    def service_names(self) -> list[str]:
        return list(self.running)

    def forward(self, service: str, output: IO[bytes]) -> None:
        for line in output:
            record = {"timeUnixNano": str(time.time_ns()), "body": {"stringValue": line.decode().rstrip()}}
            with suppress(OSError):
                telemetry.post(OTLP, {"service.name": service, "service.namespace": self.name}, "logs", [record])

    def stop(self, service: str) -> None:
        if process := self.running.pop(service, None):
            process.send_signal(signal.SIGINT if service == "db" else signal.SIGKILL)
            process.wait()

    def server(self, service: str, *command: str | Path) -> None:
        self.stop(service)
        process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, cwd="/run")
        threading.Thread(target=self.forward, args=[service, process.stdout], daemon=True).start()
        self.running[service] = process

    def start_database(self, programs: Path) -> None:
        self.server("db", *AS_NOBODY, programs / "postgres", "-D", self.data, "-k", self.data, "-p", str(self.ports["db"]))

    def database(self) -> None:
        with self.images.lock:
            shutil.copytree(seed(), self.data)
        run("chown", "-R", "nobody", self.data)
        self.start_database(postgres_programs())
        wait_for("the database", lambda: self.sql("SELECT 1"), 90)
        self.variables["DATABASE_URL"] = f"postgresql://app:{PASSWORD}@db.{self.name}.example:{self.ports['db']}/app"

    def cache(self) -> None:
        program = shutil.copy(REDIS / "redis-check-rdb", self.directory / "redis-server")
        self.server("cache", program, "--port", str(self.ports["cache"]), "--save", "", "--protected-mode", "no")
        wait_for("the cache", lambda: "PONG" in self.redis("PING"))
        self.variables["REDIS_URL"] = f"redis://cache.{self.name}.example:{self.ports['cache']}"

    def program(self, service: str, program: Path, variables: dict[str, str] | None = None, version: str = "1.0") -> None:
        """Starts or replaces a Python program."""
        self.stop(service)
        directory = self.directory / service
        directory.mkdir(exist_ok=True)
        for name, text in python_files(program).items():
            (directory / name).write_bytes(text)

        resource = f"service.name={service},service.namespace={self.name},service.version={version},service.instance.id={os.urandom(4).hex()}"
        own = {"APP_VERSION": version, "HTTP_PORT": str(self.ports[service]), "OTEL_EXPORTER_OTLP_ENDPOINT": OTLP, "OTEL_RESOURCE_ATTRIBUTES": resource}
        environment = self.variables | own | (variables or {})
        self.running[service] = start(f"{self.name}-{service}", "/usr/bin/python3", "server.py", service, cwd=directory, env=environment)
        if service == "api":
            self.variables["API_URL"] = f"http://api.{self.name}.example:{self.ports['api']}"

    def end(self) -> None:
        super().end()
        for service in reversed(list(self.running)):
            self.stop(service)

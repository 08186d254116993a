"""Programs to be sampled, and Compose services that run them with this machine's runtimes."""

import json
import shutil
from pathlib import Path

from scenarios.harness.base import Machine, key_pair, run, start_cluster, synod
from scenarios.harness.boxes import Service, push_box

PYTHON = str(Path("/usr/bin/python3").resolve())


def installed(program: str) -> str:
    return str(Path(shutil.which(program) or program).resolve())


def service(*command: str, **settings: object) -> Service:
    shared = [path for path in (*map(Path, ("/usr", "/lib", "/lib64", "/etc/passwd")), *Path("/etc").glob("java-*")) if path.exists()]
    volumes = [f"{Path.cwd()}/app:/app:ro", *(f"{path.resolve()}:{path}:ro" for path in shared)]
    return {"command": command, "volumes": volumes, "tmpfs": ["/tmp"], "init": True} | settings


def java(mode: str, *options: str, **settings: object) -> Service:
    if not Path("app/Stock.class").exists():
        run("javac", "-d", "app", "app/Stock.java")

    small = ["-Xmx32m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1"]
    return service(installed("java"), *small, *options, "-cp", "/app", "Stock", mode, **settings)


def start(*options: str) -> Machine:
    """Starts a node, and prepares the image and the programs."""
    [machine] = start_cluster(1, "--jobs", "--job-offer=cores=64,memory=64GiB", *options, is_apart=True)
    push_box(f"{machine.address}:9000", key_pair())
    shutil.copytree(Path(__file__).parent, "app")
    return machine


def deploy(services: dict[str, Service], *flags: str, application: str = "shop") -> None:
    common = {"image": "box:1", "pull_policy": "never", "restart": "always"}
    Path(f"{application}.yaml").write_text(json.dumps({"name": application, "services": {name: common | own for name, own in services.items()}}))
    synod("deploy", f"{application}.yaml", "--min-healthy-time=1s", *flags)


def sampler_pid() -> int:
    return int(run("pgrep", "-x", "job-sampler"))

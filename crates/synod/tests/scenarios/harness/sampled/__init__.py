"""Programs to be sampled, and Compose services that run them with this machine's runtimes."""

import json
import shutil
from pathlib import Path

from scenarios.harness.base import key_pair, run, start_cluster, synod
from scenarios.harness.boxes import Service, push_box

PYTHON = str(Path("/usr/bin/python3").resolve())


def installed(program: str) -> str:
    return str(Path(shutil.which(program) or program).resolve())


def service(*command: str, **settings: object) -> Service:
    shared = [path for path in (*map(Path, ("/usr", "/lib", "/lib64")), *Path("/etc").glob("java-*")) if path.exists()]
    volumes = ["./app:/app:ro", *(f"{path.resolve()}:{path}:ro" for path in shared)]
    return {"command": command, "volumes": volumes, "tmpfs": ["/tmp"], "init": True} | settings


def java(mode: str, *options: str, **settings: object) -> Service:
    small = ["-Xmx32m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1"]
    return service(installed("java"), *small, *options, "-cp", "/app", "Stock", mode, **settings)


def start() -> None:
    """Starts a node, and prepares the image and the programs."""
    [machine] = start_cluster(1, "--jobs", "--job-offer=cores=64,memory=64GiB")
    push_box(f"{machine.address}:9000", key_pair())
    shutil.copytree(Path(__file__).parent, "app")
    run("javac", "-d", "app", "app/Stock.java")


def deploy(services: dict[str, Service], *flags: str) -> None:
    common = {"image": "box:1", "pull_policy": "never", "restart": "always"}
    Path("compose.yaml").write_text(json.dumps({"name": "shop", "services": {name: own | common for name, own in services.items()}}))
    synod("deploy", "--min-healthy-time=1s", *flags)


def sampler_pid() -> int:
    return int(run("pgrep", "-x", "job-sampler"))

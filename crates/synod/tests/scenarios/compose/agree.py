"""agree.py SYNOD PEERS [DIRECTORY]: compares Synod's reading of each DIRECTORY/*/compose.yaml with
that of `docker compose config`, and counts the files that `--dry-run` accepts.

Files that a project refers to but lacks get placeholders, in a copy. The default is `projects`.
"""

## needs: peers/compose-env/bin/docker-compose
## test: files_are_read_as_docker_compose_reads_them $COMPOSE_SAMPLES

import json
import re
import shutil
import sys
from pathlib import Path
from typing import Any

from scenarios.harness.base import COMPOSE, main, run, start_cluster, synod

Json = dict[str, Any]
SAMPLES = Path(sys.argv[3]).resolve() if sys.argv[3:] else Path(__file__).with_name("projects")
UNITS_MS = {"h": 3_600_000, "m": 60_000, "s": 1_000, "ms": 1}


def add_placeholders(project: Path, config: Json) -> None:
    declared = [*config.get("secrets", {}).values(), *config.get("configs", {}).values()]
    files = [Path(one["file"]) for one in declared if "file" in one]
    for service in config["services"].values():
        for source in (
            Path(v["source"]) for v in service.get("volumes", []) if v["type"] == "bind"
        ):
            if not source.exists():
                files.append(source if source.suffix else source / "placeholder")
    for file in files:
        if file.is_relative_to(project) and not file.exists():
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_text("placeholder\n")


def milliseconds(text: str) -> float:
    return sum(float(n) * UNITS_MS[unit] for n, unit in re.findall(r"([\d.]+)([a-z]+)", text))


def docker_summary(config: Json, name: str) -> Json:
    service = config["services"][name]
    build, check = service.get("build", {}), service.get("healthcheck", {})
    mounts = {entry.split(":")[0]: "tmpfs" for entry in service.get("tmpfs", [])}
    for volume in service.get("volumes", []):
        declared = config.get("volumes", {}).get(volume.get("source"), {})
        mounts[volume["target"]] = declared.get("name") or volume.get("source") or volume["type"]
    for kind, base in (("secrets", "/run/secrets"), ("configs", "/")):
        for entry in service.get(kind, []):
            target = str(Path(base) / entry.get("target", entry["source"]))
            declared = config[kind][entry["source"]]
            mounts[target] = declared.get("file") or declared.get("content") or "value"
    ports = [
        (p.get("host_ip", "0.0.0.0"), int(p.get("published", 0)), p["target"], p["protocol"])
        for p in service.get("ports", [])
    ]
    return {
        "image": service.get("image", f"{config['name']}-{name}"),
        "build": [build.get("context"), build.get("target"), build.get("args", {})],
        "command": service.get("command") or [],
        "entrypoint": service.get("entrypoint"),
        "environment": {k: v for k, v in service.get("environment", {}).items() if v is not None},
        "user": service.get("user"),
        "working_dir": service.get("working_dir"),
        "replicas": service.get("deploy", {}).get("replicas", service.get("scale", 1)),
        "check": [check.get("test", []), milliseconds(check.get("interval", ""))],
        "networks": sorted(service.get("networks", ["default"])),
        "ports": sorted(ports),
        "mounts": mounts,
    }


def synod_mounts(config: Json, service: Json) -> Json:
    job, mounts = service["job"], {}
    for volume in job.get("volumes", []):
        is_anonymous = volume["name"].startswith(job["name"] + "_")
        mounts[volume["path"]] = "volume" if is_anonymous else volume["name"]
    for mount in job["isolation"].get("container", {}).get("mounts", []):
        if "tmpfs" in mount["source"]:
            mounts[mount["path"]] = "tmpfs"
        elif "file" in mount["source"]:
            secret = config["secrets"][mount["source"]["file"]["name"]]
            mounts[mount["path"]] = secret.get("file", "value")
    for upload in service["uploads"]:
        mounts[upload["path"]] = upload["source"].get("file") or upload["source"]["text"]
    return mounts


def synod_summary(config: Json, name: str) -> Json:
    service = config["services"][name]
    job, build = service["job"], service["build"] or {}
    isolation = job["isolation"]
    container, check = isolation.get("container", {}), isolation.get("health_check", {})
    options = dict(option.partition("=")[::2] for option in build.get("options", []))
    ports = []
    for port in (port for port in job.get("ports", []) if port["name"] != "http"):
        address = isolation.get("addresses", {}).get(port["name"], "0.0.0.0")
        for protocol, key in (("tcp", "published"), ("udp", "published_udp")):
            if target := isolation.get(key, {}).get(port["name"]):
                ports.append((address, port.get("number", 0), target, protocol))
    return {
        "image": job["image"]["name"],
        "build": [build.get("context"), options.get("--target"), build.get("args", {})],
        "command": job["command"],
        "entrypoint": container.get("entrypoint"),
        "environment": job.get("env", {}),
        "user": job.get("user"),
        "working_dir": container.get("working_dir"),
        "replicas": job["count"],
        "check": [check.get("test", []), check.get("interval_ms", 0)],
        "networks": sorted(one["name"] for one in isolation.get("networks", [{"name": "default"}])),
        "ports": sorted(ports),
        "mounts": synod_mounts(config, service),
    }


def read(project: Path, file: str) -> Json:
    output = synod("deploy", file, "--print-config", cwd=project, check=False)
    config: Json = json.JSONDecoder().raw_decode(output, output.index("{\n"))[0]
    return config


def differences(project: Path) -> list[str]:
    text = run(COMPOSE, "config", "--format=json", cwd=project)
    docker = json.loads(text.replace("$$", "$"))
    add_placeholders(project, docker)
    own = read(project, "compose.yaml")
    if own["refused"]:
        return []
    if (own["application"], sorted(own["services"])) != (
        docker["name"],
        sorted(docker["services"]),
    ):
        return [f"{own['application']} has the services {sorted(own['services'])}"]
    # Docker's normal form must also mean the same to Synod, which covers the remaining settings.
    (project / "normal.yaml").write_text(run(COMPOSE, "config", cwd=project))
    normal = read(project, "normal.yaml")
    found = [f"the normal form is refused: {one}" for one in normal["refused"]]
    for name, service in own["services"].items():
        ours, theirs = synod_summary(own, name), docker_summary(docker, name)
        found += [f"{name}.{k}: {v} != {theirs[k]}" for k, v in ours.items() if v != theirs[k]]
        if service != normal["services"].get(name):
            found.append(f"{name}: {service} != {normal['services'].get(name)}")
    return found


def test() -> None:
    start_cluster(1)
    samples = sorted(file.parent for file in SAMPLES.glob("*/compose.yaml"))
    accepted = disagreeing = 0
    for sample in samples:
        project = Path(shutil.copytree(sample, Path("projects").resolve() / sample.name))
        found = differences(project)
        dry_run = ["deploy", "compose.yaml", "--dry-run", "--anyway", "--output=json"]
        output = synod(*dry_run, cwd=project, check=False)
        is_accepted = output.startswith("{") and "services" in json.loads(output.splitlines()[0])
        print(f"{sample.name}: {'accepted' if is_accepted else output}", *found, sep="\n  ")
        accepted += is_accepted
        disagreeing += bool(found)
    print(f"{accepted} of {len(samples)} accepted, {disagreeing} read differently")
    assert samples and not disagreeing
    assert accepted == len(samples) or sys.argv[3:] and accepted * 17 >= len(samples) * 15


main(test)

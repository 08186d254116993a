"""slow_upgrades.py SYNOD PEERS: slow upgrades end in the same state as under Docker Compose.

MIGRATION_SECONDS=360 SEEDER_SECONDS=70 outlasts every deadline of a rollout. The defaults outlast the health check's.
"""

## needs: nft peers/compose-env/bin/docker-compose peers/deb/busybox-static peers/deb/containerd peers/deb/docker.io peers/deb/runc
## test: slow_upgrades_end_as_under_docker_compose

import json
import os
from pathlib import Path

from scenarios.harness.base import COMPOSE, SCALE, SYNOD, build_image, key_pair, main, run, start, start_cluster, start_docker, wait_for
from scenarios.harness.boxes import IDLE, Service, box, check, push_box

MIGRATION_SECONDS = int(os.environ.get("MIGRATION_SECONDS", "30"))
SEEDER_SECONDS = int(os.environ.get("SEEDER_SECONDS", "30"))
PATIENCE = max(MIGRATION_SECONDS, SEEDER_SECONDS) + 120
READY = check("test -e /code", retries=3)
ENGINES = {"docker": [str(COMPOSE), "up", "--detach"], "synod": [str(SYNOD), "deploy", "--start-empty", "--min-healthy-time=2s"]}


def applications(version: int) -> dict[str, dict[str, Service]]:
    def migrate(seconds: int) -> str:
        return f"echo begin-{version} >>/data/log; sleep {seconds * (version - 1)}; echo end-{version} >>/data/log"

    serve = f"echo {version} >/code; {IDLE}"
    web = box(f"grep -q end-{version} /data/log || exit 1; {serve}", "data:/data", depends_on=["seeder"], healthcheck=READY, restart="always")
    return {
        "migration": {"web": box(f"{migrate(MIGRATION_SECONDS)}; {serve}", "data:/data", healthcheck=READY)},
        "seeder": {"seeder": box(migrate(SEEDER_SECONDS), "data:/data"), "web": web},
    }


def write(engine: str, name: str, services: dict[str, Service]) -> Path:
    common = {"image": "box:1", "pull_policy": "never", "stop_grace_period": "1s"}
    if engine == "docker":
        common["network_mode"] = "none"

    directory = Path(f"on-{engine}", name)
    directory.mkdir(parents=True, exist_ok=True)
    complete = {key: common | service for key, service in services.items()}
    (directory / "compose.yaml").write_text(json.dumps({"services": complete, "volumes": {"data": None}}))
    return directory


def end_state(engine: str, name: str) -> list[str]:
    """Returns the version of the code that serves, and all that was done to the data."""
    command = [ENGINES[engine][0], "exec", "-T", "web", "cat", "/code", "/data/log"]
    return wait_for(f"{name} on {engine}", lambda: run(*command, cwd=f"on-{engine}/{name}", input="").split(), PATIENCE)


def test() -> None:
    [machine] = start_cluster(1, "--jobs", "--job-offer=cores=8,memory=2GiB")
    push_box(f"{machine.address}:9000", key_pair())
    start_docker("--bridge=none", "--iptables=false")
    build_image("box:1", {})

    for version in (1, 2):
        clients = [
            start(f"{engine}-{name}", *command, cwd=write(engine, name, services))
            for engine, command in ENGINES.items()
            for name, services in applications(version).items()
        ]
        for client in clients:
            assert client.wait(PATIENCE * SCALE) == 0, client.args

        for name in applications(version):
            expected = end_state("docker", name)
            assert (expected[0], expected[-1]) == (str(version), f"end-{version}"), expected
            seen = end_state("synod", name)
            assert seen == expected, (name, seen, expected)


main(test)

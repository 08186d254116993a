"""lookalikes.py SYNOD PEERS NAME: an application keeps its data through an update, a renamed service and a
restart of all three machines.

Each has the services, volumes and dependencies of a well-known Compose file. A shell script stands in
for each program.
"""

## needs: nft peers/deb/busybox-static peers/deb/runc
## test: lookalike_of_mastodon_keeps_its_data mastodon
## test: lookalike_of_airflow_keeps_its_data airflow

import json
import sys
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from scenarios.harness.base import key_pair, main, run, start_cluster, synod, wait_for
from scenarios.harness.boxes import IDLE, Service, after, box, check, push_box, serve


class Application(NamedTuple):
    # Takes the name of the service that gets renamed.
    services: Callable[[str], dict[str, Service]]
    renamed: str
    top: Service
    # The service that writes a file, its path there, and a service and a command that read it.
    files: list[tuple[str, str, str, str]]


def store(directory: str, *volumes: str, **settings: object) -> Service:
    healthcheck = check("pidof httpd")
    return box(serve(directory), *volumes, restart="always", healthcheck=healthcheck) | settings


def mastodon(sidekiq: str) -> dict[str, Service]:
    system = "./public/system:/mastodon/public/system"
    inside: Service = {"networks": ["internal_network"]}
    both: Service = {"networks": ["external_network", "internal_network"], "depends_on": ["db", "redis"]}
    return {
        "db": store("/var/lib/postgresql/data", "./postgres14:/var/lib/postgresql/data", **inside),
        "redis": store("/data", "./redis:/data", **inside),
        "web": store("/mastodon/public", system, ports=["127.0.0.1:3000:80"], **both),
        "streaming": store("/streaming", ports=["127.0.0.1:4000:80"], **both),
        sidekiq: box(IDLE, system, restart="always", **both),
    }


def airflow(worker: str) -> dict[str, Service]:
    shared = [f"./{name}:/opt/airflow/{name}" for name in ("dags", "logs", "config", "plugins")]
    stores = after(redis="healthy", postgres="healthy")
    ready = stores | after(**{"airflow-init": "completed_successfully"})
    setup = "echo ready >/opt/airflow/config/airflow.cfg && chown -R 50000:0 /opt/airflow"

    def part(**settings: object) -> Service:
        script = f"grep ready /opt/airflow/config/airflow.cfg || exit 1; {IDLE}"
        return box(script, *shared, user="50000:0", restart="always", depends_on=ready) | settings

    api = store("/opt/airflow", *shared, user="50000:0", ports=["8080:80"], depends_on=ready)
    return {
        "postgres": store("/var/lib/postgresql/data", "postgres-db-volume:/var/lib/postgresql/data"),
        "redis": store("/data", expose=[80]),
        "airflow-init": box(setup, *shared, user="0:0", depends_on=stores),
        "airflow-apiserver": api,
        "airflow-scheduler": part(),
        "airflow-dag-processor": part(),
        "airflow-triggerer": part(),
        worker: part(depends_on=ready | after(**{"airflow-apiserver": "healthy"})),
        "airflow-cli": part(profiles=["debug"]),
        "flower": part(profiles=["flower"], ports=["5555:80"]),
    }


ROW = "/var/lib/postgresql/data/row"
APPLICATIONS = {
    "mastodon": Application(
        mastodon,
        "sidekiq",
        {"networks": {"external_network": None, "internal_network": {"internal": True}}},
        [
            ("db", ROW, "web", "wget -qO- db/row"),
            ("redis", "/data/key", "streaming", "wget -qO- redis/key"),
            ("sidekiq", "/mastodon/public/system/a", "streaming", "wget -qO- web/system/a"),
        ],
    ),
    "airflow": Application(
        airflow,
        "airflow-worker",
        {"volumes": {"postgres-db-volume": None}},
        [
            ("postgres", ROW, "airflow-scheduler", "wget -qO- postgres/row"),
            ("airflow-worker", "/opt/airflow/logs/a", "redis", "wget -qO- airflow-apiserver/logs/a"),
            ("airflow-scheduler", "/opt/airflow/dags/b", "airflow-dag-processor", "cat /opt/airflow/dags/b"),
        ],
    ),
}
APPLICATION = APPLICATIONS[sys.argv[3]]


def deploy(release: str, name: str, *options: str) -> None:
    image = {"image": "box:1", "pull_policy": "never", "environment": {"RELEASE": release}}
    services = {service: image | settings for service, settings in APPLICATION.services(name).items()}
    Path("compose.yaml").write_text(json.dumps({"name": "site", "services": services} | APPLICATION.top))
    synod("deploy", "--min-healthy-time=1s", *options)


def shell(service: str, script: str) -> str:
    return synod("job", "exec", f"site-{service}", "--", "sh", "-c", script, input="").strip()


def write_and_read(name: str, events: list[str]) -> None:
    """Adds the last event to each file, which must then have them all."""
    for writer, path, reader, command in APPLICATION.files:
        writer = name if writer == APPLICATION.renamed else writer
        shell(writer, f"echo {events[-1]} >>{path}")
        assert wait_for(command, lambda r=reader, c=command: shell(r, c)).split() == events, path  # type: ignore[misc]


def runs() -> set[str]:
    """Returns the healthy instances, each with its start time."""
    keys = synod("get", "--prefix", "--print-value-only", "synod/job/task/")
    tasks = [json.loads(line) for line in keys.splitlines() if line]
    return {f"{number} {task['state']['since_ms']}" for number, task in enumerate(tasks) if task.get("healthy_ms")}


def test() -> None:
    machines = start_cluster(3, "--jobs", "--job-offer=cores=4,memory=8GiB", is_apart=True)
    push_box(f"{machines[0].address}:9000", key_pair())
    name = APPLICATION.renamed
    deploy("1", name)
    write_and_read(name, ["new"])
    deploy("2", name)
    assert shell(name, "echo $RELEASE") == "2"
    write_and_read(name, ["new", "updated"])
    deploy("2", "renamed", "--remove-orphans")
    write_and_read("renamed", ["new", "updated", "renamed"])

    before = runs()
    for machine in machines:
        machine.lose()
        machine.node.wait()
    for machine in machines:
        run("ip", "link", "set", machine.name, "up")
        machine.boot()
    wait_for("all instances", lambda: len(runs() - before) == len(before), 180)
    write_and_read("renamed", ["new", "updated", "renamed", "restarted"])


main(test)

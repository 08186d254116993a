"""Starts the cluster, and reads what it stores and runs."""

import base64
import json
import os
from collections import Counter
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from scenarios.compose.random_changes.descriptions import JOBS, SHOP, SOLO, WORKER
from scenarios.compose.random_changes.interfaces import Post, objects
from scenarios.harness.base import STOP_AT_EXIT, SYNOD, get, key_pair, start, start_cluster, synod, wait_for
from scenarios.harness.boxes import push_box
from scenarios.harness.users import add_team, enable_passwords

#: The user whose role has only the application.
TEAM = "team"
#: By job: the user whose role may write only that job's keys.
KEEPERS = {SOLO: "solo-keeper", WORKER: "worker-keeper"}


def set_up() -> None:
    [machine] = start_cluster(1, "--jobs", "--job-offer=cores=16,memory=16GiB")
    push_box(f"{machine.address}:9000", key_pair())
    os.environ["SYNOD_MIN_HEALTHY_TIME"] = "0s"

    for user in (TEAM, *KEEPERS.values()):
        add_team(user)
    synod("role", "grant-application", TEAM, SHOP, "--host=*.shop.test", "--image=box")
    for job, user in KEEPERS.items():
        synod("role", "grant-permission", user, "read", "synod/job/", "--prefix")
        synod("role", "grant-permission", user, "read", "synod/s3/synod-images/box/", "--prefix")
        synod("role", "grant-permission", user, "readwrite", f"synod/job/job/{job}")
        synod("role", "grant-permission", user, "readwrite", f"synod/job/task/{job}/", "--prefix")
    enable_passwords()

    # A release waits for a balancer's probes of its routes.
    STOP_AT_EXIT.append(start("proxy", SYNOD, "proxy", "--public-listen=127.0.0.1:80", "--pages=127.0.0.1:8404"))
    wait_for("the balancer", lambda: get("127.0.0.1:8404", "/metrics"))


@dataclass
class State:
    """The stored records, by name."""

    jobs: dict[str, Any]
    targets: dict[str, Any]
    routes: dict[str, Any]
    #: The job of each task that has a place on the node.
    grants: Counter[str]

    def is_calm(self) -> bool:
        runs = [target.get(slot) for target in self.targets.values() for slot in ("release", "operation")]
        services = {job: record for job, record in self.jobs.items() if record["job"].get("stays")}
        running = {job: record for job, record in services.items() if not record.get("stopped")}
        return (
            not any(run and run["state"] in ("running", "finishing") for run in runs)
            and not any(record["rollout"].get("open") for record in running.values())
            and all(self.grants[job] == (running[job]["job"]["count"] if job in running else 0) for job in services)
        )

    def settings(self) -> object:
        """Returns what only a command changes."""
        jobs = {job: (record["job"], record.get("stopped"), record.get("rollout", {}).get("version")) for job, record in self.jobs.items()}
        return jobs, {name: target.get("release", {}).get("id") for name, target in self.targets.items()}, self.routes


def read_prefix(prefix: str) -> dict[str, bytes]:
    start, end = (base64.b64encode(key.encode()).decode() for key in (prefix, prefix[:-1] + "0"))
    [answer] = objects(Post("/v3/kv/range", {"key": start, "range_end": end}))
    return {base64.b64decode(entry["key"]).decode().removeprefix(prefix): base64.b64decode(entry.get("value", "")) for entry in answer.get("kvs", [])}


def read_state() -> State:
    entries = read_prefix("synod/job/")

    def below(prefix: str) -> dict[str, Any]:
        return {key.removeprefix(prefix): json.loads(value) for key, value in entries.items() if key.startswith(prefix)}

    routes = {host: json.loads(value) for host, value in read_prefix("synod/route/").items()}
    return State(below("job/"), below("target/"), routes, Counter(key.split("/")[1] for key in below("grant/")))


def calm_state() -> State:
    def probe() -> State:
        state = read_state()
        assert state.is_calm(), state
        return state

    return wait_for("a calm cluster", probe, 60)


def processes() -> Counter[tuple[str, int, str | None]]:
    """Counts the services' processes by their job, their mark and their variable NOTE."""
    found: Counter[tuple[str, int, str | None]] = Counter()
    for directory in Path("/proc").glob("[0-9]*"):
        try:
            words = (directory / "cmdline").read_text().split("\0")[:-1]
            if len(words) == 5 and words[0] == "sh" and words[3] in (SOLO, *JOBS):
                variables = dict(entry.partition("=")[::2] for entry in (directory / "environ").read_text().split("\0"))
                found[words[3], int(words[4]), variables.get("NOTE")] += 1
        except (FileNotFoundError, ProcessLookupError):
            continue
    return found

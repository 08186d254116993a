"""upgrades.py SYNOD PEERS [CASE...]: releases that migrate data, or whose dependency lacks a replica."""

## needs: nft peers/deb/busybox-static peers/deb/runc
## test: upgrade_ends_on_the_code_that_fits_the_data

import json
import os
import re
import subprocess
import sys
from pathlib import Path

from scenarios.harness.base import SYNOD, key_pair, main, start, start_cluster, synod, wait_for
from scenarios.harness.boxes import IDLE, Service, box, check, push_box, serve


def deploy(name: str, services: dict[str, Service], **options: str) -> subprocess.Popen[bytes]:
    common = {"image": "box:1", "pull_policy": "never", "stop_grace_period": "1s"}
    complete = {key: common | service for key, service in services.items()}
    project = {"name": name, "services": complete, "volumes": {"data": None}, "x-synod": options}
    Path("compose.yaml").write_text(json.dumps(project))
    Path("deploy.log").write_text("")
    return start("deploy", SYNOD, "deploy")


def output() -> str:
    return Path("deploy.log").read_text()


def ends_with(status: int, client: subprocess.Popen[bytes]) -> None:
    wait_for("the command's end", lambda: client.poll() is not None, 90)
    assert client.returncode == status, output()


def waits_with(text: str, client: subprocess.Popen[bytes]) -> None:
    wait_for(text, lambda: text in output() or client.poll() is not None, 60)
    assert client.poll() is None, output()


def inside(service: str, script: str) -> str:
    return synod("exec", "-T", service, "sh", "-c", script, input="").strip()


def migration() -> None:
    def upgrade(version: int, work: str, **options: str) -> subprocess.Popen[bytes]:
        script = f"echo {version} >>/data/starts; {work}; touch /ready; {IDLE}"
        return deploy("wiki", {"web": box(script, "data:/data", healthcheck=check("test -e /ready", retries=1))}, **options)

    ends_with(0, upgrade(1, "true"))
    ends_with(1, upgrade(2, "exit 1"))
    advice = re.search("stays on the new release.*`synod (rollback[^`]*)`", output())
    assert advice and "is not rolled back" in output(), output()

    client = upgrade(3, "echo converting tables; until test -e /data/done; do sleep 0.3; done")
    waits_with("| converting tables", client)
    inside("web", "touch /data/done")
    ends_with(0, client)
    assert inside("web", "uniq /data/starts").split() == ["1", "2", "3"]

    synod(*advice[1].split())
    assert inside("web", "tail -n 1 /data/starts") == "1"

    ends_with(1, upgrade(4, "exit 1", failure_action="rollback"))
    assert inside("web", "tail -n 1 /data/starts") == "1"
    assert "wiki was rolled back" in output() and not re.search("stays on|keeps retrying", output()), output()


def seeder() -> None:
    for version in (1, 2):
        seeded = f"wget -qO- db/{version} 2>/dev/null"
        services = {
            "db": box(serve("/www"), restart="always"),
            "seeder": box(f"echo seeding {version}; until {seeded}; do sleep 0.3; done", depends_on=["db"]),
            "web": box(f"{seeded} || exit 1; echo {version} >/ready; {IDLE}", depends_on=["seeder"], healthcheck=check("test -e /ready")),
        }
        client = deploy("board", services)
        waits_with(f"| seeding {version}", client)
        inside("db", f"touch /www/{version}")
        ends_with(0, client)
        assert inside("web", "cat /ready") == str(version)


def pause() -> None:
    """Without the setting, a service that has no data would be rolled back."""
    settings = {"update_config": {"failure_action": "pause"}}
    ends_with(0, deploy("page", {"web": box(IDLE, deploy=settings)}))

    ends_with(1, deploy("page", {"web": box("exit 1", deploy=settings)}))
    assert "stays on the new release" in output(), output()

    synod("rollback")
    assert inside("web", "echo back") == "back"


def replica() -> None:
    def release(version: int) -> None:
        database = box(IDLE, scale=2, healthcheck=check("test ! -e /sick", retries=1))
        ends_with(0, deploy("shop", {"db": database, "web": box(f"echo {version} >/version; {IDLE}", depends_on=["db"])}))

    release(1)
    inside("db", "touch /sick")
    wait_for("the failed check", lambda: "unhealthy" in synod("ps"))
    release(2)
    assert "only 1 of 2" in output() and inside("web", "cat /version") == "2", output()

    ends_with(0, start("deploy", SYNOD, "rollback"))
    assert inside("web", "cat /version") == "1"


def test() -> None:
    [machine] = start_cluster(1, "--jobs", "--job-offer=cores=8,memory=2GiB")
    push_box(f"{machine.address}:9000", key_pair())
    os.environ["SYNOD_MIN_HEALTHY_TIME"] = "2s"

    cases = {"migration": migration, "seeder": seeder, "pause": pause, "replica": replica}
    for name in sys.argv[3:] or cases:
        print(name)
        cases[name]()


main(test)

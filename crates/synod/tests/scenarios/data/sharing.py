"""Services that share volumes, on three machines: updated, renamed, moved, lost and restored."""

## needs: nft peers/deb/runc
## test: shared_volumes_survive_updates_moves_and_a_lost_machine

import json
import sys
from pathlib import Path

from scenarios.harness.base import main, run, start_cluster, synod, wait_for
from scenarios.harness.judge import REFERENCE, build_images
from scenarios.harness.unserved import unserved

ARCHIVES = [archive for archive in build_images() if "redis" in archive]
BACKUP = ["backups", "--key-file=backup.key"]
IDLE = "trap exit TERM; sleep 600 & wait"


def service(script: str, *volumes: str, **settings: object) -> dict[str, object]:
    image = {"image": "reference/redis:1", "pull_policy": "never", "entrypoint": ["sh", "-c"]}
    # The image declares a volume at /data.
    return image | {"command": [script], "volumes": list(volumes), "tmpfs": ["/data"]} | settings


def deploy(*options: str, writer: str = "app", release: int = 1, check: bool = True) -> str:
    after_setup = {"setup": {"condition": "service_completed_successfully"}}
    services = {
        # It starts first, on an empty volume, and must see the files that the image of `seed` brings.
        "proxy": service(IDLE, "html:/html:ro", "./inbox:/inbox:ro"),
        "seed": service(IDLE, "html:/etc/pam.d", depends_on=["proxy"]),
        "setup": service("echo ready >/logs/setup", "logs:/logs"),
        writer: service(
            f"echo {release} >/html/$$HOSTNAME; echo mail >/inbox/$$HOSTNAME; {IDLE}",
            *("html:/html", "logs:/logs", "./inbox:/inbox"),
            scale=2,
            depends_on=after_setup | {"seed": {"condition": "service_started"}},
        ),
        "cron": service("date >>/logs/cron", "logs:/logs") | {"x-synod": {"schedule": "* * * * *"}},
        f"{writer}-front": service("exec redis-server", ports=["6379"]) | {"x-synod": {"hosts": ["site.example"]}},
        "cache": service(IDLE, "cache:/cache", environment={"SYNOD_BACKUP_EXCLUDE": "/cache"}),
    }
    project = {"name": "site", "services": services, "volumes": {"html": {}, "logs": {}, "cache": {}}}
    Path("compose.yaml").write_text(json.dumps(project))
    command = ["deploy", "compose.yaml", "--min-healthy-time=1s", *options]
    return unserved(*command) if check else synod(*command, check=False)


def shell(name: str, script: str) -> str:
    return synod("job", "exec", f"site-{name}", "--", "sh", "-c", script, input="").strip()


def home() -> str:
    """Returns the node that has all shared volumes."""
    volumes = map(json.loads, synod("volume", "list", "--output=json").splitlines())
    nodes: set[str] = {v["node"] for v in volumes if v["state"] != "orphan" and "cache" not in v["volume"]}
    [node] = nodes
    return node


def files() -> str:
    return shell("proxy", "cd /html; grep . site-*; ls /inbox; test -e runuser && echo seeded")


def test() -> None:
    machines = start_cluster(3, "--jobs", "--job-offer=cores=4,memory=8GiB", is_apart=True)
    key = synod("object", "key", "--output=json")
    run(sys.executable, REFERENCE / "push.py", f"{machines[0].address}:9000", *ARCHIVES, input=key)
    assert "site_html, site_inbox-" in (plan := deploy()) and ": app, cron, proxy, seed, setup" in plan, plan
    assert files().split() == ["site-app-0:1", "site-app-1:1", "site-app-0", "site-app-1", "seeded"]
    assert shell("app", "cat /logs/setup") == "ready"
    assert "Read-only" in shell("proxy", "touch /html/x 2>&1 || true")
    assert "update" not in deploy()

    assert "stop that job first" in deploy(writer="web", release=2, check=False)
    deploy("--remove-orphans", writer="web", release=2)
    assert "site-app-1:1" in (before := files()) and "site-web-1:2" in before, before
    assert "in use" in synod("volume", "remove", "site_logs", check=False)
    assert "site-web-front" in synod("route", "list")
    assert "site/web has taken over" in synod("start", "site/app", check=False)
    assert "set `scale: 2`" in synod("scale", "site/cache=2", check=False)

    old = home()
    new = next(machine for machine in machines if machine.name != old)
    print(synod("volume", "move", "site_logs", new.name))
    assert (home(), files()) == (new.name, before)
    wait_for("the source's deletion", lambda: "orphan" not in synod("volume", "list"))
    assert "already on" in synod("volume", "move", "site_html", new.name)
    wait_for("a scheduled run", lambda: shell("web", "cat /logs/cron"), 90)

    synod("backup", "key", "backup.key")
    saved = json.loads(synod("backup", "create", "--to", *BACKUP, "--output=json"))["volumes"]
    assert sorted((len(one["names"]), one["kind"]) for one in saved) == [(1, None), (3, "files")], saved
    new.lose()
    wait_for("the loss", lambda: "node-down" in synod("volume", "list"), 60)
    advice = f"is on {new.name}, which is down"
    wait_for("the diagnosis", lambda: advice in (said := synod("explain", check=False)) and "volume recover" in said, 90)
    assert "dumps: 1 recovered" in synod("backup", "recover", "--from", *BACKUP, "--volumes")
    assert home() != new.name and wait_for("the proxy", files, 90) == before
    assert "dumps: 0 recovered" in synod("backup", "recover", "--from", *BACKUP, "--volumes")

    synod("volume", "remove", "site_cache", "--forget", check=False)
    deploy("--remove-orphans", writer="shop", release=3)
    recover = ["backup", "recover", "--from", *BACKUP, "--application=site"]
    assert "deployed after the backup" in synod(*recover, check=False)


main(test)

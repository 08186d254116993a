"""everyday.py SYNOD PEERS: a team that is limited to one application lives with it for two days,
using the commands that it knows from Docker Compose. Another application runs beside it."""

import gzip
import hashlib
import io
import json
import os
import pty
import signal
import subprocess
import sys
import tarfile
from pathlib import Path
from typing import Any

from harness import HERE, SYNOD, main, packaged, run, start, start_cluster, synod, wait_for

COMPOSE_FILE = """
name: shop
x-service: &service
  image: shop/busybox:1
  pull_policy: never
  mem_reservation: 16m
  stop_grace_period: 1s
services:
  db:
    <<: *service
    command: sh -c 'echo db is up; exec sleep 3600'
    volumes: ["data:/data"]
  migrate:
    <<: *service
    command: echo migrated
    depends_on: [db]
  web:
    <<: *service
    command: sh -c 'echo release $$RELEASE; echo warming up >&2; exec httpd -f -p 80'
    environment: { RELEASE: "${RELEASE:?}" }
    ports: ["80"]
    depends_on:
      migrate: { condition: service_completed_successfully }
  report:
    <<: *service
    command: echo reported
    x-synod: { schedule: "0 0 1 1 *" }
volumes:
  data:
"""


def write_tar(files: dict[str, bytes], links: list[str]) -> bytes:
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as tar:
        for name, content in files.items():
            entry = tarfile.TarInfo(name)
            entry.size, entry.mode = len(content), 0o755
            tar.addfile(entry, io.BytesIO(content))
        for name in links:
            entry = tarfile.TarInfo(f"bin/{name}")
            entry.type, entry.linkname = tarfile.SYMTYPE, "busybox"
            tar.addfile(entry)
    return buffer.getvalue()


def push_busybox(address: str) -> None:
    busybox = packaged("busybox-static", "bin/busybox").read_bytes()
    applets = ["sh", "echo", "sleep", "httpd", "env", "cat", "pwd"]
    layer = write_tar({"bin/busybox": busybox}, applets)
    config = {
        "architecture": run("dpkg", "--print-architecture").strip(),
        "os": "linux",
        "config": {"Env": ["PATH=/bin"]},
        "rootfs": {"type": "layers", "diff_ids": [f"sha256:{hashlib.sha256(layer).hexdigest()}"]},
    }
    manifest = [{"Config": "config", "RepoTags": ["shop/busybox:1"], "Layers": ["layer"]}]
    files = {name: json.dumps(value).encode() for name, value in [("config", config), ("manifest.json", manifest)]}
    Path("image.tar").write_bytes(write_tar(files | {"layer": gzip.compress(layer, 1)}, []))
    push = HERE.parent.parent / "reference/push.py"
    run(sys.executable, push, f"{address}:9000", "image.tar", input=synod("object", "key", "-ojson"))


def refused(line: str, reason: str, **options: Any) -> None:
    command = [str(SYNOD), *line.split(" ")]
    done = subprocess.run(command, input="", capture_output=True, text=True, check=False, **options)
    assert done.returncode == 1 and reason in done.stderr, f"{line}: {done}"


def objects(line: str, **options: Any) -> list[dict[str, Any]]:
    return [json.loads(one) for one in synod(*line.split(), "--output=json", **options).splitlines()]


def column(field: str, line: str = "ps --all", **options: Any) -> dict[str, Any]:
    return {row["name"]: row[field] for row in objects(line, **options)}


def deploy(release: str) -> None:
    synod("deploy", env=os.environ | {"RELEASE": release})


def release() -> str:
    return synod("exec", "web", "sh", "-c", "echo $RELEASE", input="").strip()


def interrupt(line: str, has_begun: str) -> None:
    """Interrupts a command as soon as `synod releases web` shows its change."""
    process = subprocess.Popen([str(SYNOD), *line.split()], stderr=subprocess.DEVNULL)
    wait_for(line, lambda: has_begun in synod("releases", "web"))
    process.send_signal(signal.SIGINT)
    assert process.wait() != 0, f"{line} reported success before it was done"


def check_help() -> None:
    screen = bytearray()

    def read(terminal: int) -> bytes:
        chunk = os.read(terminal, 4096)
        screen.extend(chunk)
        return chunk

    assert pty.spawn([str(SYNOD), "--help"], read, lambda _: b"") == 0
    assert screen.count(b"\n") <= 24 and b"rollback" in screen and b"takeover" not in screen, screen
    assert "takeover" in synod("help", "--all") == synod("--help")


def look_around() -> None:
    # RELEASE is not set, so the file is invalid, but it still names the application.
    running = {"shop/db/0": "healthy", "shop/report": "scheduled", "shop/web/0": "healthy"}
    assert column("state", "ps") == running == column("state", "ps", cwd="..")
    assert column("state") == running | {"shop/migrate/0": "done"}
    assert [port["target"] for port in column("ports", "ps web")["shop/web/0"]] == [80]
    assert synod("ps", "--services").split() == ["db", "report", "web"]
    for name in ("web", "shop/web", "shop-web", "web/0", "shop/web/0"):
        assert synod("ps", "-q", name) == "shop/web/0\n" == synod("ps", "-q", name, cwd="..")

    lines = [" ".join(line.split()) for line in synod("logs").splitlines()]
    assert lines[:2] == ["db/0 | db is up", "migrate/0 | migrated"], lines
    assert sorted(lines[2:]) == ["web/0 | release 1", "web/0 | warming up"], lines
    assert synod("logs", "db", "shop/db/0", "--no-log-prefix", "--tail=all") == "db is up\n"
    assert [line["service"] for line in objects("logs -n 1")] == ["db", "migrate", "web"]
    synod("job", "trigger", "shop-report")
    assert "reported" in synod("logs", "report", "--since=1h")

    assert synod("exec", "-T", "db", "sh", "-c", "cat >/data/rows; cat /data/rows", input="3") == "3"
    shell = ["exec", "-it", "-e", "A=b c", "-w", "/data", "--index=1", "db", "--", "sh", "-c"]
    assert synod(*shell, "echo $A; pwd", input="") == "b c\n/data\n"
    assert subprocess.run([SYNOD, "exec", "web"], input=b"exit 7", check=False).returncode == 7


def make_mistakes() -> None:
    before = column("version")
    for command in ("ps", "logs", "exec", "restart", "rollback", "releases", "stop", "start"):
        refused(f"{command} wbe", "it has shop/db, shop/web")
        refused(f"{command} blog/web", "not deployed, or your roles")
        refused(f"{command} blog-web", "no application or service", cwd="..")
    for line, reason in [
        ("stop shop/", "is not a name"),
        ("stop web wbe", "no service"),
        ("stop web/0", "all instances"),
        ("logs web/5", "no instance 5"),
        ("exec shop", "takes one service"),
        ("exec migrate", "no task"),
        ("exec -u root web", "own user"),
        ("rollback shop", "takes one service"),
        ("rollback web", "no other healthy version"),
        ("scale web=2 db=0", "synod stop"),
        ("scale web=2 migrate=2", "not a long-running service"),
        ("start migrate", "runs to completion"),
        ("deploy --count 2", "name of a service"),
    ]:
        refused(line, reason)
    for line, reason in [("stop", "no Compose file"), ("deploy", "no Compose file"), ("stop db", "shop/db")]:
        refused(line, reason, cwd="..")
    assert column("version") == before and "stopped" not in column("state").values()


def change_things() -> None:
    for _ in range(2):
        assert len(objects("scale web=2")[0]["nodes"]) == 2
    wait_for("its output", lambda: "web/1 | release 1" in synod("logs", "web/1"))
    assert "web/0" not in synod("logs", "--index=2", "web")
    synod("scale", "web", "1")

    follower = start("follow", SYNOD, "logs", "-f", "--tail=0", "web")
    deploy("2")
    assert release() == "2"
    history = [(one["version"], one["state"], one["changes"]) for one in objects("releases web")]
    assert history == [(2, "current", ["env"]), (1, "earlier", [])], history
    for _ in range(2):
        assert objects("rollback web 1")[0]["version"] == 3 and release() == "1"
    refused("rollback web 9", "can only be reverted to")
    synod("rollback", "web")
    assert release() == "2"

    interrupt("restart web", "deploying")
    before = column("version", "ps")
    assert [one["job"] for one in objects("restart", env=os.environ | {"RELEASE": "2"})] == ["shop-db", "shop-web"]
    assert all(column("version", "ps")[name] > before[name] for name in ("shop/db/0", "shop/web/0"))
    assert synod("logs", "migrate").count("migrated") == 1

    for _ in range(2):
        assert objects("stop web") == [{"job": "shop-web", "state": "stopped"}]
    followed = Path("follow.log").read_text()
    assert follower.wait(30) == 0 and "release 2" in followed and "db is up" not in followed, followed
    for line in ("scale web=2", "rollback web"):
        refused(line, "`synod start shop/web`")
    refused("exec web", "no task")
    assert column("state", "ps web") == {"shop/web/0": "stopped"} and "release 2" in synod("logs", "web")
    assert [one["job"] for one in objects("restart")] == ["shop-db"]


def stop_and_start() -> None:
    os.environ["RELEASE"] = "2"
    interrupt("start", "deploying")
    synod("start")
    assert [one["job"] for one in objects("stop")] == ["shop-web", "shop-db", "shop-report"]
    synod("stop", "-p", "shop", cwd="..")
    assert not objects("ps")
    refused("restart", "synod start")
    Path("compose.yaml").write_text(COMPOSE_FILE.replace("  report:", "  renamed:"))
    refused("start renamed", "not deployed")
    for _ in range(2):
        assert [one["job"] for one in objects("start")] == ["shop-db", "shop-web"]
    assert objects("start report") == [{"job": "shop-report", "state": "scheduled"}]
    assert synod("exec", "db", "cat", "/data/rows", input="") == "3"


def test() -> None:
    check_help()
    options = ["--jobs", "--job-offer=cores=4,memory=4GiB", "--bcrypt-cost=4"]
    [machine] = start_cluster(1, *options, is_apart=True)
    push_busybox(machine.address)
    os.environ["SYNOD_MIN_HEALTHY_TIME"] = "2s"
    synod("deploy", "web", "--application=blog", "--no-port", "--command", "sleep", "3600")
    for name in ("root", "team"):
        synod("user", "add", name, input=f"{name}\n")
    synod("role", "grant-application", "shop", "shop")
    synod("user", "grant-role", "team", "shop")
    synod("auth", "enable")
    os.environ["SYNOD_USER"] = "team:team"
    Path("project").mkdir()
    os.chdir("project")
    Path("compose.yaml").write_text(COMPOSE_FILE)
    deploy("1")
    for day in (look_around, make_mistakes, change_things, stop_and_start):
        print(day.__name__)
        day()

    # An administrator in the shop's directory can read about the blog, but must name it to stop it.
    os.environ["SYNOD_USER"] = "root:root"
    refused("stop blog", "-p blog")
    refused("stop blog-web", "blog/web")
    refused("logs web", "blog/web, shop/web", cwd="..")
    assert column("state", "ps blog") == {"blog/web/0": "healthy"}
    synod("stop", "blog/web")
    assert column("state", "ps shop/web") == {"shop/web/0": "healthy"}


main(test)

"""releases.py SYNOD PEERS CASE...: a team's releases are killed, overtaken, mistyped and undone, on three machines."""

## needs: nft peers/deb/busybox-static peers/deb/pebble peers/deb/runc
## test: release_outlives_its_client_and_its_leader killed interrupted_rollback hotfix undeclared_dependency
## test: rollback_returns_code_and_data_together with_data during_migration lost_machines
## test: deployment_succeeds_only_with_a_page_and_with_migrated_data without_tables restored
## test: commands_succeed_only_if_their_pages_answer pages private_balancer
## test: early_interrupt_stops_a_job interrupted_job
## test: failed_release_is_reported_and_undone failed secrets plan
## test: team_manages_releases_and_previews_without_root colleague preview

import contextlib
import json
import os
import re
import signal
import socket
import ssl
import subprocess
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

from scenarios.harness import pebble
from scenarios.harness.base import ROOT, SCALE, SYNOD, Machine, get, key_pair, main, run, start, start_cluster, synod, wait_for
from scenarios.harness.boxes import IDLE, Service, after, box, check, push_box, serve

BALANCER = "127.0.1.1"
AS_ROOT = "--user=root:root"
NOTE = """mkdir -p /www/cgi-bin; touch /data/notes
printf '#!/bin/sh\\necho $QUERY_STRING >>/data/notes; echo\\n' >/www/cgi-bin/note; chmod +x /www/cgi-bin/note
"""
# It ends when the test lets it, so that no case depends on timing.
MIGRATE = 'until wget -qO- "http://db/cgi-bin/note?$V"; do sleep 1; done; while wget -qO- http://db/hold; do sleep 0.3; done'
LOGIN = 'test "$(cat /run/secrets/password)" != typo || { echo wrong password >&2; exit 1; }; '
BROKEN_SERVER = """
import http.server, os
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_error(500)
http.server.HTTPServer(("", int(os.environ["PORT"])), Handler).serve_forever()
"""
CASES: dict[str, Callable[["Shop"], None]] = {}
MACHINES: list[Machine] = []
BALANCERS: list[subprocess.Popen[bytes]] = []


def case(function: Callable[["Shop"], None]) -> Callable[["Shop"], None]:
    CASES[function.__name__] = function
    return function


def objects(*args: str) -> list[dict[str, Any]]:
    return [json.loads(line) for line in synod(*args, "--output=json").splitlines()]


def fails(reason: str, *args: str) -> str:
    done = subprocess.run([SYNOD, *args], stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
    assert done.returncode == 1 and reason in done.stderr, done
    return done.stderr


def said(*args: str) -> str:
    """Returns the output and the notes of a command that must succeed."""
    done = subprocess.run([SYNOD, *args], stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done
    return done.stdout + done.stderr


def paste(message: str, pattern: str) -> None:
    """Runs the command that a message advises."""
    advised = re.search(f"`(synod {pattern})`", message)
    assert advised, message
    run("sh", "-c", advised[1])


class Shop:
    """An application in the current directory: a database, a migration, a site, a worker and a schedule."""

    def __init__(self, name: str) -> None:
        self.name, self.host = name, f"{name}.example"

    def save(self, services: dict[str, Service], **top: object) -> None:
        common = {"image": "box:1", "pull_policy": "never", "stop_grace_period": "1s"}
        project = {"name": self.name, "services": {name: common | one for name, one in services.items()}}
        Path("compose.yaml").write_text(json.dumps(project | top, indent=1))

    def write(self, version: int, broken: str = "", password: str = "right", **changes: Any) -> None:
        migrated = after(migrate="completed_successfully")
        site = {"hosts": changes.pop("hosts", [self.host]), "port": 80} | changes.pop("site", {})
        services = {
            "migrate": box(MIGRATE, depends_on=["db"]),
            "web": box(f"{LOGIN}mkdir /www; echo $V >/www/index.html; {serve('/www')}", depends_on=migrated, secrets=["password"]),
            "worker": box(IDLE, depends_on=migrated),
            "report": box("echo $V") | {"x-synod": {"schedule": "0 0 1 1 *"}},
        }
        services["web"] |= {"x-synod": site, "healthcheck": check("wget -qO- localhost")}
        for name, service in services.items():
            service["environment"] = {"V": str(version)}
            if name == broken:
                service |= {"command": ["sh", "-c", "echo no such setting >&2; exit 1"]}
        if "on_failure" in changes:
            changes["x-synod"] = {"failure_action": changes.pop("on_failure")}
        Path("password").write_text(password)
        services["db"] = box(NOTE + serve("/www"), "data:/data", healthcheck=check("test -e /www/cgi-bin/note"))
        self.save(services, volumes={"data": None}, secrets={"password": {"file": "password"}}, **changes)

    def deploy(self, *versions: int) -> None:
        for version in versions:
            self.write(version)
            synod("deploy")

    def exec(self, service: str, script: str) -> str:
        return synod("exec", "-T", service, "sh", "-c", script, input="").strip()

    def migrations(self) -> list[int]:
        return [int(line) for line in self.exec("db", "cat /data/notes").split()]

    def begin(self, version: int) -> subprocess.Popen[bytes]:
        """Returns a deployment whose migration waits for `proceed`."""
        self.exec("db", "touch /www/hold")
        self.write(version)
        client = start(f"deploy-{version}", SYNOD, "deploy")
        wait_for("the migration", lambda: version in self.migrations())
        return client

    def proceed(self) -> None:
        self.exec("db", "rm /www/hold")

    def versions(self) -> list[int]:
        """Returns those of the site, the worker and the schedule."""
        running = [wait_for(name, partial(self.exec, name, "echo $V")) for name in ("web", "worker")]
        return [int(one) for one in (*running, objects("env", "report")[0]["value"])]

    def states(self) -> list[str]:
        return [one["state"] for one in reversed(objects("release", "list"))]

    def operations(self, field: str) -> list[str]:
        return [one["status"][field] for one in objects("backup", "operations") if one["request"]["application"] == self.name]

    def serves(self, version: int, host: str = "") -> None:
        wait_for("the site", lambda: get(f"{BALANCER}:80", "/", host or self.host) == f"{version}\n")

    def is_reported(self) -> bool:
        return f"of {self.name} has failed, and is partly deployed" in synod("explain", AS_ROOT, check=False)


def crash(machine: Machine) -> None:
    os.environ["SYNOD_USER"] = "root:root"
    with contextlib.chdir(".."):
        machine.crash()
    os.environ["SYNOD_USER"] = "ci:ci"


def is_routed(host: str) -> bool:
    return host in synod("route", "list", AS_ROOT)


@case
def with_data(shop: Shop) -> None:
    """A migration changes another service's volume, and its release fails twice."""
    shop.deploy(1)
    shop.exec("db", "dd if=/dev/urandom of=/data/large bs=1M count=16 2>/dev/null")
    checksum = shop.exec("db", "md5sum /data/large")
    shop.write(2, broken="web")
    assert "a restore point comes first" in said("deploy", "--dry-run")
    fails("--to 1 --with-data", "deploy")
    shop.write(3, broken="web")
    fails("stays, with the data of release 1", "deploy")

    assert "discards all writes since" in said("rollback", "--with-data", "--dry-run")
    fails("pass --yes", "rollback", "--with-data")
    assert shop.migrations() == [1, 2, 3]

    synod("rollback", "--with-data", "--yes")
    assert shop.versions() == [1, 1, 1] and shop.migrations() == [1]
    assert shop.exec("db", "md5sum /data/large") == checksum
    wait_for("the replaced data", lambda: "orphan" in said("volume", "list", AS_ROOT))

    # A repeated command keeps the new writes, and the next release migrates again.
    shop.exec("db", "echo 9 >>/data/notes")
    synod("rollback", "--with-data", "--yes")
    shop.write(3)
    output = said("deploy")
    assert re.search(r"which adds [\d.]+ ?(KiB|bytes)", output), output
    assert shop.migrations() == [1, 9, 3]

    without: dict[str, Any] = {"x-synod": {"restore_point": False}}
    shop.write(4, **without)
    assert "no restore point is taken" in said("deploy", "--dry-run")
    shop.write(4)
    assert "no restore point is taken" in said("deploy", "--no-restore-point")
    fails("the last change has no restore point", "rollback", "--with-data", "--yes")


@case
def during_migration(shop: Shop) -> None:
    """A rollback with data ends a migration that hangs, and outlives its own command."""
    shop.deploy(1)
    deployment = shop.begin(2)
    client = start("rollback", SYNOD, "rollback", "--with-data", "--yes")

    wait_for("the operation", lambda: shop.operations("state"))
    client.kill()
    wait_for("its end", lambda: shop.operations("state") == ["succeeded"], 120)
    assert deployment.wait() == 1
    assert shop.versions() == [1, 1, 1] and shop.migrations() == [1]


@case
def lost_machines(shop: Shop) -> None:
    """The volume's machine is down, so nothing returns or migrates. Later, the member that rolls back dies."""
    shop.deploy(1, 2)
    machines = {one.name: one for one in MACHINES}
    [home] = [machines[one["node"]] for one in objects("ps") if one["service"] == "db"]

    home.lose()
    wait_for("the loss", lambda: "node-down" in said("volume", "list", AS_ROOT), 90)
    fails(f"{home.name}, which is down", "rollback", "--with-data", "--yes")
    assert shop.states() == ["succeeded"] * 2

    shop.write(3)
    fails(f"the restore point would lack {shop.name}_data/0, because {home.name} is down", "deploy")

    run("ip", "link", "set", home.name, "up")
    crash(home)
    assert wait_for("the database", shop.migrations, 90) == [1, 2]

    client = start("rollback", SYNOD, "rollback", "--with-data", "--to=1", "--yes")
    wait_for("the copy", lambda: "unpacking" in Path("rollback.log").read_text())
    member = dict(zip(shop.operations("state"), shop.operations("node"), strict=True))["running"]
    crash(machines[member])
    assert client.wait() == 0
    assert shop.versions() == [1, 1, 1] and shop.migrations() == [1]


@case
def restored(shop: Shop) -> None:
    """The data returns to a time before the migration, whose spec stays the same."""
    shop.deploy(1)
    shop.exec("db", ": >/data/notes")
    synod("backup", "create", AS_ROOT)
    assert "not run again" in said("deploy")

    synod("volume", "restore", f"{shop.name}_data", "--replace", AS_ROOT)
    assert shop.migrations() == []
    assert f"{shop.name}-migrate: start" in said("deploy", "--dry-run")
    for _ in range(2):
        synod("deploy")
        assert shop.migrations() == [1]


@case
def without_tables(shop: Shop) -> None:
    """The first page answers 500 until the user has migrated by hand."""
    page = "test -e /tables && printf 'Status: 200 OK\\r\\n\\r\\n1\\n' || printf 'Status: 500 Oops\\r\\n\\r\\n'"
    script = f'mkdir -p /www/cgi-bin; echo "$PAGE" >/www/cgi-bin/index.cgi; chmod +x /www/cgi-bin/index.cgi; {serve("/www")}'
    shop.save({"web": box(script, environment={"PAGE": f"#!/bin/sh\n{page}"}) | {"x-synod": {"hosts": [shop.host], "port": 80}}})
    assert "the services keep running" in fails("gets the status 500", "deploy")

    shop.exec("web", "touch /tables")
    wait_for("the end of the release", lambda: shop.states() == ["succeeded"])
    synod("deploy")
    shop.serves(1)

    def is_failing() -> bool:
        return "status 500" in synod("explain", AS_ROOT, check=False)

    wait_for("the end of the first failure", lambda: not is_failing(), 120)
    shop.exec("web", "rm /tables")
    wait_for("the failing probe", is_failing, 60)
    fails(f"{shop.host} does not work", "deploy")
    assert shop.states() == ["succeeded"]


def save_switched(shop: Shop, *names: str) -> None:
    """Each of these sites answers 500 while the service `switch` has the file /broken."""
    page = "wget -qO- switch/broken && printf 'Status: 500 Oops\\r\\n\\r\\n' || printf 'Status: 200 OK\\r\\n\\r\\n1\\n'"
    script = f'mkdir -p /www/cgi-bin; echo "$PAGE" >/www/cgi-bin/index.cgi; chmod +x /www/cgi-bin/index.cgi; {serve("/www")}'
    site = box(script, environment={"PAGE": f"#!/bin/sh\n{page}"})
    sites = {name: site | {"x-synod": {"hosts": [f"{name}.{shop.host}"], "port": 80}} for name in names}
    shop.save(sites | {"switch": box(serve("/"))})


def all_fail(reason: str, *commands: str) -> None:
    """Runs the commands at once, because each gives its page a minute."""
    with ThreadPoolExecutor(len(commands)) as pool:
        print(*pool.map(lambda command: fails(reason, *command.split()), commands), sep="")


@case
def pages(shop: Shop) -> None:
    """Commands that make no release check the pages of their own services."""
    save_switched(shop, "a", "b", "c", "d", "e", "f")
    for command in ("deploy", "restart a", "scale c=2", "stop a e f", "start a"):
        synod(*command.split())
    assert "was changed" not in said("history")

    shop.exec("switch", "touch /broken")
    all_fail("does not work: GET http://", "start e f", "restart a", "restart b/0", "scale c=1", f"job restart {shop.name}-d")
    synod("start", "switch")

    # No earlier result counts.
    shop.exec("switch", "rm /broken")
    assert "waiting for" not in said("start")


@case
def private_balancer(shop: Shop) -> None:
    """The cluster has no balancer at first, and then one like that of `synod up`."""
    BALANCERS.pop().terminate()
    wait_for("its report's end", lambda: not synod("get", "--prefix", "synod/job/load/probes/", AS_ROOT).strip(), 60)
    save_switched(shop, "a", "b")
    for command in ("deploy", "deploy", "restart a"):
        fails("the cluster has no load balancer", *command.split())
    assert shop.states() == ["succeeded"]

    BALANCERS.append(start("balancer", SYNOD, "proxy", f"--listen={BALANCER}:8080", AS_ROOT))
    wait_for("the site", lambda: get(f"{BALANCER}:8080", "/", f"a.{shop.host}") == "1\n")
    synod("deploy")
    synod("restart", "a")

    Path("broken.py").write_text(BROKEN_SERVER)
    single = f"deploy lone --host=lone.example {AS_ROOT} --command {sys.executable} {Path('broken.py').resolve()}"
    shop.exec("switch", "touch /broken")
    save_switched(shop, "a", "b", "new")
    all_fail("gets the status 500", "deploy", "restart b", single)
    synod("job", "stop", "lone", AS_ROOT)
    start_balancer()


@case
def interrupted_job(shop: Shop) -> None:
    """A Ctrl-C stops a job that exists, however early it comes."""
    shop.save({"web": box(IDLE)})
    synod("deploy")

    found = 0
    for step in range(35):
        name = f"early-{step}"
        client = start(name, SYNOD, "job", "run", f"--name={name}", "--cores=0.1", AS_ROOT, "--command", "sleep", "600")
        time.sleep(0.02 * 1.25**step)
        client.send_signal(signal.SIGINT)
        assert client.wait(30 * SCALE) in (130, -signal.SIGINT), Path(f"{name}.log").read_text()

        if name in synod("job", "list", AS_ROOT).split():
            found += 1
            [status] = objects("job", "status", name, AS_ROOT)
            assert (status["running"], status["waiting"]) == (0, 0), status
        if found == 6:
            break
    assert found


@case
def killed(shop: Shop) -> None:
    shop.deploy(1)
    shop.begin(2).kill()
    assert "release 2" in said("ps") and shop.versions()[:2] == [1, 1]
    # One of them leads.
    for machine in MACHINES:
        crash(machine)
    wait_for("the database", lambda: [shop.exec("db", "rm -f /www/hold")])
    synod("release", "follow", "-p", shop.name, cwd="/")
    assert shop.versions() == [2, 2, 2] and shop.states() == ["succeeded"] * 2
    count = len(shop.migrations())
    synod("deploy")
    assert len(shop.migrations()) == count and shop.states() == ["succeeded"] * 2


@case
def failed(shop: Shop) -> None:
    shop.deploy(1, 2)
    shop.write(3, broken="worker", hosts=[shop.host, f"new.{shop.host}"])
    message = fails("no such setting", "deploy")
    assert "which no rollback undoes" in message and "partly deployed" in said("ps"), message
    assert shop.versions() == [3, 2, 3]
    wait_for("the diagnosis", shop.is_reported)
    assert "returns to release 2, the last one that has succeeded. It skips release 3 (failed)" in said("rollback", "--dry-run")
    paste(message, "rollback [^`]*--to 2")
    for _ in range(2):
        assert shop.versions() == [2, 2, 2] and not is_routed(f"new.{shop.host}")
        assert "rolled back to release 2 already" in said("rollback")
    shop.serves(2)
    wait_for("the end of the finding", lambda: not shop.is_reported())

    shop.write(4, broken="worker", on_failure="rollback")
    fails("was rolled back, in release 6", "deploy")
    synod("rollback")
    assert shop.versions() == [2, 2, 2] and shop.migrations() == [1, 2, 3, 4]
    assert shop.states() == ["succeeded", "succeeded", "failed", "succeeded", "failed", "succeeded"]


@case
def interrupted_rollback(shop: Shop) -> None:
    shop.deploy(1, 2)
    client = start("rollback", SYNOD, "rollback")
    wait_for("the rollback", lambda: len(shop.states()) == 3)
    client.send_signal(signal.SIGKILL)
    for _ in range(2):
        synod("rollback")
        assert shop.versions() == [1, 1, 1] and shop.migrations() == [1, 2]
    synod("rollback", "--to=2")
    assert shop.versions() == [2, 2, 2] and shop.migrations() == [1, 2]


@case
def hotfix(shop: Shop) -> None:
    shop.deploy(1)
    older = shop.begin(2)
    shop.write(3)
    newer = start("hotfix", SYNOD, "deploy", "--service=web", "--no-deps")
    shop.serves(3)
    assert older.wait() == 1 and "superseded by release 3" in Path("deploy-2.log").read_text()
    shop.proceed()
    assert newer.wait() == 0 and shop.versions() == [3, 2, 2] and shop.migrations() == [1, 2]

    cancelled = shop.begin(4)
    synod("release", "cancel", "-p", shop.name, cwd="/")
    assert cancelled.wait() == 1 and "cancelled" in Path("deploy-4.log").read_text()
    shop.proceed()
    wait_for("the report", lambda: "was cancelled, and is partly deployed" in said("ps"))
    assert shop.versions()[:2] == [3, 2]
    synod("deploy")
    assert shop.versions() == [4, 4, 4] and shop.migrations() == [1, 2, 4]


@case
def secrets(shop: Shop) -> None:
    shop.deploy(1)
    shop.write(1, password="typo")
    fails("wrong password", "deploy")
    shop.serves(1)
    synod("restart", "web")
    password = "cat /run/secrets/password"
    assert shop.exec("web", password) == "right"

    shop.write(2, password="second")
    synod("deploy")
    assert "keeps its current value" in said("rollback") and shop.exec("web", password) == "second"
    synod("deploy")
    synod("secret", "set", "password=rotated")
    assert "keeps its current value" in said("rollback", "--to=1") and shop.exec("web", password) == "rotated"


@case
def colleague(shop: Shop) -> None:
    """Works without the checkout."""
    shop.write(1, hosts=[shop.host, f"old.{shop.host}"])
    synod("deploy")
    shop.serves(1, f"old.{shop.host}")
    shop.write(2)
    assert f"route old.{shop.host}: remove" in said("deploy")
    assert not is_routed(f"old.{shop.host}")
    checkout, text = Path.cwd(), Path("compose.yaml").read_text()
    os.chdir("/")
    os.environ["COMPOSE_PROJECT_NAME"] = shop.name
    assert synod("release", "show").strip() == text
    differences = synod("release", "diff", "--show-values")
    assert f'{shop.name}-web: env.V: "1" -> "2"' in differences and f"route old.{shop.host}" in differences, differences
    synod("env", "web", "V=7")
    shop.serves(7)
    assert [(one["release"], one["user"]) for one in objects("release", "list")] == [(3, "ci"), (2, "ci"), (1, "ci")]
    del os.environ["COMPOSE_PROJECT_NAME"]
    os.chdir(checkout)
    assert "replaces the value of V that was set by ci in release 3" in said("deploy")
    assert shop.versions() == [2, 2, 2] and shop.migrations() == [1, 2]


@case
def plan(shop: Shop) -> None:
    shop.write(1, hosts=["bank.example"])
    for options in (["--dry-run"], []):
        fails("bank.example", "deploy", *options)
    # Each fits a machine, and all of them do not.
    shop.save({f"large{number}": box(IDLE, mem_reservation="1500m") for number in range(4)})
    for options in (["--dry-run"], []):
        fails("no room", "deploy", *options)
    shop.save({name: box(IDLE, ports=["8088:80"], deploy={"replicas": 2}) for name in ("one", "two")})
    fails("8088", "deploy", "--dry-run")
    fails("is not deployed", "ps", "--all")


@case
def undeclared_dependency(shop: Shop) -> None:
    """As nginx does, the proxy exits unless its upstream is there."""
    proxy = box(f"timeout 2 wget -qO- api/bin/sh >/dev/null || exit 1; {IDLE}", healthcheck=check("true"))
    shop.save({"a-proxy": proxy, "slow": box(IDLE), "api": box(serve("/"), depends_on=["slow"])})
    for command in ("deploy", "stop", "start"):
        synod(command)
    assert {one["state"] for one in objects("ps")} == {"healthy"}


def has_certificate(context: ssl.SSLContext, host: str) -> bool:
    with context.wrap_socket(socket.create_connection((BALANCER, 443), 10), server_hostname=host):
        return True


def ci_steps() -> list[str]:
    """Returns the commands of the manual's workflow."""
    workflow = (ROOT / "docs/guides/environments.md").read_text().split("```yaml\n# .github")[1].split("```")[0]
    return re.findall(r"^ *(?:- )?run: (synod .*)$", workflow, re.MULTILINE)


@case
def preview(shop: Shop) -> None:
    def keys() -> set[str]:
        listed = synod("get", "--prefix", "--keys-only", "", AS_ROOT).split()
        return {key for key in listed if name in key and "synod-logs" not in key}

    name, shop.name = "shop-pr-7", "shop"
    host = "pr-7.preview.example"
    context = pebble.start_pebble(3600)
    wait_for("the DNS server", lambda: pebble.point(host, BALANCER))
    start_balancer(*pebble.OPTIONS)
    synod("role", "grant-application", "ci", "shop-pr-*", "--image=box", "--host=*.preview.example", AS_ROOT)
    top: dict[str, Any] = {"x-synod": {"environments": {"pr-*": {"shares": ["password"]}}}}
    shop.write(1, hosts=["${SYNOD_ENV}.preview.example"], site={"certificate": "auto"}, **top)
    author = ["-c", "user.name=ci", "-c", "user.email=ci@example.com"]
    for command in (["init"], ["add", "compose.yaml"], [*author, "commit", "-m", "Add the shop"]):
        run("git", *command)
    deploy, remove = ci_steps()
    variables = os.environ | {"SYNOD_ENV": "pr-7"}
    for _ in range(2):
        run("sh", "-c", deploy, env=variables)
        wait_for("a certificate", lambda: has_certificate(context, host), 60)
        [release] = objects("release", "list", "-p", name)
        assert release["commit"] == run("git", "rev-parse", "HEAD").strip(), release
        # Each copy begins without data.
        assert synod("exec", "-T", "-p", name, "db", "cat", "/data/notes", input="") == "1\n"
        run("sh", "-c", remove, env=variables)
        wait_for("the last keys to go", lambda: not keys())
        assert host not in synod("get", "--prefix", "--keys-only", "", AS_ROOT) and not is_routed(host)
        assert name not in synod("application", "list", AS_ROOT) + synod("volume", "list", AS_ROOT)


def start_balancer(*options: str) -> None:
    for running in BALANCERS:
        running.kill()
        running.wait()
    ports = {"listen": 8080, "public-listen": 80, "https-listen": 443, "pages": 8404, "dns": 8600}
    listeners = [f"--{flag}={BALANCER}:{port}" for flag, port in ports.items()]
    BALANCERS[:] = [start("balancer", SYNOD, "proxy", *listeners, *options, AS_ROOT)]


def test() -> None:
    options = ["--jobs", "--job-offer=cores=8,memory=2GiB", "--bcrypt-cost=4"]
    if {"with_data", "during_migration", "lost_machines", "restored"} & set(sys.argv[3:]):
        # Without TLS, only nodes with backups run stored operations. They pass this login on.
        os.environ["SYNOD_USER"] = "root:root"
        synod("backup", "key", "backup.key")
        Path("backups").mkdir()
        options += [f"--backup-to={Path.cwd()}/backups", f"--backup-key-file={Path.cwd()}/backup.key", "--backup-schedule=@yearly"]
    MACHINES.extend(start_cluster(3, *options, is_apart=True))
    push_box(f"{MACHINES[0].address}:9000", key_pair())
    for name in ("root", "ci"):
        synod("user", "add", name, input=f"{name}\n")
    synod("role", "add", "ci")
    synod("user", "grant-role", "ci", "ci")
    synod("auth", "enable")
    os.environ.update(SYNOD_MIN_HEALTHY_TIME="2s", SYNOD_USER="ci:ci", PATH=f"{SYNOD.parent}:{os.environ['PATH']}")
    start_balancer()
    home = Path.cwd()
    for name in sys.argv[3:]:
        print(name)
        shop = Shop(name.replace("_", "-"))
        hosts = [f"--host={pattern}{shop.host}" for pattern in ("", "*.")]
        synod("role", "grant-application", "ci", shop.name, "--image=box", *hosts, AS_ROOT)
        (home / name).mkdir()
        os.chdir(home / name)
        CASES[name](shop)
        if name not in ("plan", "preview"):
            synod("application", "remove", shop.name, "--volumes", "--yes")


main(test)

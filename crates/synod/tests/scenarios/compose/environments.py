"""environments.py SYNOD PEERS: production, staging and a preview come from one file, and none touches another."""

## needs: nft peers/deb/busybox-static peers/deb/runc
## test: environments_of_one_file_stay_apart

import json
import os
import pty
import re
import ssl
import subprocess
import time
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from scenarios.harness.base import SCALE, SYNOD, get, main, start, synod, wait_for
from scenarios.harness.sealed import MARK, Cluster, assert_clean

BALANCER = "127.0.1.1"
PREVIEW_LIFETIME_S = 25
COMPOSE_FILE = f"""
name: shop
x-synod:
  environments:
    production: {{ protected: true }}
    staging: {{ protected: "${{PROTECTED:-false}}" }}
    pr-*: {{ expires: "${{LIFETIME:-{PREVIEW_LIFETIME_S}s}}" }}
services:
  web:
    image: box:1
    pull_policy: never
    stop_grace_period: 1s
    env_file: .env
    environment: {{ ROLE: "${{SYNOD_ENV}}", MODE: "${{MODE:-plain}}" }}
    command: [sh, -c, 'test $$MODE != broken || exit 1; mkdir /www; echo $$ROLE $$MODE >/www/index.html; exec httpd -f -h /www']
    healthcheck: {{ test: wget -qO- localhost, interval: 1s, retries: 60 }}
    volumes: ["data:/data"]
    deploy: {{ update_config: {{ monitor: 1s }} }}
    x-synod: {{ hosts: ["${{HOST}}"], port: 80, restore_point: false }}
  tool: {{ image: "box:1", pull_policy: never, stop_grace_period: 1s, command: [sleep, "900"], profiles: [tools] }}
volumes:
  data:
"""
FILES = {
    "compose.yaml": COMPOSE_FILE,
    ".env": f"HOST=shop.example\nPASSWORD={MARK}-real\nMAIL=smtp.example\n",
    ".env.staging": "HOST=staging.example\nPASSWORD=fake\n",
    ".env.pr": "HOST=${SYNOD_ENV}.preview.example\n",
}
PRODUCTION = ("--env=production", "--confirm=production")
#: What the commands of the current journey have printed.
PRINTED: list[str] = []


def attempt(*args: str, **variables: str) -> tuple[int, str]:
    done = subprocess.run([SYNOD, *args], env=os.environ | variables, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
    PRINTED.append(done.stdout + done.stderr)
    return done.returncode, PRINTED[-1]


def said(*args: str, **variables: str) -> str:
    status, output = attempt(*args, **variables)
    assert status == 0, (args, output)
    return output


def fails(reason: str, *args: str, **variables: str) -> str:
    status, output = attempt(*args, **variables)
    assert status == 1 and reason in output, (args, output)
    return output


def objects(*args: str) -> list[dict[str, Any]]:
    return [json.loads(line) for line in synod(*args, "--output=json").splitlines()]


def applications() -> dict[str, dict[str, Any]]:
    return {one["name"]: one for one in objects("application", "list")}


def page(host: str) -> str:
    return get(BALANCER, "/", f"{host}.example").strip()


@contextmanager
def file_with(name: str, text: str) -> Iterator[None]:
    Path(name).write_text(text)
    yield
    if name in FILES:
        Path(name).write_text(FILES[name])
    else:
        Path(name).unlink()


@contextmanager
def untouched(application: str) -> Iterator[None]:
    def state() -> object:
        return objects("history", "-p", application), objects("release", "list", "-p", application)[0]["release"]

    before = state()
    yield
    assert state() == before, (before, state())


def deploy_two() -> None:
    fails("the Compose file has pr-*, production, staging", "deploy")
    fails("there is no environment stagng", "deploy", "--env", "stagng")
    fails("name an environment", "deploy", "-p", "shop-stagng")
    with file_with(".env.staging", "HOST=shop.example\n"):
        fails("production has the host shop.example too", "deploy", "--env", "staging")
    assert not applications()

    plan = objects("deploy", "--env", "production", "--dry-run")[0]
    assert plan["environment"] == {"name": "production", "is_protected": True, "expires_after_ms": None}, plan
    said("deploy", "--env", "production")
    assert "environment staging: application shop-staging" in said("deploy", SYNOD_ENV="staging")
    assert (page("shop"), page("staging")) == ("production plain", "staging plain")

    variables = said("exec", "--env", "staging", "--env", "EXTRA=1", "--env", "HOME", "web", "env")
    assert "PASSWORD=fake" in variables and "EXTRA=1" in variables and "MAIL" not in variables, variables
    assert said("exec", "--env=staging", "web", "echo", "--env", "other").strip() == "--env other"
    assert "shop-staging" in said("ps", "--env", "staging", "--output=json")
    assert "shop-staging" not in said("ps", "--output=json")


def refuse_leaks() -> None:
    deploy = ("deploy", "--env", "staging")
    fails("has production's variables", *deploy, "--env-file", ".env")
    fails("the shell has production's value", *deploy, PASSWORD=f"{MARK}-real")
    with file_with("compose.staging.yaml", "services: { web: { environment: { SERVER: '${MAIL}' } } }"):
        fails("only production has a value", *deploy)
    with file_with("compose.override.yaml", "volumes: { data: { name: fixed } }"):
        fails("production has the volume fixed too", *deploy)

    # As in CI, which lacks production's variables.
    with file_with(".env", ""), file_with("compose.staging.yaml", "services: { web: { x-synod: { hosts: [shop.example/admin] } } }"):
        fails("shop.example belongs to production", *deploy)
    with file_with("old.yaml", "services: { web: { image: 'box:1', pull_policy: never } }"):
        fails("shop-staging is the environment staging", "deploy", "old.yaml", "-p", "shop-staging")

    fails("name an environment", "stop")
    fails("name an environment", "restart", "web")
    fails("mean different applications", "stop", "-p", "shop", SYNOD_ENV="staging")


def console(cluster: Cluster, query: str) -> int:
    context = ssl.create_default_context(cafile=cluster.cluster_file)
    context.load_cert_chain(cluster.certificate("root"))
    request = urllib.request.Request(f"https://{cluster.member.address}:2379/synod/action/{query}", b'{"value": "1"}', {"synod-action": "1"})
    try:
        with urllib.request.urlopen(request, timeout=30, context=context) as response:
            return int(response.status)
    except urllib.error.HTTPError as error:
        return error.code


def at_terminal(answer: str, *args: str, delay_s: float = 0, **variables: str) -> int:
    """Runs a command that must ask, and returns its status."""
    keyboard, terminal = pty.openpty()
    environment = {name: value for name, value in os.environ.items() if name != "CI"} | variables
    with subprocess.Popen([SYNOD, *args], stdin=terminal, stdout=subprocess.DEVNULL, stderr=terminal, env=environment) as command:
        os.close(terminal)
        shown = b""
        while b"Type production" not in shown:
            shown += os.read(keyboard, 4096)
        time.sleep(delay_s)
        os.write(keyboard, f"{answer}\n".encode())
        status = command.wait(120 * SCALE)
    os.close(keyboard)
    return status


def credential(name: str, pattern: str, option: str) -> dict[str, str]:
    synod("role", "add", name)
    synod("role", "grant-application", name, pattern, "--image=box", option)
    synod("user", "add", name, "--no-password")
    synod("user", "grant-role", name, name)
    return {"SYNOD_CREDENTIAL": synod("credential", "create", name, f"--for={name}").strip(), "SYNOD_CLUSTER_FILE": ""}


def protect(cluster: Cluster) -> None:
    refusal = "shop is the protected environment production"
    with untouched("shop"):
        for command in ("deploy", "stop", "restart", "rollback", "scale web=1", "env web A=1", "secret set A=1", "application remove --yes"):
            fails(refusal, *command.split(), "--env", "production")
        for command in ("job stop shop-web", "stop -p shop --confirm staging", "route remove shop.example", "run shop/web true"):
            fails(refusal, *command.split())
        said("deploy", "--env", "production", "--dry-run")

        status, body = cluster.request(cluster.certificate("root"), "/synod/v1/job/stop", {"name": "shop-web"})
        assert (status, json.loads(body)["kind"]) == (428, "unconfirmed"), body
        for action in ("stop?name=shop-web", "set-secret?name=shop&key=A", "stop-application?name=shop&confirm=shop-staging"):
            assert console(cluster, action) == 428, action
        assert at_terminal("staging", "stop", "--env", "production") == 1

    assert console(cluster, "scale?name=shop-web&count=1&confirm=shop") == 200
    # The answer takes longer than the command's timeout.
    assert at_terminal("production", "scale", "web=1", "--env", "production", "--timeout=4", delay_s=5) == 0

    by_name = credential("ci", "shop", "--host=shop.example")
    said("deploy", "--env", "production", **by_name)
    assert at_terminal("no", "stop", "--env", "production", delay_s=0, **by_name) == 1
    assert page("shop") == "production plain"


def protect_data() -> None:
    def orphans() -> list[str]:
        return [str(volume["created_ms"]) for volume in objects("volume", "list") if volume["state"] == "orphan"]

    refusal = "shop is the protected environment production"
    Path("seed").mkdir()
    Path("seed/row").write_text("1")
    for command in ("volume move shop_data n1", "cp seed/row shop/web:/data", "volume import shop_data seed --replace"):
        fails(refusal, *command.split())
    said("cp", "seed/row", "web:/data", *PRODUCTION)
    said("cp", "shop/web:/data/row", "seed/copy")

    said("volume", "import", "shop_data", "seed", "--replace", "--confirm=production")
    wait_for("the orphan", orphans)
    [orphan] = orphans()
    fails(refusal, "volume", "prune", "--all", "--yes")
    fails(refusal, "volume", "remove", "shop_data", "--orphan", orphan)
    assert "nothing to delete" in said("volume", "prune", "--all", "--yes", "--env", "staging")
    assert "deleted 1 orphan" in said("volume", "prune", "--all", "--yes", *PRODUCTION)
    assert "--confirm" in said("volume", "prune", "--help") and "--confirm" not in said("volume", "list", "--help")


def convert() -> None:
    """A preview takes the place of an application only on request, and keeps away from other previews."""
    old = "services: { web: { image: 'box:1', pull_policy: never, stop_grace_period: 1s, command: [sleep, '900'] } }"
    with file_with("old.yaml", old):
        said("deploy", "old.yaml", "-p", "shop-pr-8", "--min-healthy-time=1s")

    shared = Path("../shared").resolve()
    shared.mkdir()
    mount = f"services: {{ web: {{ volumes: ['{shared}:/shared'] }} }}\n"
    with file_with("compose.pr.yaml", mount):
        with untouched("shop-pr-8"):
            fails("expire with it, deploy once with --use-existing", "deploy", "--env", "pr-8")
            for command in ["stop", "deploy --down", "application remove --volumes --yes", "volume prune --yes"]:
                fails("is not the environment pr-8", *command.split(), "--env", "pr-8")
        assert "becomes the environment pr-8" in said("deploy", "--env", "pr-8", "--use-existing", LIFETIME="7d")
        said("deploy", "--env", "pr-8", "--dry-run")
        fails(f"shop-pr-8 has the host path {shared} too", "deploy", "--env", "pr-9")

    with file_with("compose.pr.yaml", mount + f"x-synod: {{ environments: {{ pr-*: {{ shares: ['{shared}'] }} }} }}"):
        said("deploy", "--env", "pr-9", "--dry-run")
    said("application", "remove", "--env", "pr-8", "--volumes", "--yes")


def protect_staging() -> None:
    said("deploy", "--env", "staging", PROTECTED="true")
    fails("protected environment staging", "restart", "shop-staging/web", **credential("previews", "shop-*", "--inherit"))
    fails("protected environment staging", "deploy", "--env", "staging")
    assert "shop-staging is no longer protected" in said("deploy", "--env", "staging", "--confirm", "staging")
    synod("role", "delete", "previews")


def keep_variables(cluster: Cluster) -> None:
    staging = ("--env", "staging")
    said("env", "web", "MODE=own", f"TOKEN={MARK}-token", *staging)
    plan = said("deploy", *staging)
    assert "MODE belongs to the environment, and overrides the file" in plan and MARK not in plan, plan
    assert page("staging") == "staging own"

    own = {one["name"] for one in objects("env", "web", *staging) if one["belongs_to_environment"]}
    assert own == {"MODE", "TOKEN"}, own
    assert_clean("the snapshot", cluster.snapshot())

    fails("has no variable ROLE that belongs", "env", "web", "--reset", "ROLE", *staging)
    said("env", "web", "--reset", "MODE", *staging)
    said("deploy", *staging)
    assert page("staging") == "staging plain" and "TOKEN" in said("env", "web", *staging)


def provoke_advice(*flags: str) -> None:
    """Adds refusals and a failed release to what was printed."""
    fails("starts it", "logs", "tool", *flags)
    fails("has no release 99", "release", "show", "99", *flags)
    said("secret", "list", *flags)
    said("env", "web", "NOTE=1", *flags)
    said("stop", "web", *flags)
    fails("is stopped", "scale", "web=1", *flags)
    said("start", "web", *flags)
    with file_with("broken.yaml", "services: { web: { environment: { MODE: broken }, deploy: { update_config: { failure_action: pause } } } }"):
        fails("", "deploy", "--override", "broken.yaml", *flags)
    said("ps", *flags)


def paste_advice(own: str, other: str) -> None:
    """Runs each advised command in a shell that selects nothing, or the other environment."""
    commands = list(dict.fromkeys(re.findall(r"`(synod [^`]*)`", "\n".join(PRINTED))))
    assert len(commands) >= 6 and any("rollback" in command for command in commands), commands

    for command in commands:
        print(" ", command)
        # The user would fill in these words.
        line = command.replace("PROFILE", "tools").replace("secret set ", "secret set A=1 ", "NAME" not in command)
        # A deployment beside the broken service would wait minutes for its page.
        line = line.replace("synod ", f"timeout {10 * SCALE} {SYNOD} ", 1) + f" --confirm {own}"
        done = subprocess.run(["sh", "-c", line], env=os.environ | {"SYNOD_ENV": other}, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
        if re.search("mean different applications|is not the environment", done.stderr):
            done = subprocess.run(["sh", "-c", line], stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)

        # Status 2 is a usage error. A change of a protected environment that was not confirmed would hide in the history.
        assert done.returncode != 2 and not re.search("name an environment|protected environment", done.stderr), (command, done.stderr)


def expire() -> None:
    preview = ("deploy", "--env", "pr-7")
    assert "is removed with its data after 7 days without a deployment" in said(*preview, LIFETIME="7d")
    assert page("pr-7.preview") == "pr-7 plain"
    assert re.search(r"shop-pr-7 .*pr-7, expires 20", synod("application", "list"))

    started = time.monotonic()
    said(*preview)
    wait_for("the expiry", lambda: "shop-pr-7" not in applications(), 60 + PREVIEW_LIFETIME_S)
    assert time.monotonic() - started > PREVIEW_LIFETIME_S
    assert "shop-pr-7" not in synod("volume", "list") + synod("route", "list")
    assert "the environment has expired" in synod("history", "-p", "shop-pr-7")


def test() -> None:
    cluster = Cluster(1)
    ports = {"listen": 8080, "public-listen": 80, "https-listen": 443, "pages": 8404, "dns": 8600}
    start("balancer", SYNOD, "proxy", *(f"--{flag}={BALANCER}:{port}" for flag, port in ports.items()))
    Path("project").mkdir()
    os.chdir("project")
    for name, text in FILES.items():
        Path(name).write_text(text)

    deploy_two()
    with untouched("shop"), untouched("shop-staging"):
        refuse_leaks()
    print("protection")
    protect_staging()
    with untouched("shop-staging"):
        protect(cluster)
        protect_data()

    print("conversion")
    convert()

    print("staging's advice")
    PRINTED.clear()
    with untouched("shop"):
        keep_variables(cluster)
        provoke_advice("--env", "staging")
        paste_advice("staging", "production")

    print("production's advice")
    PRINTED.clear()
    with untouched("shop-staging"):
        provoke_advice(*PRODUCTION)
        paste_advice("production", "staging")

    print("expiry")
    expire()
    said("application", "remove", "--env", "staging", "--volumes", "--yes")
    remaining = applications()
    assert set(remaining) == {"shop"}, remaining


main(test)

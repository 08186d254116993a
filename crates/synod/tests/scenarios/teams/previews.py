"""previews.py SYNOD PEERS: CI builds and deploys an application and its preview copies, without root."""

## needs: nft peers/deb/busybox-static peers/deb/containerd peers/deb/docker.io peers/deb/runc
## test: ci_builds_and_deploys_previews_without_root

import json
import os
import subprocess
from pathlib import Path

from scenarios.harness.base import STOP_AT_EXIT, SYNOD, build_image, main, start, start_docker, synod, wait_for
from scenarios.harness.boxes import IDLE, Service, box
from scenarios.harness.unserved import unserved

ADDRESS = "127.0.0.2"
ROOT = {"SYNOD_ENDPOINTS": f"{ADDRESS}:2379", "SYNOD_CLUSTER_FILE": "../cluster.pem"}
Variables = dict[str, str]


def call(user: Variables, *args: str) -> str:
    return synod(*args, env=os.environ | user, cwd="project")


def fails(reason: str, user: Variables, *args: str) -> None:
    done = subprocess.run(
        [SYNOD, *args], env=os.environ | user, cwd="project", capture_output=True, text=True, check=False
    )
    assert done.returncode != 0 and reason in done.stderr, (args, done)


def grant(role: str, *options: str) -> Variables:
    call(ROOT, "role", "grant-application", role, *options)
    call(ROOT, "user", "add", role, "--no-password")
    call(ROOT, "user", "grant-role", role, role)
    return {"SYNOD_CREDENTIAL": call(ROOT, "credential", "create", role, f"--for={role}").strip()}


def write(version: str, host: str | None = None, **others: Service) -> None:
    web = box(IDLE, "./page:/page:ro", "data:/data", build=".", secrets=["key"])
    if host:
        web["x-synod"] = {"hosts": [host], "port": 80}
        web["healthcheck"] = {"test": ["CMD", "true"], "interval": "1s"}
    secrets = {"key": {"file": "page"}}
    project = {"services": {"web": web} | others, "volumes": {"data": {}}, "secrets": secrets}
    Path("project/compose.yaml").write_text(json.dumps(project))
    Path("project/Dockerfile").write_text(f"FROM base\nENV VERSION={version}\n")
    Path("project/page").write_text(version)


def deploy(name: str, *options: str) -> list[str]:
    return ["deploy", f"--project-name={name}", "--min-healthy-time=0s", *options]


def runs(user: Variables, name: str, version: str) -> None:
    shown = call(user, "exec", "-T", f"{name}/web", "sh", "-c", "echo $VERSION $(cat /page /run/secrets/key)")
    assert shown.split() == [version, version * 2], shown


def team_builds(team: Variables) -> None:
    for version in "12":
        write(version)
        call(team, *deploy("shop"))
        runs(team, "shop", version)
    for user in (team, ROOT):
        plan = json.loads(call(user, *deploy("shop", "--output=json")).splitlines()[0])
        [web] = plan["services"]
        assert (web["action"], web["image"]["name"]) == ("unchanged", "shop/web"), web
    write("3")
    [web] = json.loads(call(team, *deploy("shop", "--dry-run", "--output=json")))["services"]
    assert web["changes"] == ["files", "image", "secrets"], web

    no_engine = team | {"PATH": "/missing"}
    fails("--no-build", no_engine, *deploy("shop"))
    write("2")
    assert "unchanged" in call(no_engine, *deploy("shop"))
    assert "unchanged" in call(no_engine, *deploy("shop", "--no-build"))
    fails("grant-application", grant("viewer", "shop", "--read-only"), "deploy", "-p", "shop", *bare())
    write("2", cache=box(IDLE, image="redis:7"))
    fails("--image redis", team, *deploy("shop"))
    write("2", cache=box(IDLE, image="redis:7", pull_policy="always"))
    fails("--pull missing", team, *deploy("shop"))


def bare() -> list[str]:
    """Writes a file that needs no right before its build."""
    Path("project/bare.yaml").write_text(json.dumps({"services": {"web": box(IDLE, build=".")}}))
    return ["bare.yaml"]


def ci_deploys_previews(team: Variables) -> None:
    call(ROOT, "role", "grant-application", "other", "shop-pr-9")
    ci = grant("ci", "shop-pr-*", "--host=*.preview.example.com")
    write("4", "pr-1.preview.example.com")
    unserved(*deploy("shop-pr-1"), env=os.environ | ci, cwd="project")
    runs(ci, "shop-pr-1", "4")
    assert "pr-1.preview.example.com" in call(ci, "route", "list")
    listed = call(ci, "application", "list")
    assert "shop-pr-1" in listed and "*" not in listed and "shop-pr-9" not in listed, listed
    assert list(json.loads(call(ROOT, "application", "show", "shop-pr-1", "-ojson"))["owners"]) == ["ci"]

    fails("--host", ci, "route", "set", "shop.example.com", "shop-pr-1-web")
    for name in ("shop", "shop-pr-9", "shop-prod", "default"):
        fails("", ci, "deploy", "-p", name, *bare())
    fails("--unconfined", ci, "job", "run", "--application=shop-pr-1", "--command", "true")
    fails("permission denied", ci, "put", "/synod/applications/shop-pr-1/a", "1")
    fails("permission denied", ci, "file", "get", "shop/key")
    fails("permission denied", team, "file", "get", "shop-pr-1/key")
    fails("pattern", ROOT, "role", "grant-application", "ci", "*")

    call(ROOT, "role", "revoke-application", "ci", "shop-pr-*")
    fails("", ci, "job", "status", "shop-pr-1-web")
    fails("--inherit", ROOT, "role", "grant-application", "ci", "shop-pr-*")
    call(ROOT, "role", "grant-application", "ci", "shop-pr-*", "--inherit", "--etcd")
    call(ci, "put", "/synod/applications/shop-pr-1/a", "1")


def test() -> None:
    Path("project").mkdir()
    synod("cluster-file", "cluster.pem")
    ports = {"client": 2379, "peer": 2380, "s3": 9000}
    urls = [f"--listen-{api}-urls=https://{ADDRESS}:{port}" for api, port in ports.items()]
    options = ["--name=n1", "--listen-http-urls=", "--cluster-file=cluster.pem"]
    STOP_AT_EXIT.append(start("n1", SYNOD, "server", *urls, *options))
    start_docker("--bridge=none", "--iptables=false")
    build_image("base", {})
    wait_for("the node", lambda: call(ROOT, "object", "key"))
    token = call(ROOT, "join-token", "create").strip()
    STOP_AT_EXIT.append(start("w1", SYNOD, "worker", f"--join={token}", "--name=w1", "--listen=127.0.0.1:2378"))
    wait_for("the worker", lambda: "w1" in call(ROOT, "job", "nodes"))
    team = grant("team", "shop")
    team_builds(team)
    ci_deploys_previews(team)


main(test)

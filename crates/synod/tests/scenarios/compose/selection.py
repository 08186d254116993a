"""selection.py SYNOD PEERS [CASE...]: a deployment uses the intended files, name and images, and keeps its secrets.

Docker Compose must choose the same files and names, and build in the same order. JUDGE names another copy of it.
"""

## needs: nft peers/compose-env/bin/docker-compose peers/deb/busybox-static peers/deb/containerd peers/deb/docker.io peers/deb/runc
## test: deployment_uses_the_intended_files_name_and_images_and_keeps_its_secrets

import itertools
import json
import os
import subprocess
import tempfile
from pathlib import Path

from scenarios.harness.base import COMPOSE, ROOT, SYNOD, build_image, key_pair, main, run, start_cluster, start_docker, synod, wait_for
from scenarios.harness.boxes import IDLE, Service, box, push_box
from scenarios.harness.cases import attempt, run_cases

MAIN_FILES = ["compose.yaml", "compose.yml", "docker-compose.yml", "docker-compose.yaml"]
OVERRIDES = ["compose.override.yml", "compose.override.yaml", "docker-compose.override.yml", "docker-compose.override.yaml"]
JUDGE = os.environ.get("JUDGE", str(COMPOSE))


def write(**services: Service) -> None:
    Path("compose.yaml").write_text(json.dumps({"name": "shop", "services": services}))


def reads(expected: list[str], others: list[str], dotenv: str = "", **variables: str) -> bool:
    """Returns whether exactly the expected files are merged, with the variables of the environment file."""
    directory = Path(tempfile.mkdtemp(dir="."))
    (directory / "sub").mkdir()
    (directory / variables.get("COMPOSE_ENV_FILES", ".env")).write_text(f"MARK=set\n{dotenv}")
    for name in expected + others:
        (directory / name).write_text(json.dumps({"services": {"web": {"image": "box", "environment": {variable_of(name): "$MARK"}}}}))

    wanted = {variable_of(name): "set" for name in expected}
    env = os.environ | variables
    judged = json.loads(run(JUDGE, "config", "--format=json", cwd=directory, env=env))
    assert judged["services"]["web"]["environment"] == wanted, judged

    config = json.loads(synod("deploy", "--print-config", cwd=directory, env=env))
    return bool(config["services"]["web"]["job"]["env"] == wanted)


def variable_of(file: str) -> str:
    return "".join(filter(str.isalpha, file))


def files() -> None:
    results = {}
    for first, second in itertools.product(range(4), repeat=2):
        pair = [MAIN_FILES[first], OVERRIDES[second]]
        results[" ".join(pair)] = reads(pair, MAIN_FILES[first + 1 :] + OVERRIDES[second + 1 :])

    pair = ["compose.yaml", "live.yaml"]
    listed = "COMPOSE_FILE=compose.yaml:live.yaml"
    results["list in .env"] = reads(pair, OVERRIDES, listed)
    results["list in another file"] = reads(pair, OVERRIDES, listed, COMPOSE_ENV_FILES="live.env")
    results["list in the shell"] = reads(["own.yaml"], pair, listed, COMPOSE_FILE="own.yaml")
    results["separator"] = reads(pair, [], listed.replace(":", ","), COMPOSE_PATH_SEPARATOR=",")
    results["subdirectory"] = reads(["sub/live.yaml"], pair, "COMPOSE_FILE=sub/live.yaml")
    assert all(results.values()), [case for case, is_right in results.items() if not is_right]


def names() -> None:
    write(web=box(IDLE, image="box:1"))
    for name in ("v1.2", "Shop", "_shop", " "):
        assert "invalid project name" in run(JUDGE, "-p", name, "config", check=False)
        for has_succeeded, said in (attempt("deploy", "--print-config", "-p", name), attempt("deploy", "--down", COMPOSE_PROJECT_NAME=name)):
            assert not has_succeeded and "must have only" in said, said

    for command, variable in itertools.product((["deploy", "--down"], ["stop"]), ("", "shop")):
        has_succeeded, said = attempt(*command, "-p", "", COMPOSE_PROJECT_NAME=variable)
        assert not has_succeeded and "is empty" in said, said


def builds() -> None:
    start_docker("--bridge=none", "--iptables=false")
    Path("app").mkdir()
    Path("zbase").mkdir()
    Path("app/Dockerfile").write_text("FROM shop-zbase\n")
    build_image("base", {})
    run("docker", "tag", "base", "shop-zbase")

    for commit, dependencies in (("1", ["zbase"]), ("2", [])):
        Path("zbase/Dockerfile").write_text(f"FROM base\nENV COMMIT={commit}\n")
        write(app=box(IDLE, build="app", depends_on=dependencies), zbase=box(IDLE, build="zbase"))
        synod("deploy", "--min-healthy-time=0s")
        assert synod("exec", "-T", "app", "sh", "-c", "echo $COMMIT", input="").strip() == commit

        # Compose orders builds only by declared dependencies. It starts from an outdated base too.
        if dependencies:
            run("docker", "tag", "base", "shop-zbase")
            run("docker", "rmi", "shop-app")
            run(JUDGE, "build")
            assert f"COMMIT={commit}" in run("docker", "image", "inspect", "--format={{.Config.Env}}", "shop-app")


def template() -> None:
    _, said = attempt("deploy", str(ROOT / "deploy/postgres.yaml"), "--no-build", "--dry-run", "--anyway", POSTGRES_PASSWORD="x")
    assert "would be pulled" not in said and "not in the cluster's registry" in said, said


def ask_mcp(tool: str, **arguments: str) -> str:
    hello = {"protocolVersion": "2025-06-18", "capabilities": {}, "clientInfo": {"name": "test", "version": "1"}}
    messages: list[dict[str, object]] = [
        {"id": 1, "method": "initialize", "params": hello},
        {"method": "notifications/initialized"},
        {"id": 2, "method": "tools/call", "params": {"name": tool, "arguments": arguments}},
    ]
    with subprocess.Popen([SYNOD, "mcp"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as server:
        assert server.stdout
        for message in messages:
            print(json.dumps(message | {"jsonrpc": "2.0"}), file=server.stdin, flush=True)
        return str(next(line for line in server.stdout if json.loads(line).get("id") == 2))


def secrets() -> None:
    script = f"echo got $SECRET_KEY_BASE, Authorization: Bearer $((6 * 7)); {IDLE}"
    write(web=box(script, image="box:1", pull_policy="never", environment={"SECRET_KEY_BASE": "sesame"}))
    synod("deploy", "--min-healthy-time=0s")
    wait_for("the line", lambda: "got ***" in synod("logs", "web"))

    answer = ask_mcp("logs", service="shop/web")
    assert "got ***, Authorization: Bearer ***" in answer, answer


def test() -> None:
    [machine] = start_cluster(1, "--jobs")
    push_box(f"{machine.address}:9000", key_pair())
    run_cases(files, names, builds, template, secrets)


main(test)

"""builds.py SYNOD PEERS [CASE...]: builds follow their inputs, images are removed safely, and files mean what they do in Compose."""

## needs: nft peers/compose-env/bin/docker-compose peers/deb/busybox-static peers/deb/containerd peers/deb/docker.io peers/deb/runc
## test: builds_follow_their_inputs_and_only_unused_images_are_removed inputs old_build bases template secrets images
## test: dry_run_foresees_what_a_build_changes dry_run
## test: podman_builds_if_docker_has_no_daemon_and_keeps_the_health_check podman
##   needs: podman
## test: new_routes_are_probed_and_services_without_instances_can_run routes settings one_off

import json
import os
import shutil
import subprocess
from pathlib import Path

from reference.push import MEDIA_TYPE, Registry

from scenarios.harness.base import ROOT, SCALE, SYNOD, build_image, get, key_pair, main, run, start, start_cluster, start_docker, synod, wait_for
from scenarios.harness.boxes import IDLE, Service, after, box, push_box, serve
from scenarios.harness.cases import attempt, run_cases

BOX = {"image": "box:1", "pull_policy": "never"}
NO_ENGINE = "/missing"
REGISTRY = "127.0.0.1:9000"


def write(name: str, **services: Service) -> None:
    project = {"name": name, "services": services, "secrets": {"token": {"environment": "TOKEN"}}, "volumes": {"data": None}}
    Path("compose.yaml").write_text(json.dumps(project))


def put(name: str, text: str) -> None:
    Path(name).parent.mkdir(parents=True, exist_ok=True)
    Path(name).write_text(text)


def succeeds(*args: str, **variables: str) -> str:
    has_succeeded, said = attempt(*args, stdin="", **variables)
    assert has_succeeded, said
    return said


def fails(text: str, *args: str, **variables: str) -> None:
    has_succeeded, said = attempt(*args, stdin="", **variables)
    assert not has_succeeded and text in said, said


def fails_at_deadline(text: str, **variables: str) -> None:
    done = subprocess.run([SYNOD, "deploy"], env=os.environ | variables, capture_output=True, text=True, check=False, timeout=420 * SCALE)
    assert done.returncode == 1 and text in done.stderr, done


def changes_nothing(*options: str, **variables: str) -> None:
    said = succeeds("deploy", *options, **variables)
    assert ": unchanged" in said and ": update" not in said and "building" not in said, said


def inside(script: str) -> str:
    return synod("exec", "-T", "web", "sh", "-c", script, input="").strip()


def inputs() -> None:
    put("app/Dockerfile", "FROM base AS one\nARG MODE\nENV MODE=$MODE\nCOPY . /app\nFROM one AS two\nENV MODE=two\n")
    put("app/.dockerignore", "*.log\n")
    put("app/page", "1")
    write("shop", web=box(IDLE, build={"context": "app", "target": "one"}))
    succeeds("deploy")

    # Another runner has a fresh clone, and no cache.
    shutil.copytree("app", "clone", copy_function=shutil.copy)
    put("clone/debug.log", "ignored")
    run("docker", "rmi", "shop-web")
    build: dict[str, object] = {"context": "clone", "target": "one"}
    write("shop", web=box(IDLE, build=build))
    changes_nothing()
    changes_nothing(PATH=NO_ENGINE)
    assert "update (image)" in succeeds("deploy", "--no-cache")

    put("clone/page", "2")
    changes_nothing("--no-build", PATH=NO_ENGINE)
    changes: list[tuple[dict[str, object], str]] = [({}, "2"), ({"args": {"MODE": "fast"}}, "2 fast"), ({"target": "two"}, "2 two")]
    for change, expected in changes:
        build |= change
        write("shop", web=box(IDLE, build=build))
        fails("--no-build", "deploy", PATH=NO_ENGINE)
        succeeds("deploy")
        assert inside("echo $(cat /app/page) $MODE") == expected

    write("own", web=box(IDLE, build="clone") | BOX)
    assert "was pushed or pulled" in succeeds("deploy", PATH=NO_ENGINE)


def dry_run() -> None:
    def plan(*options: str) -> list[tuple[str, str, list[str]]]:
        services = json.loads(synod("deploy", "--output=json", *options).splitlines()[0])["services"]
        return [(service["service"], service["action"], service["changes"]) for service in services]

    def stored() -> tuple[str, list[object], str]:
        # A verdict arrives by itself.
        releases = [json.loads(line) | {"verdict": None} for line in synod("release", "list", "--output=json").splitlines()]
        return synod("image", "list", "--output=json"), releases, run("docker", "images", "-q")

    def foreseen(*options: str) -> set[str]:
        before = stored()
        expected = plan("--dry-run", *options)
        after = stored()
        assert after == before, (before, after)
        assert plan(*options) == expected
        return {name for name, action, _ in expected if action != "unchanged"}

    put("source/Dockerfile", "FROM base\nCOPY page /page\n")
    put("source/page", "1")
    built = {"build": "source", "image": "planned:1"}
    migrate = box("true", depends_on=["db"], restart="no") | built
    web = box(IDLE, depends_on=after(migrate="completed_successfully")) | built
    write("planned", db=box(IDLE, "data:/data") | BOX, migrate=migrate, web=web)
    succeeds("deploy")
    assert foreseen() == foreseen("--build") == set()

    put("source/page", "2")
    assert foreseen("--no-build") == set()
    assert "a restore point comes first" in succeeds("deploy", "--dry-run")
    assert foreseen() == foreseen("--no-cache") == {"migrate", "web"}


def old_build() -> None:
    """The registry has the same manifest, without the inputs."""
    put("old/Dockerfile", "FROM base\nENV VERSION=1\n")
    write("old", web=box(IDLE, build="old"))
    succeeds("deploy")
    path = "/v2/old-web/manifests/latest"
    manifest = run("curl", "--fail", "--user", ":".join(key_pair()), REGISTRY + path)
    Registry(REGISTRY, *key_pair()).send("PUT", path, manifest.encode(), f"{MEDIA_TYPE}.manifest.v1+json")

    put("old/Dockerfile", "FROM base\nENV VERSION=2\n")
    fails("--no-build", "deploy", PATH=NO_ENGINE)
    changes_nothing("--no-build", PATH=NO_ENGINE)


def bases() -> None:
    put("empty/unused", "")
    for local, service, own in (("1", "1", "1"), ("1", "2", "1"), ("1", "2", "2"), ("2", "2", "2")):
        run("docker", "build", "--tag=local", "-", input=f"FROM base\nENV A={local}\n")
        run("docker", "tag", "base", "chain-zbase")
        zbase = {"context": "empty", "dockerfile_inline": f"FROM local\nENV B={service}\n"}
        web = {"context": "empty", "dockerfile_inline": f"FROM chain-zbase\nENV C={own}\n"}
        write("chain", web=box(IDLE, build=web), zbase=box(IDLE, build=zbase, scale=0))
        succeeds("deploy")
        assert inside("echo $A$B$C") == local + service + own
    changes_nothing()


def template() -> None:
    """The template's Dockerfile needs the internet, so an engine that differs at each build stands in."""
    docker = shutil.which("docker")
    build = f'printf "FROM base\\nENV BUILD=$$\\n" | {docker} build --tag "$3" -'
    put("uncached/docker", f'#!/bin/sh\nif test "$1" = build; then {build}; else exec {docker} "$@"; fi\n')
    Path("uncached/docker").chmod(0o755)
    env = os.environ | {"PATH": f"{Path.cwd()}/uncached:{os.environ['PATH']}", "POSTGRES_PASSWORD": "x"}

    digests = []
    for commit in "12":
        put(f"commit{commit}/postgres.yaml", (ROOT / "deploy/postgres.yaml").read_text())
        put(f"commit{commit}/main.py", commit)
        plan = synod("deploy", f"commit{commit}/postgres.yaml", "-p", "bank", "--anyway", "--detach", "--output=json", env=env)
        digests.append(json.loads(plan.splitlines()[0])["services"][0]["image"]["digest"])
    assert digests[0] == digests[1], digests
    synod("stop", "-p", "bank")


def secrets() -> None:
    dockerfile = "FROM base\nRUN --mount=type=secret,id=token wc -c </run/secrets/token >/length\n"
    put("private/Dockerfile", dockerfile)
    write("private", web=box(IDLE, build={"context": "private", "secrets": ["token"], "network": "none"}))
    assert "sesame" not in succeeds("deploy", TOKEN="sesame")
    assert inside("cat /length") == "6"
    changes_nothing()

    run("ssh-keygen", "-q", "-t", "rsa", "-m", "PEM", "-N", "", "-f", "build.key")
    put("private/Dockerfile", 'FROM base\nRUN --mount=type=ssh,required test -S "$SSH_AUTH_SOCK" && echo agent >/found\n')
    write("private", web=box(IDLE, build={"context": "private", "ssh": ["default=./build.key"], "network": "none"}))
    succeeds("deploy", TOKEN="sesame")
    assert inside("cat /found") == "agent"


def podman() -> None:
    put("storage.conf", f'[storage]\ndriver = "vfs"\ngraphroot = "{Path.cwd()}/podman"\nrunroot = "/run/podman-storage"\n')
    variables = {"CONTAINERS_STORAGE_CONF": f"{Path.cwd()}/storage.conf", "DOCKER_HOST": f"unix://{Path.cwd()}/absent.sock"}
    run("docker", "save", "--output=base.tar", "base")
    run("podman", "load", "--input=base.tar", env=os.environ | variables)

    put("checked/Dockerfile", "FROM base\nCOPY --from=extra state /state\nHEALTHCHECK --interval=1s --retries=1 CMD grep good /state\n")
    write("checked", web=box(IDLE, build={"context": "checked", "additional_contexts": {"extra": "extra"}}))
    put("extra/state", "good")
    assert "with podman" in succeeds("deploy", **variables)

    put("extra/state", "bad")
    fails_at_deadline("the health check failed", **variables)
    wait_for("the previous version", lambda: inside("cat /state") == "good")


def images() -> None:
    def listed() -> set[str]:
        return {f"{image['repository']}:{image['tag']}" for image in map(json.loads, synod("image", "list", "--output=json").splitlines())}

    # The last deployment builds, and is then refused, because its secret does not exist.
    for version in "123":
        put("site/Dockerfile", f"FROM base\nENV VERSION={version}\n")
        web = box(IDLE, build="site", image=f"site:{version}", secrets=["absent"] if version == "3" else [])
        put("compose.yaml", json.dumps({"name": "site", "services": {"web": web}, "secrets": {"absent": {"external": True}}}))
        has_succeeded, said = attempt("deploy")
        assert has_succeeded == (version != "3"), said

    push_box(REGISTRY, key_pair(), release="unused")
    fails("a release of site", "image", "remove", "site:1")
    succeeds("image", "prune")
    succeeds("image", "prune", "--older-than=0s", "--dry-run")
    assert "site:3" in listed()

    succeeds("image", "prune", "--older-than=0s")
    assert {"box:1", "site:1", "site:2", "site:3"} - listed() == {"site:3"}
    succeeds("image", "remove", "box:1")
    assert "box:1" not in listed()
    push_box(REGISTRY, key_pair())

    succeeds("rollback")
    assert inside("echo $VERSION") == "1"


def routes() -> None:
    start("proxy", SYNOD, "proxy", "--public-listen=127.0.0.1:80")
    wait_for("the balancer's report", lambda: "probes/" in synod("get", "--prefix", "--keys-only", "synod/"))
    web = box(f"mkdir /www; echo hello >/www/index.html; {serve('/www', 8000)}", healthcheck={"test": "true", "interval": "1s"}) | BOX
    web["x-synod"] = {"hosts": ["front.test"]}

    write("front", web=web | {"expose": [9]})
    fails_at_deadline("the new route front.test does not work")

    write("front", web=web | {"expose": [8000]})
    succeeds("deploy")
    assert get("127.0.0.1:80", "/", "front.test") == "hello\n"

    synod("route", "set", "front.test", "front-web", "--allow=192.0.2.0/24")
    for replicas in (0, 0, 1):
        write("front", web=web | {"expose": [8000], "scale": replicas})
        succeeds("deploy")
        assert "192.0.2.0/24" in synod("get", "synod/route/front.test")


def settings() -> None:
    web = box(IDLE, platform="${X:-}", depends_on=["worker"]) | BOX
    write("plain", web=web | {"x-Synod": {"hosts": ["a.test"]}}, worker=box(IDLE) | BOX)
    fails("write `x-synod`", "deploy")

    write("plain", web=web, worker=box(IDLE) | BOX)
    succeeds("deploy")
    inside("touch /same")
    changes_nothing("--min-healthy-time=3s")

    write("plain", web=web, worker=box(IDLE, deploy={"replicas": 0}) | BOX)
    assert "plain-worker: stop" in succeeds("deploy")
    assert not attempt("exec", "-T", "worker", "true")[0]
    assert synod("run", "-T", "worker", "echo", "once", input="") == "once\n"

    write("plain", web=web, worker=box(IDLE) | BOX)
    assert "plain-worker: start" in succeeds("deploy")
    inside("test -e /same")


def one_off() -> None:
    put("tool/Dockerfile", "FROM base\nENV TOOL=built\n")
    put("note", "mounted")
    script = "echo $TOOL $(cat /note) $(cat /run/secrets/token) $(wget -qO- db) >>/data/runs; cat /data/runs"
    tool = box(script, "./note:/note:ro", "data:/data", build="tool", profiles=["tools"], depends_on=["db"], secrets=["token"])
    write("fresh", tool=tool, db=box(f"mkdir /www; echo rows >/www/index.html; {serve('/www')}") | BOX, web=box(IDLE) | BOX)

    for runs in (1, 2):
        output = synod("run", "-T", "tool", input="", env=os.environ | {"TOKEN": "sesame"})
        assert output == "built mounted sesame rows\n" * runs, output
    fails("is not deployed", "exec", "-T", "web", "true")


def test() -> None:
    [machine] = start_cluster(1, "--jobs", "--job-offer=cores=8,memory=8GiB")
    push_box(f"{machine.address}:9000", key_pair())
    start_docker("--bridge=none", "--iptables=false")
    build_image("base", {})
    os.environ["SYNOD_MIN_HEALTHY_TIME"] = "0s"
    run_cases(inputs, dry_run, old_build, bases, template, secrets, podman, images, routes, settings, one_off)


main(test)

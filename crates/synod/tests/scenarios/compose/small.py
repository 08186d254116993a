"""small.py SYNOD PEERS: files that Docker runs on a small machine run here too."""

## needs: nft peers/deb/busybox-static peers/deb/docker-registry peers/deb/runc
## test: files_that_docker_runs_on_a_small_machine_run

import json
import os
from pathlib import Path

from scenarios.harness.base import get, key_pair, main, packaged, start, start_cluster, synod, wait_for
from scenarios.harness.boxes import IDLE, Service, box, push_box
from scenarios.harness.cases import attempt

ORIGIN = "127.0.0.1:5000"
BOX = {"image": "box:1", "pull_policy": "never"}


def deploy(name: str, services: dict[str, Service], *options: str, **volumes: object) -> str:
    Path("compose.yaml").write_text(json.dumps({"name": name, "services": services, "volumes": volumes}))
    return synod("deploy", "--min-healthy-time=0s", *options)


def inside(service: str, script: str) -> str:
    return synod("exec", "-T", service, "sh", "-c", script).strip()


def idle_services_fit() -> None:
    services = {f"s{number}": box(IDLE) | BOX for number in range(12)}
    deploy("idle", services)
    assert deploy("idle", services).count(": unchanged") >= len(services)
    limit = inside("idle/s0", "cat /sys/fs/cgroup/memory.max || cat /sys/fs/cgroup/memory/memory.limit_in_bytes")
    assert limit == "max" or int(limit) > 1 << 62, limit
    synod("deploy", "--down")


def image_with_a_build_is_pulled_only_on_request() -> None:
    storage = {"filesystem": {"rootdirectory": os.path.abspath("origin")}}
    Path("origin.yml").write_text(json.dumps({"version": "0.1", "storage": storage, "http": {"addr": ORIGIN}}))
    start("origin", packaged("docker-registry", "usr/bin/docker-registry"), "serve", "origin.yml")
    wait_for("the registry", lambda: get(ORIGIN, "/v2/"))
    services = {"web": box(IDLE, image=f"{ORIGIN}/box:1", build="./missing")}
    push_box(ORIGIN)
    Path("unbuilt.yaml").write_text(json.dumps({"name": "pulled", "services": services}))
    is_deployed, said = attempt("deploy", "unbuilt.yaml")
    assert not is_deployed and "pass --no-build to pull it" in said, said

    for release, options in (("2", ["--no-build"]), ("3", ["--no-build", "--pull=always"])):
        push_box(ORIGIN, release=release)
        deploy("pulled", services, *options)
        assert inside("pulled/web", "echo $RELEASE") == release


def mounts_work_under_a_long_name() -> None:
    name = "a-preview-of-the-branch-that-renames-the-customers-of-the-shop-in-europe"
    Path("redis.conf").write_text("first\n")
    script = f"chown 70 /data/redis.conf && echo second >>/data/redis.conf || exit 1; {IDLE}"
    cache = box(script, "./redis.conf:/data/redis.conf", "data:/data", "memory:/fast") | BOX
    cache["volumes"].append({"type": "tmpfs", "target": "/scratch"})
    web = box(f"mkdir /www; hostname >/www/index.html; httpd -p 80 -h /www; {IDLE}") | BOX
    memory = {"driver_opts": {"type": "tmpfs", "device": "tmpfs", "o": "size=8m"}}
    deploy(name, {"cache": cache, "web": web}, data={}, memory=memory)
    assert inside(f"{name}/cache", "cat /data/redis.conf").split() == ["first", "second"]
    assert inside(f"{name}/cache", "stat -f -c %T /fast /scratch").split() == ["tmpfs"] * 2
    wait_for("the other service", lambda: inside(f"{name}/cache", "wget -qO- http://web"))


def test() -> None:
    # A machine with 2 GiB offers nine tenths of them.
    [machine] = start_cluster(1, "--jobs", "--job-offer=cores=1,memory=1750MiB")
    push_box(f"{machine.address}:9000", key_pair())
    idle_services_fit()
    image_with_a_build_is_pulled_only_on_request()
    mounts_work_under_a_long_name()


main(test)

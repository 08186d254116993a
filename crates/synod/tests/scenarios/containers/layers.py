"""layers.py SYNOD PEERS: images share their layers on a node, and `synod deploy --image` pulls."""

## needs: nft peers/deb/busybox-static peers/deb/docker-registry peers/deb/runc
## test: images_share_layers_and_are_pulled_by_deploy

import io
import json
import os
import random
import tarfile
from pathlib import Path

from reference.push import MEDIA_TYPE, Registry

from scenarios.harness.base import get, key_pair, main, packaged, run, start, start_cluster, synod, wait_for

ORIGIN = "127.0.0.1:5000"
SERVE = "echo $(/busybox hostname) $$ $(/busybox cat /app/version) >/index.html; exec /busybox httpd -f"


def layer(files: dict[str, bytes]) -> bytes:
    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w") as tar:
        for name, contents in files.items():
            entry = tarfile.TarInfo(name)
            entry.size, entry.mode = len(contents), 0o755
            tar.addfile(entry, io.BytesIO(contents))
    return archive.getvalue()


def push(registry: Registry, tag: str, base: dict[str, object], files: dict[str, bytes]) -> None:
    settings = {"Cmd": ["/busybox", "sh", "-c", SERVE], "ExposedPorts": {"80/tcp": {}}}
    config = json.dumps({"os": "linux", "config": settings}).encode()
    manifest = {
        "schemaVersion": 2,
        "config": registry.upload("app", config, "config.v1+json"),
        "layers": [base, registry.upload("app", layer(files), "layer.v1.tar")],
    }
    media_type = f"{MEDIA_TYPE}.manifest.v1+json"
    registry.send("PUT", f"/v2/app/manifests/{tag}", json.dumps(manifest).encode(), media_type)


def in_image(tag: int, script: str) -> str:
    return synod("job", "run", f"--image=app:{tag}", "--command", "/busybox", "sh", "-c", script)


def ten_versions_take_little_more_than_one(program: dict[str, bytes]) -> None:
    registry = Registry("127.0.0.1:9000", *key_pair())
    random_bytes = random.Random(1).randbytes
    files = {f"lib/{number % 500}/{number}": random_bytes(200_000) for number in range(5_000)}
    base = registry.upload("app", layer(files | program), "layer.v1.tar")
    for tag in range(10):
        push(registry, str(tag), base, {"app/version": b"%d" % tag, f"lib/.wh.{tag}": b""})
        # What a task changes must not reach the next image.
        script = "echo $(/busybox cat /app/version) $(/busybox ls /lib | /busybox wc -l); /busybox rm -r /lib/499"
        assert in_image(tag, script) == f"{tag} 499\n"
    [images] = Path().glob("*/jobs/images")
    size = int(run("du", "--summarize", "--block-size=1", images).split()[0])
    print(f"ten versions take {size} bytes")
    assert 10**9 < size < 1.2 * 10**9, size

    # Two more versions displace the oldest ones, and their own layers with them.
    for tag in (10, 11):
        push(registry, str(tag), base, {"app/version": b"%d" % tag})
        assert in_image(tag, "/busybox cat /app/version") == str(tag)
    wait_for("the eviction", lambda: len(list((images / "layers").iterdir())) == 12)


def deploy_pulls_and_isolates(program: dict[str, bytes]) -> None:
    storage = {"filesystem": {"rootdirectory": os.path.abspath("origin")}}
    Path("origin.yml").write_text(json.dumps({"version": "0.1", "storage": storage, "http": {"addr": ORIGIN}}))
    process = start("origin", packaged("docker-registry", "usr/bin/docker-registry"), "serve", "origin.yml")
    wait_for("the registry", lambda: get(ORIGIN, "/v2/"))
    origin = Registry(ORIGIN, "", "")
    base = origin.upload("app", layer(program), "layer.v1.tar")

    def serves(version: str, *options: str) -> None:
        synod("deploy", *options, "--min-healthy-time=0s")
        wait_for(version, lambda: get("127.0.0.1:8000", "/") == f"shop-web-0 1 {version}\n")

    push(origin, "latest", base, {"app/version": b"first"})
    serves("first", "shop-web", f"--image={ORIGIN}/app", "--isolate", "--port=http=8000", "--stop-grace-period=1s", "--stop-first")
    push(origin, "latest", base, {"app/version": b"second"})
    serves("first", "shop-web", f"--image={ORIGIN}/app")
    serves("second", "shop-web", "--pull=always")
    absent = synod("deploy", "shop-web", f"--image={ORIGIN}/app:absent", check=False)
    assert "cannot pull" in absent and "docker push" in absent, absent
    synod("job", "stop", "shop-web")

    service = {"image": f"{ORIGIN}/app", "pull_policy": "always", "ports": ["8000:80"], "stop_grace_period": "1s"}
    Path("compose.yaml").write_text(json.dumps({"name": "shop", "services": {"web": service}}))
    push(origin, "latest", base, {"app/version": b"third"})
    serves("second", "--pull=never", "--take-over")
    serves("third")

    pulls = Path("origin.log").read_text().count('"GET /v2/app/manifests/')
    serves("third")
    assert Path("origin.log").read_text().count('"GET /v2/app/manifests/') == pulls > 0

    process.kill()
    process.wait()
    refusal = synod("deploy", check=False)
    assert "nothing was deployed" in refusal and "--pull missing" in refusal, refusal
    serves("third", "--pull=missing")


def test() -> None:
    [machine] = start_cluster(1, "--jobs")
    program = {"busybox": packaged("busybox-static", "bin/busybox").read_bytes()}
    ten_versions_take_little_more_than_one(program)
    machine.crash()
    assert in_image(11, "/busybox ls /lib/7 | /busybox wc -l") == "10\n"
    deploy_pulls_and_isolates(program)


main(test)

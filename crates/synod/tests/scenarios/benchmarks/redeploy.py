"""redeploy.py SYNOD PEERS [MEGABYTES]: times a one-line change to a large image under Synod and Docker Swarm.

Each engine has a machine of its own, with a registry. A Docker engine on a third builds and pushes.
"""

import gzip
import hashlib
import http.client
import io
import json
import random
import statistics
import sys
import tarfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from reference.push import MEDIA_TYPE, Registry

from scenarios.harness.base import (
    STOP_AT_EXIT,
    SYNOD,
    Machine,
    get,
    key_pair,
    main,
    packaged,
    run,
    start,
    start_cluster,
    wait_for,
)

MEGABYTES = int(sys.argv[3]) if sys.argv[3:] else 1000
LAYERS, FILE_BYTES = 4, 200_000
SERVE = "trap 'exit 0' TERM; /busybox httpd -f -h /app & wait"
# How long both engines watch the new version before their commands return.
WATCH = "5s"


@dataclass
class Engine:
    host: str
    registry: Registry
    # The commands, in which IMAGE and TAG stand for the version.
    create: str
    update: str
    seconds: list[tuple[float, ...]] = field(default_factory=list)


def start_engine(name: str, *options: str, machine: Machine | None = None) -> list[str]:
    """Starts a Docker engine, and returns its client's command."""
    own = Path(name).resolve()
    own.mkdir()
    places = [f"--{place}={own}/{place}" for place in ("data-root", "exec-root", "pidfile")]
    host, enter = f"--host=unix://{own}/socket", machine.enter if machine else []
    settings = ["--storage-driver=overlay2", "--insecure-registry=198.18.0.0/24", *options]
    STOP_AT_EXIT.append(start(name, *enter, "dockerd", host, *places, *settings))
    wait_for("Docker", lambda: run("docker", host, "version"))
    return ["docker", host]


def base_layers() -> Iterator[bytes]:
    random_bytes = random.Random(1).randbytes
    for layer in range(LAYERS):
        archive = io.BytesIO()
        with tarfile.open(fileobj=archive, mode="w") as tar:
            if layer == 0:
                tar.add(packaged("busybox-static", "bin/busybox"), "busybox")
            for number in range(MEGABYTES * 10**6 // LAYERS // FILE_BYTES):
                entry = tarfile.TarInfo(f"lib/{layer}/{number % 100}/{number}")
                entry.size = FILE_BYTES
                tar.addfile(entry, io.BytesIO(random_bytes(FILE_BYTES)))
        yield archive.getvalue()


def push_base(registries: list[Registry]) -> None:
    """Pushes `app:base`. Docker would spend a minute on trying to compress it."""
    ids, layers = [], []
    for layer in base_layers():
        ids.append(f"sha256:{hashlib.sha256(layer).hexdigest()}")
        blob = gzip.compress(layer, compresslevel=0)
        for registry in registries:
            descriptor = registry.upload("app", blob, "layer.v1.tar+gzip")
        layers.append(descriptor)
    config = {
        "os": "linux",
        "architecture": run("dpkg", "--print-architecture").strip(),
        "config": {"Cmd": ["/busybox", "sh", "-c", SERVE], "ExposedPorts": {"80/tcp": {}}},
        "rootfs": {"type": "layers", "diff_ids": ids},
        "history": [{} for _ in ids],
    }
    media_type = f"{MEDIA_TYPE}.manifest.v1+json"
    for registry in registries:
        descriptor = registry.upload("app", json.dumps(config).encode(), "config.v1+json")
        manifest = {"schemaVersion": 2, "mediaType": media_type, "config": descriptor, "layers": layers}
        registry.send("PUT", "/v2/app/manifests/base", json.dumps(manifest).encode(), media_type)


def first_answer(engine: Engine, tag: str) -> float:
    deadline = time.monotonic() + 120
    while time.monotonic() < deadline:
        with suppress(OSError, http.client.HTTPException):
            if get(f"{engine.host}:8000", "/") == tag:
                return time.monotonic()
        time.sleep(0.02)
    raise TimeoutError(f"version {tag} does not answer at {engine.host}")


def release(builder: list[str], engine: Engine, command: str, tag: str) -> tuple[float, ...]:
    """Returns the seconds until the push has ended, the new version answers, and the command has returned."""
    image = f"{engine.registry.address}/app:{tag}"
    Path("source/index.html").write_text(tag)
    run(*builder, "build", "--quiet", "--tag", image, "source")
    # Neither engine should wait for the disk to store what came before.
    run("sync", "--file-system", ".")
    with ThreadPoolExecutor() as pool:
        begun = time.monotonic()
        run(*builder, "push", image)
        pushed, answered = time.monotonic(), pool.submit(first_answer, engine, tag)
        run("sh", "-c", command.replace("IMAGE", image).replace("TAG", tag))
        returned = time.monotonic()
        return pushed - begun, answered.result() - begun, returned - begun


def start_synod() -> Engine:
    [machine] = start_cluster(1, "--jobs", is_apart=True)
    update = f"'{SYNOD}' deploy web --image=app:TAG --min-healthy-time={WATCH}"
    create = f"{update} --isolate --port=http=8000 --stop-first"
    return Engine(machine.address, Registry(f"{machine.address}:9000", *key_pair()), create, update)


def start_swarm() -> Engine:
    machine = Machine(2, is_apart=True)
    address, storage = f"{machine.address}:5000", {"filesystem": {"rootdirectory": str(Path("blobs").resolve())}}
    Path("registry.yml").write_text(json.dumps({"version": "0.1", "storage": storage, "http": {"addr": address}}))
    start("registry", *machine.enter, packaged("docker-registry", "usr/bin/docker-registry"), "serve", "registry.yml")
    docker = start_engine("swarm", machine=machine)
    run(*docker, "swarm", "init", f"--advertise-addr={machine.address}")
    wait_for("the registry", lambda: get(address, "/v2/"))
    service = " ".join([*docker, "service"])
    settings = f"--publish=mode=host,published=8000,target=80 --update-monitor={WATCH}"
    create, update = f"{service} create --name=web {settings} IMAGE", f"{service} update --image=IMAGE web"
    return Engine(machine.address, Registry(address, "", ""), create, update)


def test() -> None:
    ours, peer = start_synod(), start_swarm()
    builder = start_engine("builder", "--bridge=none", "--iptables=false")
    user, password = key_pair()
    run(*builder, "login", f"--username={user}", "--password-stdin", ours.registry.address, input=password)
    push_base([ours.registry, peer.registry])
    Path("source").mkdir()
    Path("source/Dockerfile").write_text(f"FROM {peer.registry.address}/app:base\nCOPY index.html /app/\n")
    for engine in (ours, peer):
        release(builder, engine, engine.create, "first")
    for number, engine in enumerate([ours, peer, peer, ours] * 2):
        engine.seconds.append(release(builder, engine, engine.update, f"v{number}"))

    print("| time until | Synod, s | Docker Swarm 20.10, s | ratio (spread) |\n|---|---|---|---|")
    for index, event in enumerate(["the push has ended", "the new version answers", "the command returns"]):
        own, others = ([seconds[index] for seconds in engine.seconds] for engine in (ours, peer))
        synod, swarm = statistics.mean(own), statistics.mean(others)
        spread = f"{min(own) / max(others):.2f} to {max(own) / min(others):.2f}"
        print(f"| {event} | {synod:.2f} | {swarm:.2f} | **{synod / swarm:.2f}** ({spread}) |")


main(test)

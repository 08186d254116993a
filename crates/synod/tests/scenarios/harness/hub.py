"""A mirror of Docker Hub, with stand-ins for the official images that `examples/` names."""

import json
import os
import sys
from dataclasses import replace
from pathlib import Path

from reference.push import Registry
from scenarios.harness.base import PEERS, ROOT, get, packaged, run, start, wait_for
from scenarios.year import images

PORT = 5000
PYTHON = images.Image(
    "python:3.13-slim",
    "python3 python3-pip",
    "python3",
    8000,
    # A build has no network, so pip installs the wheels that `build` has fetched.
    script=r"""
        rm /usr/lib/python3*/EXTERNALLY-MANAGED
        printf '[global]\nno-index = true\nfind-links = /opt\n' >/etc/pip.conf
    """,
    peer="example-wheels",
)
POSTGRES = images.Image(
    "postgres:17",
    "postgresql",
    "postgres",
    5432,
    script="""
        rm -rf /var/lib/postgresql/* /usr/lib/*/libLLVM* /usr/lib/*/libz3* /usr/lib/postgresql/*/lib/bitcode
        ln -s /usr/lib/postgresql/*/bin/* /usr/local/bin
    """,
    volume="/var/lib/postgresql/data",
    stop_signal="SIGINT",
)
IMAGES = {
    "counter": [PYTHON, images.BY_NAME["redis"]],
    "wordpress": [images.BY_NAME["wordpress"], images.BY_NAME["mariadb"]],
    "shop": [PYTHON, POSTGRES],
}


def build(example: str) -> None:
    """Builds an example's images. That needs the network, so call it before `main`."""
    for image in IMAGES[example]:
        images.build(image)

    wanted = ROOT / "examples/shop/app/requirements.txt"
    fetched = PEERS / PYTHON.peer / wanted.name
    if not fetched.exists() or fetched.read_text() != wanted.read_text():
        version = run("/usr/bin/python3", "--version").split()[1]
        options = [f"--python-version={version}", "--only-binary=:all:", f"--dest={fetched.parent}"]
        # pip decides by its own version of Python whether psycopg needs typing-extensions.
        run(sys.executable, "-m", "pip", "download", *options, f"--requirement={wanted}", "typing-extensions")
        fetched.write_text(wanted.read_text())


def serve(*examples: str, host: str = "127.0.0.1") -> None:
    """Starts the mirror, and makes `synod deploy` use it."""
    address = f"{host}:{PORT}"
    storage = {"filesystem": {"rootdirectory": os.path.abspath("hub")}}
    Path("hub.yml").write_text(json.dumps({"version": "0.1", "storage": storage, "http": {"addr": address}}))
    start("hub", packaged("docker-registry", "usr/bin/docker-registry"), "serve", "hub.yml")
    wait_for("the registry", lambda: get(address, "/v2/"))

    for image in {image for example in examples for image in IMAGES[example]}:
        images.push(replace(image, tag=f"library/{image.tag}"), Registry(address, "", ""))
    os.environ["SYNOD_REGISTRY_MIRRORS"] = f"http://{address}"

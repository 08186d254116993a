"""Follows docs/guides/by-hand.md with the page's own users and rights, but without systemd."""

## needs: curl nft peers/deb/docker.io peers/deb/pebble
## test: three_machines_serve_an_application_as_the_manual_says

import os
import re
import shlex
from pathlib import Path

from scenarios.harness.base import (
    ROOT,
    STOP_AT_EXIT,
    SYNOD,
    build_image,
    main,
    run,
    start,
    start_docker,
    synod,
    wait_for,
)
from scenarios.harness.pebble import OPTIONS, point, start_pebble

PAGE = ROOT / "docs/guides/by-hand.md"
ADDRESSES = ["10.0.0.1", "10.0.0.2", "10.0.0.3"]
HOST = "shop.example.com"
COMPOSE_FILE = f"""
name: shop
services:
  web:
    build: .
    command: httpd -f -p 80 -h /run/secrets
    stop_signal: SIGKILL
    secrets: [password]
    volumes: ["./Dockerfile:/mounted:ro"]
    healthcheck: {{ test: [CMD, cat, /mounted], interval: 1s }}
    x-synod: {{ hosts: [{HOST}], certificate: auto }}
secrets:
  password: {{ environment: PASSWORD }}
"""


def start_nodes() -> None:
    synod("cluster-file", "cluster.pem")
    members = ",".join(f"n{one[-1]}=https://{one}:2380" for one in ADDRESSES)
    for address in ADDRESSES:
        run("ip", "address", "add", f"{address}/24", "dev", "lo")
        ports = {"client": 2379, "peer": 2380, "s3": 9000}
        urls = [f"--listen-{api}-urls=https://{address}:{port}" for api, port in ports.items()]
        name = f"n{address[-1]}"
        settings = [f"--name={name}", f"--initial-cluster={members}", "--listen-http-urls="]
        timing = ["--heartbeat-ms=100", "--election-ms=1000"]
        start(name, SYNOD, "server", *urls, *settings, *timing, "--cluster-file=cluster.pem")


def as_user(name: str) -> dict[str, str]:
    own = {"SYNOD_CACERT": "ca.pem", "SYNOD_CERT": f"{name}.pem", "SYNOD_KEY": f"{name}.key"}
    return {key: value for key, value in os.environ.items() if key != "SYNOD_CLUSTER_FILE"} | own


def test() -> None:
    start_nodes()
    start_pebble(3_600)
    start_docker("--bridge=none", "--iptables=false")
    os.environ["SYNOD_ENDPOINTS"] = ",".join(f"{address}:2379" for address in ADDRESSES)
    os.environ["SYNOD_CLUSTER_FILE"] = str(Path("cluster.pem").resolve())
    wait_for("the cluster", lambda: synod("object", "key"))
    for line in re.findall(
        r"^    synod ((?:role|user|admin certificate) .*)$", PAGE.read_text(), re.M
    ):
        synod(*shlex.split(line))

    token = synod("join-token", "create", "--uses", "3").strip()
    known = ("SYNOD_CLUSTER_FILE", "SYNOD_ENDPOINTS")
    alone = {key: value for key, value in os.environ.items() if key not in known}
    options = ["--name=w1", "--listen=auto"]
    STOP_AT_EXIT.append(start("worker", SYNOD, "worker", *options, env=alone | {"SYNOD_JOIN": token}))
    packaged = re.findall(r'OPTIONS="(.*)"', (ROOT / "deploy/proxy.env").read_text())
    start("proxy", SYNOD, "proxy", *packaged[0].split(), *OPTIONS, env=as_user("proxy"))
    wait_for("the DNS server", lambda: point(HOST, ADDRESSES[1]))
    wait_for("the worker", lambda: "w1" in synod("job", "nodes"))

    build_image("base", {}, "EXPOSE 80\n")
    Path("shop").mkdir()
    Path("shop/Dockerfile").write_text("FROM base\n")
    Path("shop/compose.yaml").write_text(COMPOSE_FILE)
    os.environ["PASSWORD"] = password = os.urandom(8).hex()
    assert "shop-web: start" in synod("deploy", "compose.yaml", "--dry-run", cwd="shop")
    synod("deploy", "compose.yaml", "--timeout=30", cwd="shop")
    run("curl", "--cacert", "pebble.pem", "--output", "root.pem", "https://127.0.0.1:15000/roots/0")
    resolve = [f"{HOST}:{port}:{ADDRESSES[2]}" for port in (80, 443)]
    visit = ["curl", "--fail", "--location", "--cacert", "root.pem", "--write-out", " %{scheme}"]
    visit += ["--resolve", resolve[0], "--resolve", resolve[1], f"http://{HOST}/password"]
    wait_for("the page", lambda: run(*visit).lower() == f"{password} https")
    assert "expires in" in synod("route", "certificates")
    for path in (path for path in Path("n1.synod").rglob("*") if path.is_file()):
        assert password.encode() not in path.read_bytes(), path


main(test)

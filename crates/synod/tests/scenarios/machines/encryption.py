"""On a cluster of `synod init`, no data crosses the machines' link in clear text, no port of a
container is open by accident, and no task reads a key.

The client and the commands are on the machine a, the service web is on b, and db is on c. Whatever
one of them learns from another has therefore crossed the link.
"""

## needs: curl nft systemd-nspawn peers/deb/busybox-static peers/deb/runc peers/deb/tini
## test: capture_between_machines_shows_no_data_and_tasks_read_no_key

import json
import re
import socket
import subprocess
import time
from pathlib import Path

from scenarios.harness.base import SCALE, main, wait_for
from scenarios.harness.booted import DOWNLOAD, Booted, machines
from scenarios.harness.capture import Capture

KINDS = ["request", "call", "response", "log", "secret", "upload", "file", "metric"]
MARKERS = {kind: f"marker-of-the-{kind}" for kind in KINDS}
CONTROL = "marker-of-the-control"
SYNOD_PORTS = {80, 443, 2378, 2379, 2380, 2382}
PUBLISHED_PORT = 8080
CURL = "curl --silent --show-error --fail-with-body --header 'Host: shop.example' http://127.0.0.1"
SERVE = "/bin/busybox --install -s /bin; httpd -p 8080 -h /www; exec httpd -f -p 80 -h /www"
COMPOSE_FILE = f"""
name: shop
x-box: &box
  image: busybox:1
  pull_policy: never
  command: [/bin/busybox, sh, -c, "{SERVE}"]
  stop_signal: SIGKILL
services:
  web:
    <<: *box
    volumes: ["./web:/www:ro"]
    secrets: [token]
    environment: {{ SYNOD_METRICS: /metrics.txt }}
    deploy:
      update_config: {{ monitor: 1s }}
      placement: {{ constraints: [node.hostname == b] }}
    x-synod: {{ hosts: [shop.example], port: 80, check_path: /index.html }}
  db:
    <<: *box
    volumes: ["./db:/www:ro"]
    ports: ["{PUBLISHED_PORT}:8080"]
    deploy:
      update_config: {{ monitor: 1s }}
      placement: {{ constraints: [node.hostname == c] }}
secrets:
  token: {{ file: ./token }}
"""
CGI = "#!/bin/sh\nprintf 'Content-Type: text/plain\\r\\n\\r\\n'\n"
FILES = {
    "compose.yaml": COMPOSE_FILE,
    "token": MARKERS["secret"],
    "web/index.html": MARKERS["file"],
    "web/metrics.txt": f'# TYPE orders gauge\norders{{kind="{MARKERS["metric"]}"}} 1\n',
    "web/cgi-bin/order": f"""{CGI}echo $QUERY_STRING $REMOTE_ADDR
cat /run/secrets/token
wget -qO- http://db/cgi-bin/echo?{MARKERS["call"]}
echo {MARKERS["log"]} >&2
""",
    "web/cgi-bin/upload": f"{CGI}head -c $CONTENT_LENGTH\n",
    "web/cgi-bin/slow": f"{CGI}echo began >&2; sleep 5; echo finished\n",
    "db/index.html": CONTROL,
    "db/cgi-bin/echo": f"{CGI}echo $QUERY_STRING {MARKERS['response']}\n",
}


def set_up(a: Booted, b: Booted, c: Booted) -> None:
    token = re.findall(r"^ +synod join (\S+)$", a.run(f"{DOWNLOAD} init --yes"), re.MULTILINE)[0]
    for machine in (b, c):
        machine.run(f"{DOWNLOAD} join --yes {token}")
    a.push_busybox("busybox", "1")
    for name, text in FILES.items():
        a.write(f"/root/{name}", text)
    output = a.run("chmod +x */cgi-bin/* && synod deploy compose.yaml")
    assert re.findall(r"published as (\d+)", output) == [str(PUBLISHED_PORT)], output


def instance(member: Booted, service: str) -> tuple[int, int]:
    """Returns the registered port of a service's instance, and the port of its relay."""
    record = json.loads(member.run(f"synod get synod/service/{service}/ --prefix --print-value-only"))
    (relay,) = re.findall(r"synod-relay=(\d+)/", " ".join(record["tags"]))
    return int(record["address"].split(":")[1]), int(relay)


def send_markers(a: Booted, c: Booted) -> None:
    page = wait_for("the route", lambda: a.run(f"{CURL}/cgi-bin/order?{MARKERS['request']}"))
    page += a.run(f"{CURL}/")
    subnets = {node["node"]: node["subnet"] for node in json.loads(a.run("synod network --output json"))["nodes"]}
    router = subnets["a"].replace(".0/23", ".1")
    assert router in page, f"the container does not see the address of the balancer's router: {page}"
    upload = f"{MARKERS['upload']}\n" * 100_000
    Path("share/data").write_text(upload)
    echoed = a.run(f"{CURL}/cgi-bin/upload --header Expect: --data-binary @/mnt/data")
    assert echoed == upload, f"{len(echoed)} of {len(upload)} bytes"
    logs = wait_for("the log", lambda: a.run("synod logs shop/web | grep marker"))
    series = wait_for("a scrape", lambda: a.run("synod query orders | grep marker"), 90)
    missing = [kind for kind in KINDS if MARKERS[kind] not in page + echoed + logs + series]
    assert not missing, f"{missing}: {page}"
    assert a.run(f"curl --silent {c.address}:{PUBLISHED_PORT}") == CONTROL


def check_capture(capture: Capture, a: Booted, c: Booted) -> None:
    encrypted, clear = capture.servers(is_tls=True), capture.servers(is_tls=False)
    print(f"{sum(map(len, capture.frames))} bytes in {len(capture.opened)} connections")
    assert capture.has(CONTROL), "the capture does not see clear text"
    seen = [kind for kind in KINDS if capture.has(MARKERS[kind])]
    assert not seen, seen
    assert clear == {(a.address, (c.address, PUBLISHED_PORT))}, clear
    # Nothing needs a port of a relay.
    assert {port for _, (_, port) in encrypted} <= SYNOD_PORTS, encrypted


def answer_to_request(machine: Booted, port: int) -> bytes | None:
    """Returns what a port answers to HTTP, or None if it is closed."""
    try:
        with socket.create_connection((machine.address, port), 10 * SCALE) as stream:
            stream.sendall(b"GET /index.html HTTP/1.0\r\nHost: shop.example\r\n\r\n")
            return stream.recv(100)
    except ConnectionRefusedError:
        return None
    except ConnectionResetError:
        return b""


def check_ports(cluster: list[Booted], relays: dict[str, int], private_port: int) -> None:
    for machine in cluster:
        name = machine.host_name
        sockets = [line.split()[4].rsplit(":", 1) for line in machine.run("ss -Hltun").splitlines()]
        ports = {int(port) for host, port in sockets if host != "127.0.0.1"}
        print(f"{name} has these open ports: {sorted(ports)}")
        own = {"a": set(), "b": {relays["b"]}, "c": {relays["c"], PUBLISHED_PORT}}[name]
        assert ports == SYNOD_PORTS | own
        assert name == "a" or answer_to_request(machine, relays[name]) == b""
    assert answer_to_request(cluster[1], private_port) is None
    assert cluster[1].run(f"{CURL}:{private_port}/") == cluster[1].run(f"{CURL}/") == MARKERS["file"]


def check_tasks(a: Booted) -> None:
    run = "synod job run --where node=a"
    script = "id -un && echo ok >file && cat file"
    assert a.run(f"{run} --command sh -c '{script}'").split() == ["synod-task", "ok"]
    node, worker = a.run("systemctl show -P MainPID synod synod-container-worker").split()
    paths = ["/etc/synod/cluster.pem", f"/proc/{node}/root/etc/synod/cluster.pem", "/var/lib/synod/."]
    paths += ["/var/lib/synod-proxy/identity/balancer.key", f"/proc/{worker}/cwd/identity/worker.key"]
    paths += ["/var/lib/synod-container-worker/identity/worker.key"]
    readable = f"for path in {' '.join(paths)}; do if test -r $path; then echo $path; fi; done"
    assert a.run(readable).split() == paths
    assert a.run(f"{run} --command sh -c '{readable}'") == ""
    a.refuses(f"{run} --run-as root --command id", "runs programs only as synod-task")
    # Only an isolated container's program is process 1.
    image = "--image busybox:1 --command /bin/busybox sh -c 'echo $$'"
    assert a.run(f"{run} {image}") == "1\n"
    assert a.run(f"{run} --application tools {image}") == "1\n"


def check_rotation(a: Booted, b: Booted) -> None:
    """Each request needs a new connection to the relay of web, and none fails."""
    a.run("synod secrets rotate")
    deadline, remaining = time.monotonic() + 60 * SCALE, 20
    while remaining:
        assert MARKERS["response"] in a.run(f"{CURL}/cgi-bin/order")
        remaining -= bool(b.run("find /var/lib/synod-container-worker/jobs -name relay-key"))
        assert time.monotonic() < deadline, "the relay gets no new key"


def check_drain(a: Booted) -> None:
    with subprocess.Popen(a.command(f"{CURL}/cgi-bin/slow"), stdout=subprocess.PIPE) as request:
        wait_for("the request", lambda: a.run("synod logs shop/web | grep began"))
        a.run("synod job stop shop-web")
        assert request.communicate()[0] == b"finished\n"


def test() -> None:
    with machines("a", "b", "c") as cluster:
        a, b, c = cluster
        capture = Capture()
        set_up(a, b, c)
        send_markers(a, c)
        capture.stop()
        (private_port, web), (_, db) = instance(a, "shop-web"), instance(a, "shop-db")
        relays = {"b": web, "c": db}
        check_capture(capture, a, c)
        check_ports(cluster, relays, private_port)
        check_tasks(a)
        check_rotation(a, b)
        check_drain(a)


main(test)

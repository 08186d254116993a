"""On machines of `synod init`, files that publish 80, 443 and 9000 run, conflicts are refused in the plan,
a planned restart fails no request, and a route's options hold.
"""

## needs: curl nft systemd-nspawn peers/deb/busybox-static peers/deb/runc peers/deb/tini
## test: published_ports_become_routes_and_planned_restarts_fail_no_request

import os
import socket
import ssl
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress

from scenarios.harness.base import SCALE, main, run, wait_for
from scenarios.harness.booted import Booted, machines, phase
from scenarios.harness.founding import found

#: Each port answers with the application's name and its own number. The program needs 2 s to start.
PROGRAM = """/bin/busybox --install -s /bin; sleep 2
mkdir -p /www/cgi-bin; echo $NAME 80 >/www/index.html
printf '#!/bin/sh\\nsleep $QUERY_STRING; echo Content-Type: text/plain; echo; echo done' >/www/cgi-bin/work
chmod +x /www/cgi-bin/work
for port in 22 443 9000; do nc -ll -p $port -e sh -c "echo $NAME $port; cat >/dev/null" & done
httpd -f -p 80 -h /www
"""
#: The user ann with the password "U*U", from the test vectors of bcrypt.
USER = "ann:$2a$05$CCCCCCCCCCCCCCCCCCCCC.E5YPO9kmyuRGyh0XouQYb4YMJKvyOeW"
LOGIN = ("--user", "ann:U*U")
AS_TEAM = "SYNOD_CREDENTIAL=$(cat credential) "
GIT_PORTS = "'2222:22', '443:443', '80:80', '9000:9000'"


def deployment(machine: Booted, name: str, ports: str, settings: str = "", version: int = 1) -> str:
    """Writes an application's file, and returns the command that deploys it."""
    text = f"""
name: {name}
services:
  web:
    image: busybox:1
    pull_policy: never
    command: [/bin/busybox, sh, /program]
    environment: {{ NAME: {name}, VERSION: {version} }}
    volumes: ["./program:/program:ro", "data:/data"]
    stop_signal: SIGKILL
    ports: [{ports}]
    deploy: {{ update_config: {{ monitor: 1s }} }}
    x-synod: {{ {settings.replace("$", "$$")} }}
volumes:
  data:
"""
    machine.write(f"/root/{name}/compose.yaml", text)
    machine.write(f"/root/{name}/program", PROGRAM)
    return f"synod deploy {name}/compose.yaml 2>&1"


def request(machine: Booted, host: str, *options: str, path: str = "/") -> str:
    """Returns the body and the status."""
    curl = ["curl", "-sS", "--noproxy", "*", "-m", "120", "-w", "%{http_code}", "-H", f"Host: {host}"]
    return " ".join(run(*curl, *options, f"http://{machine.address}{path}", check=False).split())


def greeting(machine: Booted, port: int, name: str | None = None) -> str:
    """Returns the answer to a ClientHello, or nothing if the port is closed."""
    hello = ssl.MemoryBIO()
    client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).wrap_bio(ssl.MemoryBIO(), hello, server_hostname=name or machine.address)
    with suppress(ssl.SSLWantReadError):
        client.do_handshake()
    with suppress(ConnectionError), socket.create_connection((machine.address, port), 15 * SCALE) as stream:
        stream.sendall(hello.read())
        return stream.recv(100).decode(errors="replace").strip()
    return ""


def expect(found: object, expected: object) -> None:
    assert found == expected, f"{found!r} instead of {expected!r}"


def set_up(a: Booted, b: Booted) -> None:
    found(a, b)
    expect([a.s3_port(), b.s3_port()], [2382, 2382])
    a.push_busybox("busybox", "1")
    a.run("synod role grant-application team shop --host shop.test --image busybox")
    a.run("synod user add bob --no-password && synod user grant-role bob team")
    a.run("synod credential create bob --for bob >credential")


def check_ports(a: Booted, b: Booted) -> None:
    a.refuses(AS_TEAM + deployment(a, "shop", "'80:80'"), "grant-application ROLE shop --host")
    said = a.run(deployment(a, "git", GIT_PORTS, "every_machine: [2222]"))
    assert all(f"port {port} of every machine" in said for port in (80, 443, 2222)), said
    print(a.run(AS_TEAM + deployment(a, "shop", "'80:80', '443:443'", "hosts: [shop.test]")))
    for machine in (a, b):
        expect([request(machine, host) for host in (machine.address, "shop.test")], ["git 80 200", "shop 80 200"])
        expect([greeting(machine, 443, name) for name in (None, "any.test", "shop.test")], ["git 443", "git 443", "shop 443"])
        expect(greeting(machine, 2222), "git 22")
        expect(greeting(machine, 443, "wiki.test")[0], "\x15")
    expect({greeting(machine, 9000) for machine in (a, b)}, {"git 9000", ""})
    assert "git-web: unchanged" in a.run("synod deploy git/compose.yaml --dry-run")


def check_conflicts(a: Booted) -> None:
    for user, name, ports, settings, reason in [
        ("", "new", "'80:80'", "", "is the default"),
        ("", "new", "'2382:80'", "", "port 2382 is in use on a, b"),
        ("", "new", "'127.0.0.1:80:80'", "", "port 80 is in use on a, b"),
        ("", "new", "'2222:22'", "", "every machine serves port 2222"),
        ("", "new", "'443:443'", "hosts: [wiki.test]", "wiki.test is routed to"),
        ("", "new", "'80:80'", "hosts: [new.test], allow: null", "at least one"),
        ("", "new", "'443:443', '8443:443'", "hosts: [new.test], allow: 10.0.0.1", "would bypass"),
        (AS_TEAM, "shop", "'443:443'", "", "is the default"),
        (AS_TEAM, "shop", "'443:443'", "hosts: [wiki.test]", "does not belong"),
        (AS_TEAM, "shop", "'2222:22'", "", "belongs to another application"),
        (AS_TEAM, "shop", "'9000:22'", "every_machine: [9000]", "belongs to another application"),
        (AS_TEAM, "shop", "'8404:22'", "every_machine: [8404]", "a program listens there"),
    ]:
        a.refuses(f"{user}{deployment(a, name, ports, settings)} --dry-run", reason)
    a.run(deployment(a, "new", "'5353:22', '5353:22/udp'", "every_machine: 5353") + " --dry-run")
    for route in ("'*'", "tls:wiki.test", "tcp:2222", "tcp:2223"):
        a.refuses(f"{AS_TEAM}synod route set {route} shop-web", "must all belong")


@contextmanager
def traffic(cluster: list[Booted]) -> Iterator[None]:
    """Posts to the default application through each machine, and requires that every request succeeds."""
    done = threading.Event()

    def visit(machine: Booted) -> list[tuple[float, str]]:
        results = []
        while not done.wait(0.2):
            began = time.monotonic()
            answer = request(machine, "any.test", "--data", "order", path="/cgi-bin/work?0")
            results.append((time.monotonic() - began, answer))
        return results

    with ThreadPoolExecutor() as pool:
        visitors = pool.map(visit, cluster)
        try:
            yield
        finally:
            done.set()
        results = [result for visitor in visitors for result in visitor]
    phase(f"{len(results)} requests, of which the slowest took {max(results)[0]:.1f} s")
    expect([result for result in results if result[1] != "done 200"], [])


def check_restarts(a: Booted, b: Booted) -> None:
    other = "b" if greeting(a, 9000) else "a"
    with traffic([a, b]):
        for version in range(int(os.environ.get("TEST_DEPLOYMENTS", "2"))):
            a.run(deployment(a, "git", GIT_PORTS, "every_machine: [2222]", version + 2))
        a.run("synod restart git/web")
        a.run(f"synod volume move git_data {other}")
    expect([greeting(machine, 2222) for machine in (a, b)], ["git 22"] * 2)
    a.run("synod stop git/web")
    expect(request(a, "any.test", "-m", "20"), "synod proxy: Service Unavailable 503")
    a.run("synod application remove git --volumes --yes")
    wait_for("the port to close", lambda: ":2222 " not in b.run("ss -ltn"))


def check_options(a: Booted, b: Booted) -> None:
    expect([request(b, "wiki.test")[-3:], request(b, "www.wiki.test")[-3:]], ["401", "308"])
    a.run("synod route set wiki.test wiki-web --allow 10.0.0.0/8")
    wait_for("the addresses", lambda: request(b, "wiki.test", *LOGIN).endswith("403"))
    a.refuses("synod route set wiki.test/open wiki-web", "without the users or addresses")
    a.run("synod route set wiki.test wiki-web --unset allow")
    wait_for("the open route", lambda: request(b, "wiki.test", *LOGIN) == "wiki 80 200")
    expect(request(b, "wiki.test")[-3:], "401")
    a.run(f"{AS_TEAM}synod route set shop.test shop-web --rate-limit 1/h")
    wait_for("the rate limit", lambda: request(b, "shop.test").endswith("429"))
    restrict = AS_TEAM + "synod route set {} shop-web --allow 10.0.0.1"
    a.refuses(restrict.format("shop.test"), "the route tls:shop.test would reach")
    a.run(f"{restrict.format('tls:shop.test')} && {restrict.format('shop.test')}")
    wait_for("the restricted TLS route", lambda: greeting(b, 443, "shop.test") == "")
    a.refuses(deployment(a, "shop", "'80:80'", "hosts: [shop.test, shop.test/api]"), "the route shop.test/api would reach")
    assert "`basic_auth` is removed" in a.run(deployment(a, "wiki", "'80:80'", "hosts: [wiki.test]") + " --dry-run")
    print(a.run("synod route list; synod ps"))


def test() -> None:
    with ThreadPoolExecutor() as pool, machines("a", "b") as (a, b):
        set_up(a, b)
        options = f"timeout: 2m, redirect_to: wiki.test, allow: [198.18.0.0/24], basic_auth: ['{USER}'], rate_limit: 50/s"
        a.run(deployment(a, "wiki", "'80:80'", f"hosts: [wiki.test, www.wiki.test], {options}"))
        late = pool.submit(request, a, "wiki.test", *LOGIN, path="/cgi-bin/work?90")
        phase("ports")
        check_ports(a, b)
        phase("conflicts")
        check_conflicts(a)
        phase("options")
        check_options(a, b)
        phase("restarts")
        check_restarts(a, b)
        expect(late.result(), "done 200")
        phase("stopped balancers")
        for machine in (a, b):
            machine.run("systemctl stop synod-proxy")
        plan = deployment(a, "new", "'80:80'") + " --dry-run || true"
        wait_for("the refusal", lambda: "stopped on a, b" in a.run(plan), 60)


main(test)

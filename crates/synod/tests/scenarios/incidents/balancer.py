"""scenarios.incidents.balancer SYNOD PEERS [refusal,log,teams]: a balancer refuses when it cannot serve, and logs what it serves."""

## needs: curl
## test: balancer_logs_requests_and_refuses_when_it_cannot_serve

import json
import signal
import socket
import sys
import time
import traceback
from pathlib import Path
from typing import Any

from scenarios.harness.base import SYNOD, Machine, get, main, run, start, start_cluster, synod, wait_for
from scenarios.harness.users import add_team, enable_passwords
from scenarios.incidents.site import deploy_site

PUBLIC = "127.0.0.1:80"


class Balancer:
    def __enter__(self) -> None:
        self.process = start("balancer", SYNOD, "proxy", f"--public-listen={PUBLIC}")

    def __exit__(self, *_: object) -> None:
        self.process.terminate()
        self.process.wait(60)


def metric(name: str) -> float:
    lines = get("127.0.0.1:8404", "/metrics").splitlines()
    return next(float(line.split()[1]) for line in lines if line.startswith(f"synod_proxy_{name} "))


def is_refused() -> bool:
    try:
        socket.create_connection(("127.0.0.1", 80), 5).close()
    except ConnectionRefusedError:
        return metric("refusing") == 1
    return False


def visit(application: str, path: str = "/page") -> None:
    wait_for(f"{application}{path}", lambda: get(PUBLIC, path, f"{application}.example") == "", 60)


def logged(application: str, path: str, *options: str) -> list[Any]:
    lines = synod("logs", application, "--access", f"--grep=path={path}", "--output=json", *options)
    return [json.loads(line) for line in lines.splitlines()]


def refusal(machine: Machine) -> None:
    try:
        run("ip", "link", "set", machine.name, "down")
        with Balancer():
            wait_for("a refusal before the routes", is_refused)
            run("ip", "link", "set", machine.name, "up")
            visit("shop")
            print("the node freezes, and the instances go on")
            machine.node.send_signal(signal.SIGSTOP)
            until = time.monotonic() + 14
            while time.monotonic() < until:
                assert not is_refused()
                time.sleep(0.5)
            assert metric("table_age_seconds") > 10
            visit("shop", "/meanwhile")
            print("the instances are cut off too")
            run("ip", "link", "set", machine.name, "down")
            wait_for("a refusal", is_refused)
            assert "refusing public connections" in Path("balancer.log").read_text()
            run("ip", "link", "set", machine.name, "up")
            visit("shop")
            machine.node.send_signal(signal.SIGCONT)
            wait_for("the line from the outage", lambda: logged("shop", "/meanwhile"), 60)
    finally:
        run("ip", "link", "set", machine.name, "up")
        machine.node.send_signal(signal.SIGCONT)


def log(_: Machine) -> None:
    synod("route", "set", "blog.example", "blog-web", "--access-log=off")
    with Balancer():
        visit("shop")
        follower = start("follower", SYNOD, "logs", "shop", "--access", "--follow")
        visit("blog", "/quiet")
        visit("shop", "/Error?token=secret")
        (line,) = wait_for("the line", lambda: [one for one in logged("shop", "/Error") if one["status"] == 200], 40)
        assert (line["client"], line["path"], line["instance"], line["service"]) == ("127.0.0.1", "/Error", "0@n1", "web"), line
        visit("shop", "/last")
    wait_for("the line before the exit", lambda: "/last" in Path("follower.log").read_text())
    follower.kill()
    followed = Path("follower.log").read_text()
    assert followed.count("/Error status=200") == 1 and "secret" not in followed and "synod-probe" not in followed, followed
    assert not logged("blog", "/quiet") and "/Error" not in synod("logs", "shop")


def teams(_: Machine) -> None:
    enable_passwords()
    ann, bob = add_team("ann"), add_team("bob")
    synod("role", "grant-application", "ann", "shop")
    synod("role", "grant-application", "bob", "blog")
    with Balancer():
        visit("shop", "/private")
        wait_for("the team's line", lambda: logged("shop", "/private", ann), 40)
    url = "http://198.18.0.1:2379/synod/job/archive?job=shop-web@access"
    for expected, *options in (("200", "-uann:ann"), ("403", "-ubob:bob"), ("403", "-uann:ann", "-d1 1 line")):
        answer = run("curl", "-s", "-w%{http_code}", *options, url)
        assert answer.endswith(expected), (options, answer)
    print("a deleted user stops following")
    follower = start("revoked", SYNOD, "logs", "shop", "--access", "--follow", ann)
    wait_for("the follower", lambda: "/private" in Path("revoked.log").read_text())
    synod("user", "delete", "ann")
    assert follower.wait(30) != 0
    print("the name passes to another team")
    synod("application", "remove", "shop", "--yes")
    deploy_site("shop")
    synod("role", "grant-application", "bob", "shop")
    assert logged("shop", "/private") and not logged("shop", "/private", bob)


def test() -> None:
    (machine,) = start_cluster(1, "--jobs", "--job-offer=cores=4,memory=4GiB", "--bcrypt-cost=4", is_apart=True)
    for application in ("shop", "blog"):
        deploy_site(application)
    failed = []
    for phase in (log, refusal, teams):
        if len(sys.argv) > 3 and phase.__name__ not in sys.argv[3].split(","):
            continue
        print(f"--- {phase.__name__}")
        try:
            phase(machine)
        except Exception:
            traceback.print_exc()
            print(Path("balancer.log").read_text()[-3000:])
            failed.append(phase.__name__)
    assert not failed, failed


main(test)

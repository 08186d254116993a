"""lifecycle.py SYNOD PEERS NAME...: plays the second day of small applications under Docker and Synod.

A scenario is a generator, which yields what a user would see. Synod has three machines.
"""

## needs: iptables nft peers/compose-env/bin/docker-compose peers/deb/busybox-static peers/deb/containerd peers/deb/docker-registry peers/deb/docker.io peers/deb/runc
## test: services_start_and_restart_as_under_docker upstream start_period restarts migration failing_check
## test: services_are_updated_as_under_docker port alone moving_tag
## test: services_use_their_machine_as_under_docker live_directories loopback devices overlap

import json
import os
import stat
import sys
from collections.abc import Iterator
from pathlib import Path

from scenarios.harness.base import (
    Machine,
    get,
    main,
    packaged,
    run,
    start,
    start_cluster,
    start_docker,
    synod,
    wait_for,
)
from scenarios.harness.boxes import IDLE, Service, after, box, check, push_box, serve
from scenarios.harness.engines import ORIGIN, Docker, Engine, Synod

WGET = packaged("busybox-static", "bin/busybox"), "wget", "-qO-"


def upstream(app: Engine) -> Iterator[object]:
    """The proxy declares no dependency, and exits until its upstream answers."""
    proxy = box(f"wget -qO /index.html app || exit 1; {serve('/')}", restart="always")
    app.up(
        {
            "db": box(f"sleep 15; touch /up; {IDLE}", healthcheck=check("test -e /up")),
            "app": box(f"echo app >/index.html; {serve('/')}", depends_on=after(db="healthy")),
            "proxy": proxy | {"healthcheck": check("wget -qO- 127.0.0.1")},
        }
    )
    yield wait_for("the proxy", lambda: app.exec("proxy", "wget -qO- 127.0.0.1"), 90)


def start_period(app: Engine) -> Iterator[object]:
    """SLOW_START_S=330 outlasts the usual deadline of a rollout."""
    for release, seconds in enumerate(["1", os.environ.get("SLOW_START_S", "8")]):
        healthcheck = check("test -e /index.html", retries=1, start_period="15m")
        db = box(f"sleep {seconds}; echo {release} >/index.html; {serve('/')}", healthcheck=healthcheck)
        app.up({"db": db, "web": box(f"echo {release}; {IDLE}", depends_on=after(db="healthy"))})
        yield wait_for("the database", lambda: app.exec("web", "wget -qO- db"))


def port(app: Engine) -> Iterator[object]:
    places = set()
    for release in "123":
        (app.directory / "index.html").write_text(release)
        web = box(serve("/www"), "./index.html:/www/index.html:ro", ports=["8080:80"])
        # Each new neighbour changes which machine is the emptiest.
        app.up({"web": web} | {f"idle{n}": box(IDLE) for n in range(2 * int(release) - 2)})
        [(machine, page)] = wait_for("the port", lambda: app.answers(8080)).items()
        places.add(machine)
        yield page, len(places)


def restarts(app: Engine) -> Iterator[object]:
    def counted(name: str, script: str, **settings: object) -> Service:
        return box(f"echo run >>/runs/{name}; {script}", f"{app.outside}:/runs", **settings)

    second_time = "test $(wc -l </runs/{}) = 2"
    services = {
        "seed": counted("seed", "true", restart="no"),
        "broken": counted("broken", "false", restart="no"),
        "limited": counted("limited", "false", restart="on-failure:2"),
        "flaky": counted("flaky", second_time.format("flaky"), restart="on-failure"),
        "swarm": counted("swarm", "true", deploy={"restart_policy": {"condition": "none"}}),
    }
    app.up(services | {"server": box(serve("/"), restart="no"), "client": box(IDLE)}, check=False)
    for name in services:
        wait_for(f"the end of {name}", lambda name=name: app.state(name) == "exited", 60)  # type: ignore[misc]
    yield wait_for("the server", lambda: app.exec("client", "wget -qO- server/etc/hostname | wc -l"))
    yield {name: (app.outside / name).read_text().count("run") for name in services}


def migration(app: Engine) -> Iterator[object]:
    store = "nc -ll -p 81 -e touch /data/schema &"
    migrate = box("until wget -qO- db/schema; do nc db 81; sleep 1; done", depends_on=["db"])
    services = {
        "db": box(f"{store} {serve('/data')}", "data:/data"),
        "migrate": migrate,
        "web": box(IDLE, depends_on=after(migrate="completed_successfully")),
    }
    for volume, runs in [("first", True), ("first", False), ("second", True)]:
        # Synod refuses to start empty where Docker has data of that name.
        name = f"migration_{volume}_{type(app).__name__.lower()}"
        said = app.up(services, top={"volumes": {"data": {"name": name}}})
        assert isinstance(app, Docker) or ("migrate: finished" in said) == runs, said
        yield app.exec("db", "ls /data")


def moving_tag(app: Engine) -> Iterator[object]:
    for release in "12":
        push_box(ORIGIN, release=release)
        app.up({"web": box(IDLE, pull_policy="always")})
        yield app.exec("web", "echo $RELEASE")


def failing_check(app: Engine) -> Iterator[object]:
    api = box(f"echo api >/index.html; {serve('/')}", healthcheck=check("test ! -e /sick", retries=1))
    app.up({"api": api, "web": box(IDLE, depends_on=after(api="healthy"))})
    app.exec("api", "touch /sick")
    wait_for("the check's failure", lambda: app.state("api") == "unhealthy")
    yield app.exec("web", "for try in 1 2 3; do sleep 1; wget -qO- api; done")


def live_directories(app: Engine) -> Iterator[object]:
    data, inbox = app.directory / "pgdata", app.directory / "consume"
    for directory in (data, inbox):
        directory.mkdir()
        os.chown(directory, 70, 71)
    (data / "base").write_bytes(bytes(300 << 20))
    live = {"x-synod": {"host_paths": {"./pgdata": None, "./consume": None}}}
    said = app.up({"db": box(IDLE, "./pgdata:/data", "./consume:/consume")}, top=live)
    (inbox / "scan").write_text("letter")
    yield app.exec("db", "stat -c '%n %u:%g' /data /consume; wc -c /data/base; mv /consume/scan /data")
    if isinstance(app, Synod):
        assert f"in no backup: {data}, {inbox}" in said, said
        synod("backup", "key", "backup.key")
        warned = synod("backup", "create", "--to", "backups", "--key-file=backup.key", check=False)
        assert f"{data} is not in the backup" in warned, warned
    app.down()
    yield (data / "scan").read_text(), os.listdir(inbox), data.stat().st_uid


def loopback(app: Engine) -> Iterator[object]:
    """The proxy on the host network reaches the port, and no other machine does."""
    proxy = f"until wget -qO /index.html 127.0.0.1:8081; do sleep 1; done; {serve('/', 8082)}"
    web = box(f"echo web >/index.html; {serve('/')}", ports=["127.0.0.1:8081:80"])
    healthcheck = check("wget -qO- 127.0.0.1:8082")
    app.up({"web": web, "proxy": box(proxy, network_mode="host", healthcheck=healthcheck)})
    yield wait_for("the port", lambda: run(*app.home.enter, *WGET, "127.0.0.1:8081"))
    yield wait_for("the proxy", lambda: app.answers(8082)) == {app.home.name: "web\n"}
    yield isinstance(app, Docker) or not app.answers(8081)


def devices(app: Engine) -> Iterator[object]:
    # The number is for local use, so no driver answers. The error tells whether opening it is allowed.
    os.mknod(app.outside / "own", stat.S_IFCHR | 0o640, os.makedev(60, 1))
    app.up({"web": box(IDLE, devices=["/dev/zero:/dev/source", f"{app.outside}/own:/dev/own:r"])})
    yield app.exec("web", "head -c 3 /dev/source | wc -c; stat -c '%t:%T %a' /dev/own")
    yield app.exec("web", "cat /dev/own 2>&1; (echo >/dev/own) 2>&1; true")


def overlap(app: Engine) -> Iterator[object]:
    (app.directory / "site").mkdir()
    (app.directory / "site/index.html").write_text("home")
    (app.directory / "data").mkdir()
    writer = box(IDLE, "./data:/data", "./site/uploads:/uploads")
    app.up({"app": writer})
    services = {"app": writer, "proxy": box(IDLE, "./site:/site:ro")}
    app.up(services | {"tool": box(IDLE, "./work:/work"), "mail": box(IDLE, "./work/out:/out")})
    app.exec("app", "echo photo >/uploads/a")
    app.exec("tool", "echo letter >/work/out/b")
    yield app.exec("proxy", "cat /site/index.html /site/uploads/a"), app.exec("mail", "cat /out/b")


def alone(app: Engine) -> Iterator[object]:
    def release(number: str, *only: str) -> list[str]:
        idle = box(IDLE, environment={"NUMBER": number})
        app.up({"db": idle, "web": idle | {"depends_on": ["db"]}, "other": idle}, *only)
        return [app.exec(name, "echo $NUMBER") for name in ("db", "web")]

    yield release("1", "web"), app.state("other")
    yield release("2", "--no-deps", "web"), app.state("other")


def test() -> None:
    settings = {"version": 0.1, "storage": {"filesystem": {"rootdirectory": "origin"}}, "http": {"addr": ORIGIN}}
    Path("origin.yml").write_text(json.dumps(settings))
    start("origin", packaged("docker-registry", "usr/bin/docker-registry"), "serve", "origin.yml")
    wait_for("the registry", lambda: get(ORIGIN, "/v2/"))
    push_box(ORIGIN)
    machines = start_cluster(3, "--jobs", "--job-offer=cores=4,memory=8GiB", is_apart=True)
    start_docker()
    # With `br_netfilter` loaded, Docker's policy would drop the packets between the machines.
    run("iptables", "--append", "FORWARD", "--in-interface", "lan", "--out-interface", "lan", "--jump", "ACCEPT")
    local = Machine(1, is_apart=False)
    for name in sys.argv[3:]:
        seen = []
        for app in (Docker(name, [local], local), Synod(name, machines, machines[1])):
            seen.append(list(globals()[name](app)))
            print(f"{name} under {type(app).__name__}: {seen[-1]}")
            app.down()
        assert seen[0] and seen[0] == seen[1], f"{name}: Synod differs from Docker"


main(test)

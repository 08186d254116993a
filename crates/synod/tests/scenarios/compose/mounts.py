"""mounts.py SYNOD PEERS [CASE...]: containers see the same files in their mounts under Docker and under Synod."""

## needs: iptables nft sqlite3 peers/compose-env/bin/docker-compose peers/deb/busybox-static peers/deb/containerd peers/deb/docker-registry peers/deb/docker.io peers/deb/runc
## test: each_kind_of_mount_shows_what_it_shows_under_docker service job database dockers_data

import json
from collections.abc import Callable, Iterator
from functools import partial, wraps
from pathlib import Path

from scenarios.harness.base import Machine, get, main, packaged, start, start_cluster, start_docker, synod, wait_for
from scenarios.harness.boxes import IDLE, Service, after, box, push_box
from scenarios.harness.cases import run_cases
from scenarios.harness.engines import ORIGIN, Docker, Engine, Synod
from scenarios.harness.sqlite import HOLDER, SQLITE, query

#: It declares `VOLUME /declared`.
IMAGE = f"{ORIGIN}/box:declared"
MOUNTS = [
    "./file:/file",
    "./blank:/blank",
    "./edited:/edited",
    "./filled:/filled",
    "./empty:/empty",
    "./missing:/missing",
    "./setting:/setting:ro",
    "./pages:/pages:ro",
    "named:/named",
    "/anonymous",
]
FILES = ["/file", "/blank", "/edited", "/setting"]
WRITABLE_DIRECTORIES = ["/filled", "/empty", "/missing", "/named", "/anonymous", "/declared"]
LIST = f"for file in {' '.join(FILES)} $(find /pages {' '.join(WRITABLE_DIRECTORIES)} -type f | sort); do echo $file $(cat $file); done"
TOP: Service = {"volumes": {"named": {}, "reports": {}}}


def write(app: Engine, files: dict[str, str]) -> None:
    for name, text in files.items():
        (app.directory / name).parent.mkdir(exist_ok=True)
        (app.directory / name).write_text(text)


def check_out(app: Engine) -> None:
    names = ["file", "edited", "setting", "pages/index", "filled/theirs", "filled/mine", "filled/old", "filled/cache"]
    write(app, dict.fromkeys(names, "first\n") | {"blank": ""})
    (app.directory / "empty").mkdir()


def edit(app: Engine) -> None:
    write(app, dict.fromkeys(["edited", "setting", "pages/index", "filled/mine", "filled/new/page", "empty/new"], "second\n"))
    (app.directory / "filled/old").unlink()


def writes(word: str) -> str:
    files = ["/file", "/blank", "/filled/theirs", *(f"{directory}/log" for directory in WRITABLE_DIRECTORIES)]
    return f"rm -f /filled/cache; for file in {' '.join(files)}; do echo {word} >>$file; done"


def service(app: Engine) -> Iterator[object]:
    def up(release: str) -> None:
        app.up({"app": box(IDLE, *MOUNTS, image=IMAGE, environment={"NUMBER": release})}, top=TOP)

    check_out(app)
    up("1")
    app.exec("app", writes("one"))
    app.restart("app")
    yield app.exec("app", LIST)

    edit(app)
    up("1")
    app.exec("app", writes("two"))
    yield app.exec("app", LIST)

    up("2")
    yield app.exec("app", LIST)
    yield app.exec("app", "for file in /file /blank; do echo new >/new; mv /new $file || echo busy; done 2>/dev/null")


def job(app: Engine) -> Iterator[object]:
    def up(word: str) -> str:
        task = box(f"{writes(word)}; ({LIST}) >/reports/last", *MOUNTS, "reports:/reports", image=IMAGE)
        reader = box(IDLE, "reports:/reports", depends_on=after(task="completed_successfully"))
        app.up({"task": task, "reader": reader}, top=TOP)
        return app.exec("reader", "cat /reports/last")

    check_out(app)
    yield up("one")
    edit(app)
    yield up("two")


def database(app: Engine) -> Iterator[object]:
    write(app, {"app.db": ""})
    app.up({"app": box(HOLDER, "./app.db:/app/app.db", image=IMAGE)})
    rows = partial(query, partial(app.exec, "app"))
    for number in range(2):
        rows(f"INSERT INTO t VALUES ({number})")
        app.exec("app", "rm /ready")
        app.restart("app")
        yield rows()


def compare(case: Callable[[Engine], Iterator[object]], machines: list[Machine]) -> None:
    local = Machine(1, is_apart=False)
    seen = []
    for app in (Docker(case.__name__, [local], local), Synod(case.__name__, machines, machines[0])):
        seen.append(list(case(app)))
        print(f"{case.__name__} under {type(app).__name__}:", *seen[-1], sep="\n")
        app.down()
    assert seen[0] and seen[0] == seen[1], "Synod differs from Docker"


def dockers_data() -> None:
    """Neither a named nor an anonymous volume starts empty unasked, while Docker has its data."""
    local = Machine(1, is_apart=False)
    docker = Docker("moved", [local], local)
    docker.up({"app": box(IDLE, "named:/named", image=IMAGE)}, top=TOP)
    docker.compose("stop")

    said = synod("deploy", cwd=docker.directory, check=False)
    assert "nothing was deployed" in said and "Docker has data for moved-app_declared, moved_named," in said, said
    assert "moved" not in synod("volume", "list")

    synod("deploy", "--start-empty", "--min-healthy-time=0s", cwd=docker.directory)
    assert "unchanged" in synod("deploy", cwd=docker.directory)


def test() -> None:
    settings = {"version": 0.1, "storage": {"filesystem": {"rootdirectory": "origin"}}, "http": {"addr": ORIGIN}}
    Path("origin.yml").write_text(json.dumps(settings))
    start("origin", packaged("docker-registry", "usr/bin/docker-registry"), "serve", "origin.yml")
    wait_for("the registry", lambda: get(ORIGIN, "/v2/"))
    push_box(ORIGIN)
    push_box(ORIGIN, program=SQLITE, volume="declared")

    machines = start_cluster(1, "--jobs", is_apart=True)
    start_docker()
    cases = [wraps(case)(partial(compare, case, machines)) for case in (service, job, database)]
    run_cases(*cases, dockers_data)


main(test)

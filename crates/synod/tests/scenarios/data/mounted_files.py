"""mounted_files.py SYNOD PEERS [CASE...]: the user and the containers both change a project's mounted files."""

## needs: nft peers/deb/busybox-static peers/deb/runc
## test: edits_reach_mounted_files_and_spare_what_containers_have_written directory single_file replicas imported
## test: writes_of_jobs_and_to_an_images_volume_are_kept one_off image_volume
## test: migration_does_not_meet_the_server_that_initialises_its_database first_check
## test: log_of_a_mounted_database_survives_updates_moves_and_restores database
##   needs: iptables sqlite3 peers/compose-env/bin/docker-compose peers/deb/containerd peers/deb/docker-registry peers/deb/docker.io
## test: edits_are_refused_in_large_directories_and_decided_for_a_run large_directory run_with_preferences
##   needs: iptables sqlite3 peers/compose-env/bin/docker-compose peers/deb/containerd peers/deb/docker-registry peers/deb/docker.io

import json
import os
import tarfile
from functools import partial
from pathlib import Path

from scenarios.harness.base import key_pair, main, start_cluster, synod, wait_for
from scenarios.harness.boxes import IDLE, Service, after, box, check, push_box, serve
from scenarios.harness.cases import attempt, run_cases
from scenarios.harness.sqlite import HOLDER, SQLITE, query

BOX = {"image": "box:1", "pull_policy": "never"}
WORK = Path(os.environ.get("WORK", "."))


def enter(name: str, files: dict[str, str]) -> None:
    (WORK / name).mkdir()
    os.chdir(WORK / name)
    write(files)


def write(files: dict[str, str]) -> None:
    for name, text in files.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(text)


def try_deploy(services: dict[str, Service], *options: str) -> tuple[bool, str]:
    write({"compose.yaml": json.dumps({"services": {name: BOX | service for name, service in services.items()}})})
    return attempt("deploy", "--min-healthy-time=0s", *options)


def deploy(services: dict[str, Service], *options: str) -> str:
    succeeded, said = try_deploy(services, *options)
    assert succeeded, said
    return said


def refused(services: dict[str, Service], *words: str) -> None:
    succeeded, said = try_deploy(services)
    assert not succeeded and all(word in said for word in ("nothing was deployed", *words)), said


def inside(service: str, script: str) -> str:
    return wait_for(service, lambda: synod("exec", "-T", service, "sh", "-c", f"{script}; echo")).strip()


def files_in(service: str, directory: str) -> dict[str, str]:
    lines = inside(service, f"cd {directory}; grep -r . .").splitlines()
    return dict(line.removeprefix("./").split(":") for line in lines)


def volumes() -> dict[str, str]:
    """Returns the node of each volume of this project."""
    rows = map(json.loads, synod("volume", "list", "--output=json").splitlines())
    return {row["volume"]: row["node"] for row in rows if row["volume"].startswith(Path.cwd().name)}


def move() -> str:
    [(volume, node)] = volumes().items()
    synod("volume", "move", volume, "n2" if node == "n1" else "n1")
    return volume


def back_up() -> list[str]:
    """Returns the options that name the backups."""
    target = [str(Path("backups.synod").resolve()), "--key-file=backup.key"]
    synod("backup", "key", "backup.key")
    synod("backup", "create", "--to", *target)
    return target


def directory() -> None:
    enter("site", {"html/index": "1", "html/notes": "1", "html/old/page": "1", "html/cache": "1"})
    services = {"web": box(IDLE, "./html:/www"), "proxy": box(IDLE, "./html:/static:ro")}
    deploy(services)
    inside("web", "echo theirs >/www/upload; echo theirs >/www/notes; rm /www/cache")
    assert "update" not in deploy(services)

    write({"html/index": "2", "html/new/page": "2"})
    Path("html/old/page").unlink()
    assert "deletes old/page" in deploy(services)
    expected = {"index": "2", "notes": "theirs", "upload": "theirs", "new/page": "2"}
    synod("restart", "web")
    assert files_in("web", "/www") == files_in("proxy", "/static") == expected

    synod("rollback")
    assert files_in("web", "/www") == {"index": "1", "notes": "theirs", "upload": "theirs", "old/page": "1"}

    # The volume knows its base on another machine too.
    move()
    write({"html/index": "3", "html/notes": "mine"})
    refused(services, "changed notes in", "--prefer-local ./html/notes", "--prefer-volume ./html/notes")
    assert files_in("web", "/www")["index"] == "1"
    deploy(services, "--prefer-volume", "html/notes")
    assert files_in("web", "/www") == expected | {"index": "3"}
    assert "update" not in deploy(services)

    # An edit that was left out returns on request, and the container's other files stay.
    assert "updates notes in" in deploy(services, "--prefer-local", "html")
    assert files_in("web", "/www") == expected | {"index": "3", "notes": "mine"}
    inside("web", "echo theirs >/www/notes")
    assert "update" not in deploy(services, "--prefer-local", "html")

    # The advice for several conflicts keeps the other edits.
    inside("web", "echo theirs >/www/index")
    write({"html/index": "mine", "html/notes": "mine too", "html/extra": "mine"})
    advice = "--prefer-volume ./html/index --prefer-volume ./html/notes"
    refused(services, advice)
    assert "leaves out your changes to index, notes" in deploy(services, *advice.split())
    assert files_in("web", "/www") == expected | {"index": "theirs", "extra": "mine"}
    write({"html/index": "3"})
    Path("html/extra").unlink()
    deploy(services, "--prefer-local", "html/index")

    write({"html/notes": "mine again"})
    deploy(services, "--prefer-local", "./html/notes")
    inside("web", "echo later >/www/notes")
    synod("restart", "web")
    assert files_in("web", "/www")["notes"] == "later"

    Path("html").rename("elsewhere")
    refused(services, "missing or empty")


def single_file() -> None:
    enter("notes", {"app.db": "first\n"})
    services = {"app": box(IDLE, "./app.db:/app.db")}
    deploy(services)
    write({"app.db": "seed\n"})
    deploy(services)
    inside("app", "echo row >>/app.db")

    synod("restart", "app")
    services["app"]["environment"] = {"RELEASE": "2"}
    deploy(services)
    volume = move()
    assert inside("app", "cat /app.db").split() == ["seed", "row"]

    backups = back_up()
    inside("app", "echo mistake >/app.db")
    synod("volume", "restore", volume, "--from", *backups, "--replace")
    assert inside("app", "cat /app.db").split() == ["seed", "row"]

    write({"app.db": "stale\n"})
    refused(services, "app.db", "--prefer-volume ./app.db")
    Path("app.db").unlink()
    assert "notes-app: unchanged" in deploy(services)


def database() -> None:
    """The commits in the log beside a singly mounted database move with it."""
    enter("ledger", {"app.db": ""})
    services = {"app": box(HOLDER, "./app.db:/app/app.db", image="box:data")}
    deploy(services)
    rows = partial(query, lambda script: synod("exec", "-T", "app", "sh", "-c", script))
    rows("INSERT INTO t VALUES (1)")
    assert inside("app", "grep -c 'CREATE TABLE' /app/app.db") == "0"
    assert "busy" in inside("app", "rm /app/app.db 2>&1")

    services["app"]["environment"] = {"RELEASE": "2"}
    deploy(services)
    rows("INSERT INTO t VALUES (2)")
    [volume] = (name for name in volumes() if "app_db" in name)
    synod("volume", "move", volume, "n2" if volumes()[volume] == "n1" else "n1")
    assert rows("INSERT INTO t VALUES (3)") == ["1", "2", "3"]

    backups = back_up()
    rows("DELETE FROM t")
    synod("volume", "restore", volume, "--from", *backups, "--replace")
    assert rows() == ["1", "2", "3"]

    # The log goes with the database that it belongs to.
    deploy(services, "--prefer-local", "app.db")
    assert rows() == []


def large_directory() -> None:
    enter("media", {"data/table": "first", "data/album/photo": "first"})
    with Path("data/video").open("wb") as video:
        video.truncate(280 << 20)
    services = {"web": box(IDLE, "./data:/data")}
    deploy(services)
    inside("web", "echo theirs >/data/table")
    assert "media-web: unchanged" in deploy(services)

    # A restart must not hide an edit that came before it.
    write({"data/settings": "1"})
    synod("restart", "web")
    refused(services, "changes to settings cannot be merged", "exceeds 256 MiB", "--prefer-volume ./data")
    deploy(services, "--prefer-volume", "./data")
    synod("cp", "data/settings", "web:/data")
    assert "media-web: unchanged" in deploy(services)

    # A container's new files are no deletions, and its write to an old one hides none.
    inside("web", "echo theirs | tee /data/upload /data/album/upload")
    Path("data/table").unlink()
    Path("data/album/photo").unlink()
    advice = "--prefer-volume ./data/album/photo --prefer-volume ./data/table"
    refused(services, "still has album/photo, table, which", advice)
    deploy(services, *advice.split())
    inside("web", "rm /data/table /data/album/photo")
    assert "media-web: unchanged" in deploy(services)

    # This deletion makes the directory small enough for an upload.
    Path("data/video").unlink()
    refused(services, "still has video, which")
    inside("web", "rm /data/video")
    deploy(services)
    assert inside("web", "cat /data/upload") == "theirs"
    synod("application", "remove", "media", "--volumes", "--yes")


def grown_directory() -> None:
    enter("gallery", {"data/first": "1"})
    services = {"web": box(IDLE, "./data:/data")}
    deploy(services)
    write({"data/later": "1"})
    deploy(services)

    with Path("data/video").open("wb") as video:
        video.truncate(280 << 20)
    Path("data/later").unlink()
    succeeded, said = try_deploy(services, "--prefer-volume", "data/video")
    assert not succeeded and "still has later, which" in said, said


def database_rights() -> None:
    """As under Docker, a user can change a database only after the entrypoint has handed it over."""
    enter("vault", {"app.db": "", "passwd": "root:x:0:0::/:/bin/sh\napp:x:70:70::/:/bin/sh\nguest:x:71:71::/:/bin/sh\n"})
    Path("app.db").chmod(0o644)
    deploy({"app": box(IDLE, "./app.db:/app/app.db", "./passwd:/etc/passwd:ro", image="box:data")})

    def succeeds(user: str, script: str) -> bool:
        return attempt("exec", "-T", "app", "su", user, "-c", script)[0]

    create = "/bin/sqlite3 /app/app.db 'CREATE TABLE t(n)'"
    assert inside("app", "stat -Lc %a /app/app.db") == "644" and not succeeds("app", create)
    inside("app", "chown -R app /app")
    assert succeeds("app", create) and succeeds("guest", "cat /app/app.db >/dev/null")

    real = inside("app", "readlink /app/app.db")
    for script in ("echo >>/app/app.db", f"touch {real}-journal", f"rm -f {real}"):
        assert not succeeds("guest", script), script
    assert not succeeds("root", f"rm -f {real}")

    synod("restart", "app")
    assert succeeds("app", "/bin/sqlite3 /app/app.db 'INSERT INTO t VALUES (1)'")

    # The machine's other users do not get as far as the volume.
    [stored] = WORK.glob("**/volumes/vault*/**/app.db")
    assert any(above.stat().st_mode & 0o077 == 0 for above in stored.parents if WORK in above.parents)


def namesake() -> None:
    enter("again", {"data/table": "1"})
    services = {"web": box(IDLE, "./data:/data")}
    deploy(services)
    [volume] = volumes()
    backups = back_up()

    def marks() -> list[bool]:
        listed = synod("volume", "backups", volume, "--from", *backups, "--output=json")
        return [json.loads(line)["namesake"] for line in listed.splitlines()]

    move()
    assert marks() == [False]
    synod("application", "remove", "again", "--volumes", "--yes")
    wait_for("the removal", lambda: not volumes())
    deploy(services)
    assert marks() == [True]
    synod("backup", "create", "--to", *backups)
    assert marks() == [True, False]
    assert synod("volume", "backups", volume, "--from", *backups).count("another volume of this name") == 1


def stopped_docker() -> None:
    """An engine that cannot be asked may have data, with or without its client."""
    enter("unasked", {"compose.yaml": json.dumps({"services": {"db": BOX | box(IDLE, "data:/data")}, "volumes": {"data": {}}})})
    signs = [".local/share/docker/volumes/unasked_data", ".docker/desktop/vms/0"]
    for number, sign in enumerate(["Documents", ".local/share/docker/volumes", *signs]):
        home = Path(f"home{number}").resolve()
        (home / sign).mkdir(parents=True)
        for path in (os.environ["PATH"], str(home)):
            succeeded, said = attempt("deploy", "--dry-run", HOME=str(home), PATH=path)
            assert succeeded == (sign not in signs), said
            assert succeeded or "unknown whether Docker has data" in said and str(home) in said, said


def run_with_preferences() -> None:
    enter("tools", {"work/notes": "1"})
    deploy({"web": box(IDLE), "tool": box("cat /work/notes", "./work:/work", profiles=["tools"])})
    synod("run", "-T", "tool", "sh", "-c", "echo theirs >/work/notes", input="")

    write({"work/notes": "mine"})
    succeeded, said = attempt("run", "-T", "tool")
    assert not succeeded and "--prefer-local ./work/notes" in said, said
    for flag, expected in (("--prefer-volume", "theirs"), ("--prefer-local", "mine")):
        assert synod("run", "-T", flag, "work", "tool", input="").strip() == expected

    succeeded, said = attempt("run", "-T", "--prefer-local", "work", "web", "true")
    assert not succeeded and "web is deployed" in said, said


def replicas() -> None:
    enter("front", {"nginx.conf": "1", "counter": ""})
    proxy = box(IDLE, "./nginx.conf:/etc/nginx/nginx.conf", scale=2)
    services = {"proxy": proxy, "app": box(IDLE, "./counter:/counter", scale=2)}
    deploy(services)
    assert len(volumes()) == 1
    assert "Read-only" in inside("proxy", "(echo 2 >/etc/nginx/nginx.conf) 2>&1")

    # An instance that is replaced must go on sharing the file with the other.
    write({"nginx.conf": "2", "counter": "start\n"})
    deploy(services)
    for number in "01":
        inside(f"app/{number}", f"echo {number} >>/counter")
    assert inside("app/0", "cat /counter").split() == ["start", "0", "1"]
    assert inside("proxy", "cat /etc/nginx/nginx.conf") == "2"


def imported() -> None:
    """No release knows the files from which an imported or adopted volume has started."""
    enter("moved", {"data/table": "stale", "data/log": "stale", "live/table": "live"})
    services = {"db": box(IDLE, "./data:/data")}
    plan = json.loads(deploy(services, "--dry-run", "--output=json").splitlines()[0])
    synod("volume", "import", plan["volumes"][0]["volume"], "live", "--application=moved")
    deploy(services)

    write({"data/settings": "1"})
    deploy(services)
    assert files_in("db", "/data") == {"table": "live", "settings": "1"}


def one_off() -> None:
    enter("nightly", {"backups/.gitkeep": "", "dump.sh": "echo 1 >/backups/first"})
    dump = box("sh /dump.sh", "./backups:/backups", "./dump.sh:/dump.sh")
    services = {"dump": dump, "web": box(IDLE, depends_on=after(dump="completed_successfully"))}
    deploy(services)
    write({"dump.sh": "echo 2 >/backups/second"})
    deploy(services)
    synod("run", "-T", "dump", "touch", "/backups/third", input="")
    succeeded, said = attempt("run", "--detach", "dump", "sh", stdin="touch /backups/fourth")
    assert not succeeded and "cannot read stdin" in said, said

    [volume] = (name for name in volumes() if "backups" in name)
    backups = back_up()
    synod("run", "-T", "dump", "rm", "/backups/first", input="")
    synod("volume", "restore", volume, "--from", *backups, "--replace")
    synod("volume", "export", volume, "dumps.tar")
    with tarfile.open("dumps.tar") as tar:
        assert {Path(name).name for name in tar.getnames()} >= {".gitkeep", "first", "second", "third"}


def image_volume() -> None:
    enter("db", {})
    options = ["--image=box:data", "--no-port", "--min-healthy-time=0s"]
    command = ["--command", "sh", "-c", IDLE]
    succeeded, said = attempt("deploy", "db", *options, "--count=2", *command)
    assert not succeeded and "--volume db_data:/data" in said, said

    synod("deploy", "db", *options, *command)
    inside("db", "echo row >/data/table")
    synod("restart", "db")
    synod("deploy", "db", "--env=RELEASE=2")
    assert inside("db", "cat /data/table") == "row"


def first_check() -> None:
    """As in PostgreSQL's image, the check also passes for the temporary server that runs the init scripts."""
    enter("shop", {})
    database = box(f"touch /up; sleep 3; rm /up; sleep 1; touch /up /schema; {serve('/')}", healthcheck=check("test -e /up", interval="10s"))
    migration = box("wget -qO- db/schema", depends_on=after(db="healthy"))
    deploy({"db": database, "migrate": migration, "web": box(IDLE, depends_on=after(migrate="completed_successfully"))})


def test() -> None:
    machines = start_cluster(2, "--jobs")
    push_box(f"{machines[0].address}:9000", key_pair())
    push_box(f"{machines[0].address}:9000", key_pair(), program=SQLITE, volume="data")
    mounts = (directory, single_file, database, database_rights, large_directory, grown_directory, run_with_preferences, replicas, imported)
    run_cases(*mounts, one_off, image_volume, first_check, namesake, stopped_docker)


main(test)

"""operations.py SYNOD PEERS [CASE...]: backups, moves and restores run in the cluster, also for a team.

They outlive their command and their node, and never replace what was written after their first attempt.
"""

## needs: peers/deb/busybox-static
## test: stored_operations_confine_teams_and_outlive_commands_and_nodes

import base64
import contextlib
import http.client
import json
import os
import pty
import re
import signal
import subprocess
import time
from pathlib import Path
from typing import Any

from scenarios.data.volumes import BACKUP, deploy, explained, refused, shell, volumes
from scenarios.harness.base import SCALE, SYNOD, Machine, key_pair, main, run, start, start_cluster, synod, wait_for
from scenarios.harness.boxes import IDLE, box, check, push_box
from scenarios.harness.cases import attempt, run_cases
from scenarios.harness.users import add_team, enable_passwords

ANN, BOB = "--user=ann:ann", "--user=bob:bob"
BLOG = ["deploy", "blog-web", "--application=blog", "--volume=blog_data", "--no-port", "--cores=0.1", "--min-healthy-time=1s", "--command", "sleep", "900"]
DUMPED = {
    "SYNOD_BACKUP_DUMP": "while [ -e /rows/hold ]; do touch /rows/held; sleep 0.2; done; cat /rows/all",
    "SYNOD_BACKUP_RESTORE": "cat >/rows/all && touch /rows/loading && sleep 6",
}
MACHINES: list[Machine] = []


def query(*command: str) -> list[Any]:
    return [json.loads(line) for line in synod(*command, "--output=json").splitlines()]


def latest() -> Any:
    return max(query("backup", "operations"), key=lambda one: int(one["submitted_ms"]))


def forge(machine: Machine, kind: str, application: str, options: object) -> str:
    """Submits what no command would, as bob. Returns the refusal or the output."""
    request = {"id": os.urandom(6).hex(), "kind": kind, "application": application, "options": options}
    connection = http.client.HTTPConnection(machine.address, 2379)
    connection.request("POST", "/synod/v1/job/operate", json.dumps(request), {"Authorization": f"Basic {base64.b64encode(b'bob:bob').decode()}"})
    answer = connection.getresponse().read().decode()
    return synod("backup", "operations", str(request["id"]), BOB, check=False) if answer == "true" else answer


def teams() -> None:
    machine = MACHINES[0]
    [whole] = query("backup", "create")
    shell("web", "echo saved >/data/text")
    [own] = query("backup", "create", "--application=shop", ANN)
    assert {name for one in own["volumes"] for name in one["names"]} == {"shop_data", "shop_rows"}, own
    assert [one["backup"] for one in query("volume", "backups", "shop_data", ANN)][-2:] == [whole["id"], own["id"]]
    shell("web", "echo wrong >/data/text")
    refused("--replace", "volume", "restore", "shop_data", ANN)
    said = synod("volume", "restore", "shop_data", "--replace", ANN, check=False)
    assert shell("web", "cat /data/text") == "saved" and said.count("` (ask an administrator)") == 2, said
    [removal] = re.findall(r"`synod (volume remove \S+ --orphan \d+)", said)
    wait_for("the administrator's deletion", lambda: synod(*removal.split()))
    refused("not found", "backup", "operations", latest()["request"]["id"], BOB)
    assert not query("backup", "operations", BOB)

    refused("--application", "backup", "create", ANN)
    refused("role root", "backup", "create", "--application=shop", BOB)
    refused("role root", "volume", "restore", "shop_data", "--replace", BOB)
    refused("role root", "backup", "recover", "--application=shop", ANN)
    refused("WRITE on all jobs", "volume", "move", "shop_data", "n1", ANN)
    for kind in ("volume_restore", "volume_backups"):
        assert "of its own" in forge(machine, kind, "blog", {"volume": "shop_data"})
    assert "does not accept" in forge(machine, "volume_restore", "blog", {"volume": "blog_data", "location": {"from": "backups"}})
    assert "takes no options" in forge(machine, "backup_create", "blog", {"dry_run": True})
    assert "levels" in forge(machine, "volume_restore", "blog", json.loads("[" * 20 + "]" * 20))

    # A team's backup never stands in for the cluster's.
    assert query("backup", "check", "--from", *BACKUP)[0]["backup"]["id"] == whole["id"]
    refused("only the volumes", "backup", "verify", "--from", *BACKUP, f"--backup={own['id']}")
    assert query("backup", "prune", "--from", *BACKUP, "--keep=last=1,min-age=0s,before-shrink=0s")[0]["kept"] == [whole["id"], own["id"]]


def buckets() -> None:
    signed = ["--aws-sigv4", "aws:amz:us-east-1:s3", "--user", ":".join(key_pair()), "-H", "x-amz-content-sha256: UNSIGNED-PAYLOAD"]

    def s3(method: str, path: str, *more: str) -> str:
        return run("curl", "-fsS", "--noproxy", "*", *signed, "-X", method, *more, f"http://{MACHINES[0].address}:9000/{path}").strip()

    for team, bucket in (("ann", "photos"), ("bob", "drafts")):
        synod("role", "grant-permission", team, "readwrite", f"synod/s3/{bucket}/", "--prefix")
        s3("PUT", bucket)
        s3("PUT", f"{bucket}/one", "-H", "content-type: text/plain", "-d", team)
    synod("backup", "create")
    recover = ["backup", "recover", "--bucket=photos"]
    s3("DELETE", "photos/one")
    print(synod(*recover, ANN))
    assert s3("GET", "photos/one") == "ann" and latest()["request"]["application"] == "shop"
    refused("each bucket", *recover, BOB)
    for user in (ANN, BOB):
        refused("each bucket", *recover, "--into=drafts", "--replace", user)
    assert s3("GET", "drafts/one") == "bob"

    # The next owner of the bucket, or of its name, cannot read what it held.
    synod("role", "grant-permission", "ann", "readwrite", "synod/s3/drafts/", "--prefix")
    refused("lacked full access", "backup", "recover", "--bucket=drafts", ANN)
    for method, path in (("DELETE", "drafts/one"), ("DELETE", "drafts"), ("PUT", "drafts")):
        s3(method, path)
    refused("another team's", "backup", "recover", "--bucket=drafts", ANN)
    synod(*recover, "--into=drafts", ANN)
    assert s3("GET", "drafts/one") == "ann"


def routes() -> None:
    """Of two simultaneous routes that contradict each other, one is refused. An unrelated one is not."""
    synod("role", "grant-application", "ann", "shop", "--host=*.shop.test")
    for number, user in enumerate((ANN, "--user=root:root") * 3):
        changes = ([f"a{number}.shop.test"], [f"a{number}.shop.test/admin", "--allow=10.0.0.0/8"], [f"b{number}.shop.test"])
        commands = [start("routes", SYNOD, "route", "set", *change, "shop-site", user) for change in changes]
        codes = [command.wait(60 * SCALE) for command in commands]
        said = Path("routes.log").read_text()
        assert codes in ([0, 1, 0], [1, 0, 0]) and said.count("would reach") == number + 1, (codes, said)


def undo() -> None:
    ids = {}
    for text in ("earlier", "saved"):
        shell("web", f"echo {text} >/data/text")
        assert "but not its S3 objects" in synod("backup", "create", "--application=shop", ANN)
        ids[text] = query("volume", "backups", "shop_data", ANN)[-1]["backup"]
    for text, backup in ids.items():
        said = synod("volume", "restore", "shop_data", "--replace", f"--backup={backup}", ANN, check=False)
        assert shell("web", "cat /data/text") == text, said


def value() -> str:
    return synod("get", "--print-value-only", "notes/one").strip()


def spoil_key() -> list[str]:
    """Returns the command that recovers it."""
    synod("put", "notes/one", "saved")
    synod("backup", "create")
    synod("put", "notes/one", "wrong")
    return ["backup", "recover", "--prefix=notes/", "--replace"]


def prompt() -> None:
    recover = spoil_key()
    for answer, expected in (("n", (1, "wrong", "failed")), ("y", (0, "saved", "succeeded"))):
        keyboard, terminal = pty.openpty()
        os.write(keyboard, f"{answer}\n".encode())
        code = subprocess.call([SYNOD, *recover], stdin=terminal, stderr=terminal, timeout=60 * SCALE)
        shown = os.read(keyboard, 4096).decode()
        assert shown.count("Continue?") == 1 and "overwrite 1 " in shown.split("Continue?")[0], shown
        assert (code, value(), latest()["status"]["state"]) == expected, shown


def unreadable() -> None:
    synod("put", "synod/backup/operation/active/0bad0bad", "{")
    try:
        said = synod("backup", "operations", check=False)
        assert "unreadable" in said and "operations 0bad0bad --cancel" in said, said
        refused("is damaged", "backup", "operations", "0bad0bad")
        refused("not found", "backup", "operations", "0bad0bad", "--cancel", ANN)
        command = start("waiting", SYNOD, *spoil_key())
        wait_for("the notice", lambda: "waiting for earlier" in Path("waiting.log").read_text())
        assert value() == "wrong" and "cannot read an operation" in Path("n1.log").read_text()
    finally:
        synod("backup", "operations", "0bad0bad", "--cancel", timeout=30 * SCALE)
    assert command.wait(60 * SCALE) == 0 and value() == "saved"


def next_owner() -> None:
    synod("backup", "create", "--application=blog", BOB)
    assert "backup create" in synod("backup", "operations", BOB)
    synod("backup", "create")
    synod("job", "stop", "blog-web")
    wait_for("the removal", lambda: synod("volume", "remove", "blog_data"))
    synod("application", "forget", "blog")
    synod(*BLOG)
    assert "backup create" not in synod("backup", "operations", BOB)
    refused("no copy", "volume", "backups", "blog_data", BOB)
    refused("no copy", "volume", "restore", "blog_data", "--replace", BOB)
    assert query("volume", "backups", "blog_data")


def held_backup() -> subprocess.Popen[bytes]:
    shell("db", "rm -f /rows/held; touch /rows/hold")
    command = start("command", SYNOD, "backup", "create", "--application=shop", ANN)
    wait_for("the dump", lambda: shell("db", "ls /rows/held"))
    return command


def runner() -> Machine:
    status = latest()["status"]
    assert status["state"] == "running", status
    return next(one for one in MACHINES if one.name == status["node"])


def processes() -> list[int]:
    """Returns the IDs of the operations' processes. One that has exited has no command line."""
    found = []
    for file in Path("/proc").glob("[0-9]*/cmdline"):
        with contextlib.suppress(OSError):
            if b"\0run-operation\0" in file.read_bytes():
                found.append(int(file.parent.name))
    return found


def hang() -> None:
    """The claim outlasts a long delay, and the process has ended when the claim does."""
    held_backup().kill()
    [process], hung, operation = processes(), runner(), latest()["request"]["id"]
    others = "--endpoints=" + ",".join(f"{one.address}:2379" for one in MACHINES if one != hung)
    priority, began = os.getpriority(os.PRIO_PROCESS, process), time.monotonic()
    hung.node.send_signal(signal.SIGSTOP)
    try:
        wait_for("the second attempt", lambda: query("backup", "operations", others)[-1]["status"]["attempts"] == 2, 90)
        seen = (process in processes(), time.monotonic() - began > 30, priority >= 10)
        assert seen == (False, True, True), seen
    finally:
        hung.node.send_signal(signal.SIGCONT)
        print(synod("backup", "operations", operation, "--cancel", others, check=False))
        wait_for("the instance", lambda: shell("db", "rm -f /rows/hold; echo done"), 60)


def interruptions() -> None:
    shell("web", "echo saved >/data/text")
    command = held_backup()
    synod("backup", "operations", latest()["request"]["id"], "--cancel", ANN)
    assert command.wait(30) == 1 and latest()["status"]["state"] == "cancelled"
    assert not any(Path("backups/locks").iterdir())

    held_backup().kill()
    runner().crash()
    wait_for("the instance", lambda: shell("db", "rm /rows/hold; echo done"))
    assert "created backup" in synod("backup", "operations", latest()["request"]["id"], ANN)
    assert latest()["status"]["attempts"] == 2

    shell("db", "echo wrong >/rows/all")
    command = start("command", SYNOD, "volume", "restore", "shop_rows", "--replace", ANN)
    wait_for("the load", lambda: shell("db", "ls /rows/loading"), 60)
    runner().crash()
    assert command.wait(150 * SCALE) == 0 and shell("db", "cat /rows/all") == "rows" and latest()["status"]["attempts"] == 2

    shell("web", "echo wrong >/data/text")
    command = start("command", SYNOD, "volume", "restore", "shop_data", "--replace", ANN)
    wait_for("the switch", lambda: shell("web", "grep saved /data/text && echo newer >/data/text"), 60)
    runner().crash()
    assert command.wait(150 * SCALE) == 0 and latest()["status"]["attempts"] == 2
    assert shell("web", "cat /data/text") == "newer"

    target = next(one.name for one in MACHINES if one.name != volumes()["shop_data/0"]["node"])
    command = start("command", SYNOD, "volume", "move", "shop_data", target)
    wait_for("the move", lambda: latest()["request"]["kind"] == "volume_move")
    command.kill()
    assert "moved shop_data/0" in synod("backup", "operations", latest()["request"]["id"])
    assert volumes()["shop_data/0"]["node"] == target and shell("web", "cat /data/text") == "newer"
    print(Path("command.log").read_text(), synod("backup", "operations"))


def resumed_recovery() -> None:
    """The files are restored before the dump, so clients can write to them while it is loaded."""
    shell("web", "echo saved >/data/text")
    synod("backup", "create")
    shell("web", "echo wrong >/data/text")
    shell("db", "rm -f /rows/loading; echo wrong >/rows/all")

    command = start("command", SYNOD, "backup", "recover", "--application=shop", "--replace", "--yes")
    wait_for("the switch", lambda: shell("web", "grep saved /data/text && echo newer >/data/text"), 60)
    wait_for("the load", lambda: shell("db", "ls /rows/loading"), 60)
    runner().crash()

    assert command.wait(150 * SCALE) == 0, Path("command.log").read_text()
    assert latest()["status"]["attempts"] == 2
    assert shell("web", "cat /data/text") == "newer"
    assert shell("db", "cat /rows/all") == "rows"


def lost_node() -> None:
    """`volume recover` loses its member during a load, and leaves the volume that it was not asked for."""
    # An earlier case may have just resumed a node.
    wait_for("all nodes", lambda: len(re.findall(r" (ready|recovering) ", synod("machine", "list"))) == len(MACHINES), 60)

    home = volumes()["shop_rows/0"]["node"]
    for name in ("shop_data", "blog_data"):
        synod("volume", "move", name, home)
    shell("web", "echo saved >/data/text")
    synod("backup", "create")

    os.environ["SYNOD_ENDPOINTS"] = ",".join(f"{machine.address}:2379" for machine in MACHINES if machine.name != home)
    next(machine for machine in MACHINES if machine.name == home).lose()
    explained("--only shop_data/0 ")

    recover = ["volume", "recover", home, "--accept-loss-since=2020-01-01T00:00:00Z"]
    refused("no volume has this", *recover, "--only=shop_dat/0")
    command = start("command", SYNOD, *recover, "--only=shop_data/0,shop_rows/0")
    wait_for("the switch", lambda: shell("web", "grep saved /data/text && echo newer >/data/text"), 90)
    wait_for("the load", lambda: shell("db", "ls /rows/loading"), 60)
    runner().crash()

    assert command.wait(150 * SCALE) == 0, Path("command.log").read_text()
    assert latest()["status"]["attempts"] == 2
    assert shell("web", "cat /data/text") == "newer" and shell("db", "cat /rows/all") == "rows"
    assert volumes()["blog_data/0"]["node"] == home


def release_during_backup() -> None:
    """A backup looks for Redis in every service with `/data`. It must not warn if a release has taken the instance away."""

    def release(script: str, *options: str) -> None:
        web = box(script, "data:/data", image="box:1", pull_policy="never")
        Path("site.yaml").write_text(json.dumps({"name": "site", "services": {"web": web}, "volumes": {"data": {}}}))
        synod("deploy", "site.yaml", "--min-healthy-time=1s", *options)

    release(IDLE)
    # The backup takes `shop_rows` before `site_data`.
    shell("db", "rm -f /rows/held; touch /rows/hold")
    try:
        backup = start("overlap", SYNOD, "backup", "create")
        wait_for("the dump", lambda: shell("db", "ls /rows/held"), 60)
        release("exit 1", "--detach")
        wait_for("the old instance's end", lambda: not attempt("job", "exec", "site-web", "--", "true")[0])
    finally:
        shell("db", "rm -f /rows/hold; sleep 1; rm -f /rows/held")

    status = backup.wait(120 * SCALE)
    said = Path("overlap.log").read_text()
    synod("application", "remove", "site", "--volumes", "--yes")
    assert status == 0 and not re.search("automatic dump|snapshot|Redis", said), said


def test() -> None:
    synod("backup", "key", "backup.key")
    Path("backups").mkdir()
    schedule = [f"--backup-to={Path('backups').resolve()}", f"--backup-key-file={Path('backup.key').resolve()}", "--backup-schedule=@yearly"]
    # The nodes pass this login on to their operations.
    os.environ["SYNOD_USER"] = "root:root"
    MACHINES[:] = start_cluster(3, "--jobs", "--job-offer=cores=4,memory=8GiB", *schedule, is_apart=True, has_ids=True)
    push_box(f"{MACHINES[0].address}:9000", key_pair())
    web = box(f"sleep 5; touch /ready; {IDLE}", "data:/data", healthcheck=check("test -e /ready"))
    deploy({"web": web, "db": box(IDLE, "rows:/rows", environment=DUMPED)}, data={}, rows={})
    synod(*BLOG)
    shell("db", "echo rows >/rows/all")
    enable_passwords()
    for team, application in (("ann", "shop"), ("bob", "blog")):
        add_team(team)
        synod("role", "grant-application", team, application)
    run_cases(teams, buckets, routes, undo, prompt, unreadable, next_owner, release_during_backup, interruptions, resumed_recovery, hang, lost_node)


main(test)

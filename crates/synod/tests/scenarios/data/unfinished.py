"""unfinished.py SYNOD PEERS [CASE...]: a command that has done only a part of its work fails, and says what is left."""

## needs: peers/deb/busybox-static
## test: unfinished_restores_copies_and_recoveries_say_what_is_left

import json
import re
import shutil
import signal
import subprocess
from pathlib import Path

from scenarios.data.coverage import one_node
from scenarios.data.volumes import BACKUP, deploy, refused, shell, volumes
from scenarios.harness.base import SCALE, SYNOD, main, start, synod, wait_for
from scenarios.harness.boxes import IDLE, box
from scenarios.harness.cases import attempt, paste, run_cases

# It ignores SIGTERM, so a restore waits with its copy for the whole grace period.
SLOW = box("trap '' TERM; while :; do sleep 1; done", "data:/data", stop_grace_period="8s", stop_signal="SIGTERM")


def begin_restore(name: str, *options: str) -> subprocess.Popen[bytes]:
    shell("web", "echo newer >/data/text")
    command = start(name, SYNOD, "volume", "restore", "shop_data", "--replace", *options)
    wait_for("the copy", lambda: "switching" in Path(f"{name}.log").read_text(), 60)
    return command


def remove_orphan(name: str, words: str) -> None:
    said = Path(f"{name}.log").read_text()
    print(said)
    assert words in said, said

    wait_for("the orphan", lambda: volumes(orphans=True), 60)
    assert wait_for("its removal", lambda: paste(said, "volume remove"), 60) == 1
    wait_for("its end", lambda: not volumes(orphans=True), 60)


def interrupted_restore() -> None:
    command = begin_restore("local", "--from", *BACKUP)
    command.send_signal(signal.SIGINT)
    assert command.wait(30 * SCALE) != 0
    remove_orphan("local", "was not put to use")
    assert wait_for("the service", lambda: shell("web", "cat /data/text"), 60) == "newer"


def cancelled_restore() -> None:
    command = begin_restore("stored")
    paste(Path("stored.log").read_text(), "--cancel")
    assert command.wait(30 * SCALE) == 1
    remove_orphan("stored", "was not put to use")
    assert wait_for("the service", lambda: shell("web", "cat /data/text"), 60) == "newer"


def damaged_copy() -> None:
    """The manifest of the first of two backups is damaged."""
    source = ["first", "--key-file=backup.key"]
    synod("backup", "create", "--to", *source)
    shell("web", "echo later >/data/text")
    synod("backup", "create", "--to", *source)
    earlier = min(json.loads(line)["id"] for line in synod("backup", "list", "--from", *source, "--output=json").splitlines())
    [manifest] = Path("first").glob(f"*/{earlier}")
    manifest.write_bytes(b"damaged")

    copy = ["backup", "copy", "--from", *source, "--to=second"]
    refused("pass --skip-damaged", *copy)
    synod(*copy, "--skip-damaged")
    assert len(synod("backup", "list", "--from", "second", "--key-file=backup.key", "--output=json").splitlines()) == 1


def lost_volume() -> None:
    """Two volumes are lost, and the backup has one of them."""
    deploy({"web": box(IDLE, "data:/data"), "late": box(IDLE, "late:/late")}, data={}, late={})
    shell("late", "echo only >/late/text")
    synod("stop", "shop")
    for directory in list(Path().glob("**/volumes/shop_*.0.*")):
        shutil.rmtree(directory)

    synod("deploy", "compose.yaml", "--detach")
    recover = ["backup", "recover", "--volumes", "--from", *BACKUP]
    wait_for("the loss", lambda: re.search("(?s)dumps: 1 .*no backup has it", attempt(*recover, "--dry-run")[1]), 60)

    succeeded, said = attempt(*recover)
    print(said)
    assert not succeeded and "volume shop_late/0: no backup has it" in said, said
    assert wait_for("the service", lambda: shell("web", "cat /data/text"), 60) == "saved"


def test() -> None:
    Path("backups").mkdir()
    one_node(f"--backup-to={Path.cwd()}/backups", f"--backup-key-file={Path.cwd()}/backup.key", "--backup-schedule=@yearly")
    deploy({"web": SLOW}, data={})
    shell("web", "echo saved >/data/text")
    synod("backup", "create")
    run_cases(interrupted_restore, cancelled_restore, damaged_copy, lost_volume)


main(test)

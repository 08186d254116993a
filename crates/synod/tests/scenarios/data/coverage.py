"""scenarios.data.coverage SYNOD PEERS CASE: all data is in a backup, or the cluster says which is not."""

## needs: peers/deb/busybox-static
## test: data_without_a_backup_is_a_failure_unless_it_is_declined declines
## test: doctor_knows_of_a_backup_at_once at_once
## test: console_and_what_if_know_the_backups_of_each_volume views
## test: mounts_beside_a_dump_command_survive_their_machine beside_dump
## test: valkey_with_expiring_fields_gets_a_dump_that_restores valkey
##   needs: peers/valkey-env
## test: pruning_reports_no_space_that_a_versioned_bucket_keeps versions
##   needs: peers/minio-env

import json
import os
import sys
import time
from pathlib import Path
from typing import Any

from scenarios.data.volumes import BACKUP, cluster, deploy, refused, shell, volumes
from scenarios.harness.base import PEERS, Machine, get, key_pair, main, start_cluster, synod, wait_for
from scenarios.harness.boxes import IDLE, Service, box, check, push_box
from scenarios.harness.cases import attempt
from scenarios.harness.minio import Minio
from scenarios.incidents.site import Chat

DUMP = {"SYNOD_BACKUP_DUMP": "cat /rows/all", "SYNOD_BACKUP_RESTORE": "cat >/rows/all"}
EXPIRY = """<LifecycleConfiguration><Rule><ID>old</ID><Status>Enabled</Status><Filter><Prefix></Prefix></Filter>
<NoncurrentVersionExpiration><NoncurrentDays>30</NoncurrentDays></NoncurrentVersionExpiration></Rule></LifecycleConfiguration>"""


def one_node(*options: str) -> Machine:
    synod("backup", "key", "backup.key")
    [machine] = start_cluster(1, "--jobs", "--job-offer=cores=4,memory=8GiB", "--allow-everybody", *options, is_apart=True)
    push_box(f"{machine.address}:9000", key_pair())
    return machine


def back_up() -> list[Any]:
    return list(json.loads(synod("backup", "create", "--to", *BACKUP, "--output=json"))["volumes"])


def await_verdict(words: str, warning: str = "") -> None:
    """Waits until the summary has these words, and the only warning about backups is the given one."""

    def probe() -> bool:
        time.sleep(1)
        succeeded, said = attempt("doctor", "--output=json")
        found = json.loads(said)
        warnings = [one["what"] for one in found["warnings"] if "backup" in one["what"]]
        assert warnings == ([warning] if warning else []) and not (warning and succeeded), warnings

        # On a busy machine, the summary is about the overload.
        is_covered = "unbacked" not in found["nodes"][0]["signals"]["jobs"]
        is_busy = bool(found["incidents"] or found["alerts"]) and is_covered == (words == "All is well")
        assert words in found["summary"] or is_busy, found["summary"]
        print(found["summary"], warnings)
        return True

    wait_for(words, probe, 60)


def declines() -> None:
    one_node("--backup-max-age-s=3600")
    chat = Chat()
    chat.add("ops")
    deploy({"web": box(IDLE, "data:/data", "fixed:/fixed:ro")}, data={}, fixed={})
    await_verdict("volume shop_data/0 is in no backup", "No backup has volume shop_data/0")
    assert "synod backup decline" in chat.wait("unbacked/shop", "No backup has volume shop_data/0", 120).text

    synod("backup", "decline")
    await_verdict("All is well")
    synod("backup", "decline", "--undo")
    await_verdict("is in no backup", "No backup has volume shop_data/0")
    back_up()
    await_verdict("All is well")
    chat.wait("unbacked/shop", "Resolved", 120)

    deploy({"web": box(IDLE, "data:/data", "new:/new")}, data={}, new={})
    await_verdict("volume shop_new/0 awaits its first backup")

    media = Path("media").resolve()
    media.mkdir()
    (media / "photo").write_text("pixels")
    mounts = [f"{media}:/media"]
    live = {"name": "blog", "x-synod": {"host_paths": {str(media): None}}}

    def deploy_blog(**variables: str) -> None:
        service = box(IDLE, *mounts, environment=variables) | {"image": "box:1", "pull_policy": "never"}
        Path("blog.yaml").write_text(json.dumps(live | {"services": {"web": service}}))
        synod("deploy", "blog.yaml", "--min-healthy-time=1s")

    deploy_blog()
    back_up()
    await_verdict(f"host path {media} is in no backup", f"No backup has host path {media}")
    deploy_blog(SYNOD_BACKUP_EXCLUDE="/media")
    await_verdict("All is well")
    deploy_blog(SYNOD_BACKUP_DUMP="tar -c -C /media .", SYNOD_BACKUP_DUMP_OF="/media")
    await_verdict(f"host path {media} awaits its first backup")
    back_up()
    await_verdict("All is well")
    synod("backup", "dump", media, "media.tar", "--from", *BACKUP)
    assert b"pixels" in Path("media.tar").read_bytes()
    assert "is not restored" in attempt("backup", "recover", "--volumes", "--dry-run", "--from", *BACKUP)[1]
    synod("backup", "verify", "--from", *BACKUP, "--load")


def at_once() -> None:
    """A script asks right after its backup."""
    one_node("--backup-max-age-s=3600")
    deploy({"web": box(IDLE, "data:/data")}, data={})
    await_verdict("is in no backup", "No backup has volume shop_data/0")

    for command, is_covered in (("decline", True), ("decline --undo", False), (f"create --to {' '.join(BACKUP)}", True)):
        synod("backup", *command.split())
        succeeded, said = attempt("doctor", "--output=json")
        found = json.loads(said)
        warnings = [one["what"] for one in found["warnings"]]
        assert any("backup" in one for one in warnings) != is_covered, (command, warnings)
        print(command, succeeded, found["summary"], warnings)


def views() -> None:
    Path("backups").mkdir()
    target = [f"--backup-to={Path.cwd()}/backups", f"--backup-key-file={Path.cwd()}/backup.key"]
    machine = one_node(*target, "--backup-schedule=@yearly")

    def data_tab(count: int) -> Any:
        [volume] = json.loads(get(f"{machine.address}:2379", "/synod/applications/state?name=shop"))["volumes"]
        assert volume["backup_ms"] and volume["target"]["backups"] == count, volume
        return volume

    def what_if() -> str:
        [loss] = json.loads(attempt("doctor", "--output=json")[1])["machine_loss"]["machines"]
        return str(loss["volumes"][0]["copy"])

    wait_for("the first audit", lambda: "Can be restored" in attempt("doctor")[1], 60)
    refused("has scheduled backups", "backup", "decline")
    deploy({"web": box(IDLE, "data:/data")}, data={})
    await_verdict("awaits its first backup")
    assert what_if() == "none"

    synod("backup", "create")
    volume = wait_for("the audit", lambda: data_tab(1), 60)
    assert volume["target"]["oldest_ms"] == volume["backup_ms"], volume
    assert synod("volume", "backups", "shop_data", "--output=json").count("dump_bytes") == 1

    deploy({"web": box(f"touch /data/migrated; {IDLE}", "data:/data")}, data={})
    before = volumes()["shop_data/0"]["created_ms"]
    synod("rollback", "--with-data", "--yes")
    assert volumes()["shop_data/0"]["created_ms"] != before
    assert what_if() == "backup" and data_tab(1)


def beside_dump() -> None:
    machines = cluster()
    Path("dumps").mkdir()
    Path("dumps/.gitkeep").touch()
    named = DUMP | {"SYNOD_BACKUP_DUMP_OF": "/rows"}
    services: dict[str, Service] = {
        "named": box(IDLE, "named:/rows", "./dumps:/more", environment=named),
        "vague": box(IDLE, "vague:/rows", "uploads:/more", environment=DUMP),
        "idle": box(IDLE, "idle:/rows", environment=DUMP),
    }
    deploy(services, named={}, vague={}, uploads={}, idle={})
    for name in services:
        shell(name, "mkdir -p /more; echo row >/rows/all; echo file >/more/file")
    back_up()
    shell("idle", "echo last >/rows/all")
    synod("stop", "shop/idle")

    kinds = [(one["service"], len(one["names"]), one["kind"]) for one in back_up()]
    print(kinds)
    assert sorted(one for one in kinds if one[0] == "shop-named") == [("shop-named", 1, "dump"), ("shop-named", 1, "files")], kinds
    assert [one[1:] for one in kinds if one[0] == "shop-vague"] == [(2, "files"), (2, "dump")], kinds
    synod("backup", "dump", "shop_idle", "idle", "--from", *BACKUP)
    assert Path("idle/all").read_text() == "last\n"

    # Each volume returns alone.
    shell("named", "echo late >/rows/all; echo late >/more/file")
    synod("volume", "restore", "shop_named", "--replace", "--from", *BACKUP)
    assert shell("named", "cat /rows/all /more/file").split() == ["row", "late"]

    home = volumes()["shop_named/0"]["node"]
    if volumes()["shop_vague/0"]["node"] != home:
        synod("volume", "move", "shop_vague", home)
    os.environ["SYNOD_ENDPOINTS"] = ",".join(f"{one.address}:2379" for one in machines if one.name != home)
    next(one for one in machines if one.name == home).lose()
    wait_for("the loss", lambda: volumes()["shop_named/0"]["state"] == "node-down", 60)
    synod("volume", "recover", home, "--accept-loss-since=2000-01-01T00:00:00Z", "--from", *BACKUP)
    for name in ("named", "vague"):
        assert shell(name, "cat /rows/all /more/file").split() == ["row", "file"], name


def valkey() -> None:
    machine = one_node()
    programs = PEERS / "valkey-env/bin"
    push_box(f"{machine.address}:9000", key_pair(), program=programs / "valkey-server", client=programs / "valkey-cli")

    saves = {"saves": "3600 1", "volatile": ""}
    server = ["valkey-server", "--dir", "/data", "--repl-diskless-sync-delay", "0", "--save"]
    services: dict[str, Service] = {
        name: {"command": [*server, save], "volumes": [f"{name}:/data"], "healthcheck": check("valkey-cli PING")} for name, save in saves.items()
    }
    deploy(services, saves={}, volatile={})

    for name, save in saves.items():
        assert shell(name, "valkey-cli HSET user name ann token x; valkey-cli HEXPIRE user 9000 FIELDS 1 token").split() == ["2", "1"]

        copies = [one for one in back_up() if one["service"] == f"shop-{name}"]
        assert [(one["kind"], one["remark"]) for one in copies] == [("dump", None), ("files", None)], copies
        assert shell(name, "ls -A /data") == ("dump.rdb" if save else "")

        shell(name, "valkey-cli FLUSHALL")
        synod("volume", "restore", f"shop_{name}", "--replace", "--from", *BACKUP)
        assert shell(name, "valkey-cli HGET user name") == "ann"
        assert int(shell(name, "valkey-cli HTTL user FIELDS 1 token")) > 8000

    # No snapshot can replace a directory.
    shell("saves", "valkey-cli SET key late; rm /data/dump.rdb; mkdir /data/dump.rdb")
    [files] = (one for one in back_up() if one["service"] == "shop-saves")
    assert "BGSAVE has failed in /data" in files["remark"] and "shop-saves" in files["remark"], files
    wait_for("the warning", lambda: "has written no snapshot" in " ".join(attempt("doctor")[1].split()))
    shell("saves", "rmdir /data/dump.rdb")


def versions() -> None:
    one_node()
    store = Minio("127.0.0.1:9100")
    os.environ.update(store.variables)
    store.must("PUT", "kept")
    store.must("PUT", "kept", "versioning=", b"<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>")
    store.must("PUT", "plain")

    def prune(bucket: str) -> Any:
        target = [f"s3://{bucket}/synod", "--key-file=backup.key"]
        for _ in range(2):
            synod("put", "key", os.urandom(500).hex())
            synod("backup", "create", "--to", *target)
        return json.loads(synod("backup", "prune", "--from", *target, "--keep=last=1,min-age=0s", "--output=json"))

    plain, kept = prune("plain"), prune("kept")
    assert plain["freed_bytes"] > 0 and plain["hidden_bytes"] == 0, plain
    assert kept["freed_bytes"] == 0 and kept["hidden_bytes"] > 0, kept

    test = ["backup", "test-key", "--from", "s3://kept/synod", "--key-file=backup.key"]
    assert "add a lifecycle rule that expires noncurrent versions" in synod(*test)
    store.must("PUT", "kept", "lifecycle=", EXPIRY.encode())
    assert "frees the space of deleted files after 30 d" in synod(*test)


if __name__ == "__main__":
    main({case.__name__: case for case in (declines, at_once, views, beside_dump, valkey, versions)}[sys.argv[3]])

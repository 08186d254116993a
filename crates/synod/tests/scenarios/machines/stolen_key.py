"""stolen_key.py SYNOD PEERS: the cluster's own key destroys what it can in MinIO with Object Lock.

The chat knows. Then the replacement is destroyed too, with the only machine, and one command brings the application back,
with the rows that were archived after the attack. Its successor is lost during a release, and returns from the second target.
"""

## needs: curl nft ssh systemd-nspawn peers/deb/busybox-static peers/deb/libwrap0 peers/deb/openssh-server peers/deb/runc peers/deb/tini peers/minio-env/bin/minio
## test: application_returns_after_a_stolen_key_and_the_loss_of_all_machines

import json
import shlex
import time
from typing import Any

from scenarios.harness.base import main, wait_for
from scenarios.harness.booted import GATEWAY, Booted, machines, phase
from scenarios.harness.judge import build_images
from scenarios.harness.laptop import BUCKET, WEBHOOK, check_backups, connect, start_webhook
from scenarios.harness.minio import Minio
from scenarios.machines.life import Shop, query

RESTORE = "synod init --from-backup recovery.json --yes"
SECOND = "s3://second/synod"
OTHER = """
services:
  idle: { image: "reference/app-s3:1", pull_policy: never, entrypoint: [sleep, "9000"], command: [] }
"""
MESSAGE_SECONDS_MAX = 600


def record(voter: Booted, name: str) -> Any:
    time.sleep(1)
    return json.loads(voter.run(f"synod get --print-value-only synod/backup/{name}").strip() or "null")


def change(voter: Booted, name: str, value: Any) -> None:
    voter.run(f"synod put synod/backup/{name} {shlex.quote(json.dumps(value))}")


def archived_moment(voter: Booted) -> float:
    """Returns a time from now up to which the WAL archive has the rows."""
    later = time.time() + 5
    wait_for("later rows in the archive", lambda: (record(voter, "archives/shop-db") or 0) > later * 1000, 240)
    return later


def back_up(laptop: Booted) -> float:
    """Returns the backup's start."""
    began = time.time()
    wait_for("a backup", lambda: laptop.run("synod backup create"), 120)
    return began


def wait_for_copy(voter: Booted, backup: str) -> None:
    # A rebuilt cluster has no record until its first copy has ended.
    wait_for("the copy", lambda: (record(voter, "upkeep") or {}).get("copy", {}).get("backup") == backup, 180)


def copy_archive(voter: Booted) -> None:
    """Saves the hour until the next copy of the archive."""
    asked_ms = time.time() * 1000
    whole_ms = record(voter, "upkeep")["copy"]["whole_ms"]

    def has_copied() -> bool:
        upkeep = record(voter, "upkeep")
        began_ms = upkeep["copy"]["began_ms"]
        # An extension of the locks that ends meanwhile writes the earlier time back.
        if 0 < began_ms < asked_ms:
            change(voter, "upkeep", upkeep | {"copy": upkeep["copy"] | {"began_ms": 0}})
        return bool(began_ms >= asked_ms)

    wait_for("the copy of the archive", has_copied, 120)
    copied = record(voter, "upkeep")["copy"]
    assert not copied["failed"] and copied["whole_ms"] == whole_ms, copied


def lose_during_a_release(laptop: Booted, shop: Shop, voter: Booted, successor: Booted) -> None:
    # A restart would kill the prune that follows the first copy, and its lock would block copies for 15 minutes.
    wait_for_copy(voter, record(voter, "last")["id"])
    # Until the first base backup, the archive's record has the time at which the database has enrolled.
    wait_for("a base backup", lambda: "any moment of shop-db" in laptop.run("synod backup list"), 240)

    voter.run("echo SYNOD_BACKUP_AFTER_RELEASE_S=0 >>/etc/synod/backup.env && systemctl restart synod")
    began = back_up(laptop)
    last = record(voter, "last")
    wait_for_copy(voter, last["id"])

    laptop.run("sed -i 's/command: \\[files\\]/&\\n    environment: [SCHEMA=2]/' compose.yaml && synod deploy --no-build")
    released = time.time()
    archived = archived_moment(voter)

    copy_archive(voter)
    voter.power_off()
    shop.files.accept_loss(began)
    shop.rows.accept_loss(archived)
    assert max(shop.rows.acknowledged.values()) > released, "no row needs the copy of the archive"

    restore = f"{RESTORE} --second-target root@{successor.host_name}"
    said = laptop.run(f"! {restore} 2>&1")
    assert "the backup lacks release 2 of shop" in said and "may have the migrations of a later one" in said, said

    laptop.run("synod deploy --no-build")
    assert "was restored" in laptop.run(f"{restore} 2>&1")
    shop.cluster[:] = [successor]
    shop.audit()


def test() -> None:
    with machines("laptop", "a", "b", "c") as (laptop, voter, successor, third):
        connect(laptop, voter, successor, third)
        messages = start_webhook()
        store = Minio(f"{GATEWAY}:9000")
        store.create_locked("backups")
        store.create_locked("second")

        keys = " ".join(f"{name}={value}" for name, value in store.variables.items())
        said = laptop.run(f"{keys} synod init root@a --yes --backup-to {BUCKET} --second-backup-to {SECOND} --notify {WEBHOOK} 2>&1")
        assert said.count("the backups survive a stolen access key") == 2, said
        laptop.run("synod backup recovery-file recovery.json")
        shop = Shop(laptop, [voter], ARCHIVES, replicas=1)
        back_up(laptop)
        archived_moment(voter)
        assert "any moment of shop-db" in laptop.run("synod backup list")

        def audit() -> Any:
            change(voter, "audit", record(voter, "audit") | {"checked_ms": 0})
            wait_for("an audit", lambda: record(voter, "audit")["checked_ms"], 60)
            return record(voter, "audit")

        phase("the key is stolen")
        assert not audit()["backup"]["loss"]
        stolen = time.time()
        store.destroy("backups")
        wait_for("the message", lambda: "The backup target has lost" in str(messages), MESSAGE_SECONDS_MAX)
        phase(f"  the chat knows after {time.time() - stolen:.0f} s, with the longest wait for an audit")
        wait_for("a new backup", lambda: audit()["backup"]["loss"]["replaced_ms"], 180)
        wait_for("a new archive", lambda: audit()["archives"]["shop-db"]["span"], 240)

        phase("the machine and the replacement are destroyed")
        began = back_up(laptop)
        last = record(voter, "last")
        wait_for_copy(voter, last["id"])

        # The newest backup has none of the shop's volumes, and its manifest is deleted last.
        laptop.write("/root/other/compose.yaml", OTHER)
        laptop.run("cd other && synod deploy --min-healthy-time=1s")
        wait_for("the backup after that release", lambda: (record(voter, "release-run") or {}).get("began_ms", 0) > last["began_ms"], 300)
        extra = query(laptop, "backup list")[-1]["id"]
        wait_for("its copy", lambda: record(voter, "upkeep")["copy"]["extra"], 180)

        # The next audit would replace the backups, so it is put off.
        change(voter, "audit", audit() | {"checked_ms": int(time.time() + 280) * 1000})
        store.destroy("backups")
        attacked = time.time()
        archived = archived_moment(voter)
        voter.power_off()
        shop.files.accept_loss(began)
        shop.rows.accept_loss(archived)
        assert max(shop.rows.acknowledged.values()) > attacked, "no row was written after the attack"

        phase("one command brings it back")
        said = laptop.run(f"{keys} {RESTORE} root@b --new-access-key 2>&1")
        assert f"was restored with gaps from backup {extra}" in said and f"from the older backup {last['id']}" in said, said
        assert "older than the code" not in said, said
        shop.cluster[:] = [successor]
        shop.audit()

        phase("the new cluster backs up, and has its original's backups")
        check_backups(*shop.cluster)
        laptop.run(f"synod backup check && synod backup check --backup {last['id']}")
        assert len({one["cluster"] for one in query(laptop, "backup list")}) == 2

        phase("the second target brings back a database that is ahead of its code")
        lose_during_a_release(laptop, shop, successor, third)


ARCHIVES = build_images("app-s3", "patroni")
main(test)

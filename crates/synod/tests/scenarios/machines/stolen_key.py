"""stolen_key.py SYNOD PEERS: the cluster's own key destroys what it can in MinIO with Object Lock.

The chat knows. Then the replacement is destroyed too, with the only machine, and one command brings the application back.
"""

import json
import re
import shlex
import time
from typing import Any

from scenarios.harness.base import main, wait_for
from scenarios.harness.booted import GATEWAY, Booted, machines, phase
from scenarios.harness.judge import build_images
from scenarios.harness.laptop import BUCKET, WEBHOOK, check_backups, connect, start_webhook
from scenarios.harness.minio import Minio
from scenarios.machines.life import Shop, query

RESTORE = "synod init --from-backup recovery.json root@b"
SECOND = "s3://second/synod"
OTHER = """
services:
  idle: { image: "reference/app-s3:1", pull_policy: never, entrypoint: [sleep, "9000"], command: [] }
"""
MESSAGE_SECONDS_MAX = 600


def record(voter: Booted, name: str) -> Any:
    time.sleep(1)
    return json.loads(voter.run(f"synod get --print-value-only synod/backup/{name}").strip() or "null")


def back_up(laptop: Booted, voter: Booted) -> tuple[float, float]:
    """Returns the backup's start, and a later time up to which only the WAL archive has the rows."""
    began = time.time()
    wait_for("a backup", lambda: laptop.run("synod backup create"), 120)
    later = time.time() + 5
    wait_for("later rows in the archive", lambda: (record(voter, "archives/shop-db") or 0) > later * 1000, 240)
    return began, later


def test() -> None:
    with machines("laptop", "a", "b") as (laptop, voter, successor):
        connect(laptop, voter, successor)
        messages = start_webhook()
        store = Minio(f"{GATEWAY}:9000")
        store.create_locked("backups")
        store.create_locked("second")

        keys = " ".join(f"{name}={value}" for name, value in store.variables.items())
        said = laptop.run(f"{keys} synod init root@a --yes --backup-to {BUCKET} --second-backup-to {SECOND} --notify {WEBHOOK} 2>&1")
        assert said.count("the backups survive a stolen access key") == 2, said
        laptop.run("synod backup recovery-file recovery.json")
        shop = Shop(laptop, [voter], ARCHIVES, replicas=1)
        back_up(laptop, voter)
        assert "any moment of shop-db" in laptop.run("synod backup list")

        def audit() -> Any:
            due = json.dumps(record(voter, "audit") | {"checked_ms": 0})
            voter.run(f"synod put synod/backup/audit {shlex.quote(due)}")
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
        began, archived = back_up(laptop, voter)
        last = record(voter, "last")
        wait_for("the copy", lambda: record(voter, "upkeep")["copy"]["backup"] == last["id"], 180)

        # The newest backup has none of the shop's volumes, and its manifest is deleted last.
        laptop.write("/root/other/compose.yaml", OTHER)
        laptop.run("cd other && synod deploy --min-healthy-time=1s")
        wait_for("the backup after that release", lambda: (record(voter, "release-run") or {}).get("began_ms", 0) > last["began_ms"], 300)
        extra = query(laptop, "backup list")[-1]["id"]
        voter.power_off()
        store.destroy("backups")
        shop.files.accept_loss(began)
        shop.rows.accept_loss(archived)
        assert max(shop.rows.acknowledged.values()) * 1000 > last["began_ms"] + last["took_ms"], "no row needs the archive"

        phase("a restore from the second target would take the last whole backup")
        plan = laptop.run(f"! {RESTORE} --second-target 2>&1")
        assert last["id"] in plan and "--yes" in plan, plan

        phase("the restore names the time")
        option = re.findall(r"`(--as-of \S+)`", laptop.run(f"! {RESTORE} --yes 2>&1"))[-1]
        said = laptop.run(f"{keys} {RESTORE} --yes {option} --new-access-key 2>&1")
        assert f"was restored with gaps from backup {extra}" in said and f"from the older backup {last['id']}" in said, said
        assert "older than the code" not in said, said
        shop.cluster[:] = [successor]
        shop.audit()

        phase("the new cluster backs up, and has its original's backups")
        check_backups(*shop.cluster)
        laptop.run(f"synod backup check && synod backup check --backup {last['id']}")
        assert len({one["cluster"] for one in query(laptop, "backup list")}) == 2


ARCHIVES = build_images("app-s3", "patroni")
main(test)

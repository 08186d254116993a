"""sealed_upgrade.py SYNOD PEERS PREVIOUS: an upgrade seals the variables that the previous version has stored,
and restarts nothing."""

## needs: nft peers/deb/busybox-static peers/deb/runc $SYNOD_PREVIOUS
## test: variables_are_sealed_in_an_upgrade_from_the_previous_version $SYNOD_PREVIOUS

import json
import sys
from pathlib import Path

from scenarios.harness.base import main, run, synod, wait_for
from scenarios.harness.sealed import MARK, Cluster, assert_clean, assert_clean_files, enter_project, in_web, record

PREVIOUS = Path(sys.argv[3]).resolve()


def last_write(job: str) -> int:
    return int(json.loads(run(PREVIOUS, "get", "--output=json", f"synod/job/job/{job}"))["mod_revision"])


def test() -> None:
    cluster = Cluster(workers=1, program=PREVIOUS)
    backups = [f"--from={cluster.work}/backups", f"--key-file={cluster.work}/backup.key"]
    run(PREVIOUS, "backup", "key", "backup.key")
    enter_project()
    run(PREVIOUS, "deploy")
    run(PREVIOUS, "env", "web", f"BY_HAND={MARK}-by-hand")
    run(PREVIOUS, "deploy")

    # The migration rewrites these in the opposite order.
    owners = ("second", "first")
    for name in owners:
        settings = ["--no-port", "--min-healthy-time=1s", "--volume=shared:data", f"--env=A={MARK}-{name}"]
        run(PREVIOUS, "deploy", name, *settings, "--command", "sleep", "900")
        if name == "first":
            run(PREVIOUS, "backup", "create", f"--to={cluster.work}/backups", backups[1])
        run(PREVIOUS, "stop", f"default/{name}")
    revisions = [last_write(name) for name in owners]
    started = in_web("cat /tmp/started", PREVIOUS)
    assert MARK.encode() in cluster.snapshot(PREVIOUS)

    cluster.upgrade()
    root = cluster.certificate("root")

    def is_migrated() -> bool:
        status = json.loads(cluster.request(root, "/synod/upgrade")[1])
        return bool(status["migrated"] == status["program"])

    wait_for("the migrations", is_migrated, 60)
    assert_clean("the snapshot", cluster.snapshot())
    assert [record(name)["written"] for name in owners] == revisions
    assert "BY_HAND" in synod("history") and "sealed" not in synod("history")
    assert "synod.services" not in synod("get", "--prefix", "synod/job/job/", "--print-value-only")
    assert "unchanged" in run(PREVIOUS, "deploy", check=False)

    assert "unchanged" in synod("deploy", check=False)
    assert in_web("cat /tmp/started") == started
    synod("rollback", "--to=2")
    assert in_web("echo $BY_HAND $MODE") == f"{MARK}-by-hand {MARK}-variable"

    synod("backup", "recover", "--service=first", *backups)
    assert record("first")["job"]["env"]["A"] == f"{MARK}-first" and not record("first")["stopped"]
    assert "constraints" not in record("first")["job"]
    assert_clean("the snapshot after a recovery", cluster.snapshot())

    # The manual admits that the member's files keep the clear text, and promises that restored ones do not.
    files = [path for path in (cluster.work / "n1").rglob("*") if path.is_file()]
    print("clear text is left in:", [str(path.relative_to(cluster.work)) for path in files if MARK.encode() in path.read_bytes()])
    synod("keyspace", "snapshot", "restore", cluster.work / "snapshot.db", f"--data-dir={cluster.work}/restored")
    assert_clean_files(cluster.work / "restored")

    way_back = cluster.work / "n1/before-upgrade"
    assert_clean_files(way_back)
    synod("keyspace", "snapshot", "unseal", way_back / "main.db.sealed", f"--cluster-file={cluster.cluster_file}")
    run(PREVIOUS, "keyspace", "snapshot", "status", way_back / "main.db")


main(test)

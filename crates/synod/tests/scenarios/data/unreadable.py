"""scenarios.data.unreadable SYNOD PEERS [CASE...]: a task's manifest or a backup that cannot be read is not absent."""

## needs: setpriv peers/deb/busybox-static
## test: unreadable_manifests_and_backups_are_not_taken_for_absent

import json
from pathlib import Path

from scenarios.data.volumes import BACKUP, cluster
from scenarios.harness.base import SYNOD, Machine, main, run, synod, wait_for
from scenarios.harness.cases import attempt, run_cases

MACHINES: list[Machine] = []


def serve(name: str, *options: str) -> Path:
    """Deploys the service `NAME-db`. Returns the place to which it saves its file `rows` when it is stopped."""
    saved = Path(f"{name}.saved").resolve()
    script = f"trap 'sleep 1; cp rows {saved}; exit' TERM; touch rows; sleep 900 & wait"
    settings = [f"--application={name}", "--no-port", "--cores=0.1", "--min-healthy-time=1s"]
    synod("deploy", "db", *settings, *options, "--command", "sh", "-c", script)
    return saved


def damage_manifest(job: str) -> Path:
    [manifest] = Path().glob(f"n1*/jobs/{job}.*/run")
    manifest.write_text("{")
    return manifest


def back_up(target: str) -> tuple[bool, str]:
    return attempt("backup", "create", "--to", target, *BACKUP[1:])


def backup_ids(target: str) -> list[str]:
    return [json.loads(line)["id"] for line in synod("backup", "list", "--from", target, *BACKUP[1:], "--output=json").splitlines()]


def earlier_backup() -> None:
    back_up("damaged")
    [first] = backup_ids("damaged")
    Path("damaged/backups", first).write_text("damaged")
    _, said = back_up("damaged")
    assert first in said, f"the damaged backup is not reported: {said}"


def list_of_backups() -> None:
    """The volume is only in the earlier backup, and the directory's entries can be opened but not listed."""
    fails = Path("dump-fails").resolve()
    dumps = [f"--env=SYNOD_BACKUP_DUMP=test ! -e {fails} && echo rows", "--env=SYNOD_BACKUP_RESTORE=cat >/dev/null"]
    serve("rows", "--volume=rows-data", *dumps)
    back_up("unlisted")
    fails.touch()
    back_up("unlisted")
    fails.unlink()
    restore = ["volume", "restore", "rows-data", "--replace", f"--backup={backup_ids('unlisted')[1]}", "--from=unlisted", *BACKUP[1:]]
    Path("unlisted/backups").chmod(0o300)
    said = run("setpriv", "--bounding-set=-dac_override,-dac_read_search", SYNOD, *restore, check=False)
    assert "Permission denied" in said, f"the failed listing counts as an empty one: {said}"
    synod(*restore)


def writer_in_backup() -> None:
    serve("writer", "--volume=writer-data")
    assert back_up("unpaused")[0]
    manifest = damage_manifest("writer-db")
    is_complete, said = back_up("unpaused")
    assert not is_complete, f"a volume counts as saved, although its writer could not be paused: {said}"
    assert str(manifest) in said, said


def live_directory() -> None:
    saved = serve("live")
    rows = damage_manifest("live-db").with_name("work") / "rows"
    wait_for("its file", rows.exists)
    MACHINES[0].crash()
    wait_for("its end", lambda: saved.exists() or not rows.exists(), 60)
    assert saved.exists(), "the task's directory was deleted before it could save its file"


def test() -> None:
    MACHINES.extend(cluster(1))
    # A damaged manifest fails all later backups.
    run_cases(earlier_backup, list_of_backups, writer_in_backup, live_directory)


if __name__ == "__main__":
    main(test)

"""upgrade.py SYNOD PEERS OLDER: three nodes of an older version are upgraded by hand, under a Compose
application whose services call each other across machines. The older version's backup is then restored."""

## needs: nft peers/deb/busybox-static peers/deb/runc $SYNOD_PREVIOUS
## test: compose_application_keeps_serving_in_an_upgrade_from_the_previous_version $SYNOD_PREVIOUS

import itertools
import json
import shutil
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from scenarios.harness.base import SYNOD, Machine, get, key_pair, main, run, start_cluster, synod, wait_for
from scenarios.harness.boxes import box, push_box, serve

OLDER = Path(sys.argv[3]).resolve()
SCRIPTS = {
    "web": 'stored=$(wget -qO- "http://db/cgi-bin/note?$QUERY_STRING") && printf "\\r\\n$VERSION $(cat /run/secrets/word) $stored"',
    "db": 'echo "$QUERY_STRING" >>/data/notes && printf "\\r\\n$VERSION"',
}
DUMPED = {"SYNOD_BACKUP_DUMP": "cat /data/notes", "SYNOD_BACKUP_RESTORE": "cat >/data/notes"}
BACKUP = ["backups", "--key-file=backup.key"]
ACKNOWLEDGED: list[str] = []
NUMBERS = itertools.count()


def deploy(program: Path, **versions: str) -> None:
    services = {}
    for (name, script), node in zip(SCRIPTS.items(), ("n1", "n2")):
        Path(name).write_text(f"#!/bin/sh\nprintf 'Content-Type: text/plain\\r\\n'\n{script}\n")
        Path(name).chmod(0o755)
        start = f"echo started >>/data/starts; {serve('/www')}"
        services[name] = box(start, f"./{name}:/www/cgi-bin/note:ro", f"{name}:/data", image="box:1", restart="always")
        services[name]["environment"] = {"VERSION": versions[name]}
        services[name]["deploy"] = {"placement": {"constraints": [f"node.hostname == {node}"]}}
    services["db"]["environment"] |= DUMPED
    services["web"] |= {"ports": ["8080:80"], "secrets": ["word"], "depends_on": ["db"]}
    Path("word").write_text("secret")
    project = {"name": "shop", "services": services, "volumes": dict.fromkeys(services), "secrets": {"word": {"file": "word"}}}
    Path("compose.yaml").write_text(json.dumps(project))
    print(run(program, "deploy", "compose.yaml"))


def write(front: Machine, expected: str) -> bool:
    note = str(next(NUMBERS))
    answer = get(f"{front.address}:8080", f"/cgi-bin/note?{note}")
    assert answer == expected, answer
    ACKNOWLEDGED.append(note)
    return True


def install(program: Path) -> Path:
    """Replaces the file as a package does, so that the old binary is gone."""
    return Path(shutil.copy(program, "synod.new")).replace("synod").resolve()


def restart(machine: Machine) -> None:
    machine.restart(machine.node.terminate)
    wait_for("its readiness", lambda: [synod("status", "--ready", f"--endpoints={machine.address}:2379")])


def test() -> None:
    cluster = start_cluster(3, "--jobs", is_apart=True, program=install(OLDER))
    front, stop = cluster[0], threading.Event()
    push_box(f"{front.address}:9000", key_pair())
    deploy(OLDER, web="1", db="1")
    wait_for("the application", lambda: write(front, "1 secret 1"))
    saved = ACKNOWLEDGED[-1]
    run(OLDER, "backup", "key", "backup.key")
    run(OLDER, "backup", "create", "--to", *BACKUP)

    def keep_writing() -> None:
        while not stop.wait(0.1):
            write(front, "1 secret 1")

    install(SYNOD)
    with ThreadPoolExecutor() as pool:
        writer = pool.submit(keep_writing)
        try:
            for machine in cluster:
                restart(machine)
                count = len(ACKNOWLEDGED)
                wait_for("more writes", lambda: writer.done() or len(ACKNOWLEDGED) > count + 20)
        finally:
            stop.set()
        writer.result()
    deploy(SYNOD, web="1", db="1")
    assert [json.loads(line)["state"] for line in synod("release", "list", "-ojson").splitlines()] == ["succeeded"]
    for service in SCRIPTS:
        assert synod("exec", "-T", service, "cat", "/data/starts", input="") == "started\n"

    # A new container calls one of the older version, and later the other way round.
    deploy(SYNOD, web="2", db="1")
    write(front, "2 secret 1")
    assert synod("exec", "-T", "db", "wget", "-qO-", "http://web/cgi-bin/note?back", input="") == "2 secret 1"
    # Back to a version that the older version has stored.
    synod("rollback", "web")
    write(front, "1 secret 1")
    deploy(SYNOD, web="3", db="3")
    write(front, "3 secret 3")
    # The older client still deploys, and a rollback undoes that too.
    deploy(OLDER, web="4", db="3")
    write(front, "4 secret 3")
    synod("rollback")
    write(front, "3 secret 3")
    assert set(ACKNOWLEDGED) <= set(synod("exec", "-T", "db", "cat", "/data/notes", input="").split())
    print(f"all {len(ACKNOWLEDGED)} acknowledged writes are there")

    print(synod("backup", "verify", "--from", *BACKUP))
    synod("volume", "restore", "shop_db", "--replace", "--from", *BACKUP)
    assert synod("exec", "-T", "db", "cat", "/data/notes", input="").split()[-1] == saved


main(test)

"""volumes.py SYNOD PEERS CASE: an application's volumes are imported, limited, drained, lost and recovered."""

## needs: peers/deb/busybox-static
## test: services_of_a_lost_machine_come_back_with_the_advised_command loss
## test: volumes_are_imported_exported_restored_drained_and_limited transfer
## test: move_loses_nothing_whenever_either_machine_dies kills

import json
import os
import re
import shlex
import signal
import sys
import time
from pathlib import Path
from typing import Any

from scenarios.harness.base import SYNOD, Machine, get, key_pair, main, run, start, start_cluster, synod, wait_for
from scenarios.harness.boxes import IDLE, Service, box, push_box

BACKUP = ["backups", "--key-file=backup.key"]
WRITER = f"(while :; do echo $RANDOM >>/data/log; sleep 0.2; done) & {IDLE}"


def cluster(count: int = 3) -> list[Machine]:
    machines = start_cluster(count, "--jobs", "--job-offer=cores=4,memory=8GiB", is_apart=True, has_ids=True)
    push_box(f"{machines[0].address}:9000", key_pair())
    synod("backup", "key", "backup.key")
    return machines


def deploy(services: dict[str, Service], **volumes: object) -> None:
    image = {"image": "box:1", "pull_policy": "never"}
    project = {"name": "shop", "services": {name: image | one for name, one in services.items()}, "volumes": volumes}
    Path("compose.yaml").write_text(json.dumps(project))
    synod("deploy", "compose.yaml", "--min-healthy-time=1s")


def shell(name: str, script: str) -> str:
    return synod("job", "exec", f"shop-{name}", "--", "sh", "-c", script, input="").strip()


def volumes(*, orphans: bool = False) -> dict[str, Any]:
    listed = map(json.loads, synod("volume", "list", "--output=json").splitlines())
    return {f"{v['volume']}/{v['instance']}": v for v in listed if (v["state"] == "orphan") == orphans}


def refused(reason: str, *command: str, **options: Any) -> None:
    said = run("sh", "-c", '"$@" && echo accepted', "sh", SYNOD, *command, check=False, **options)
    assert reason in said and not said.endswith("accepted\n"), said


def explained(text: str) -> str:
    def probe() -> str:
        said = synod("explain", "--all", check=False)
        assert text in said, said
        return said

    return wait_for(text, probe, 90)


def revive(machine: Machine) -> None:
    run("ip", "link", "set", machine.name, "up")
    machine.boot()
    ready = re.compile(rf"^{machine.name} .*(ready|recovering)", re.MULTILINE)
    wait_for("its return", lambda: ready.search(synod("job", "nodes")), 90)


def loss() -> None:
    """The lost machine is only cut off, so its writers run until it returns."""
    machines = cluster(4)
    dumped = {"SYNOD_BACKUP_DUMP": "cat /rows/all", "SYNOD_BACKUP_RESTORE": "cat >/rows/all"}
    services = {
        "web": box(WRITER, "data:/data"),
        "worker": box(IDLE, "data:/data", "cache:/cache", environment={"SYNOD_BACKUP_EXCLUDE": "/cache"}),
        "db": box(IDLE, "rows:/rows", "data:/data:ro", environment=dumped),
    }
    deploy(services, data={}, cache={}, rows={})
    synod("deploy", "peers", "--count=3", "--volume=peer", "--no-port", "--cores=0.1", "--min-healthy-time=1s", "--command", "sleep", "900")
    homes = [volume["node"] for label, volume in volumes().items() if label.startswith("peer")]
    synod("volume", "move", "shop_data", next(name for name in [volumes()["shop_data/0"]["node"], *homes] if name in homes))
    lost = next(machine for machine in machines if machine.name == volumes()["shop_data/0"]["node"])
    replica = f"peer/{homes.index(lost.name)}"
    # The worst case for a command that tries the endpoints in order.
    os.environ["SYNOD_ENDPOINTS"] = ",".join(f"{one.address}:2379" for one in sorted(machines, key=lambda one: one != lost))
    in_replica = ["job", "exec", "peers", f"--task={replica[-1]}", "--", "sh", "-c"]
    synod(*in_replica, "touch $SYNOD_VOLUME_PEER/old", input="")
    shell("db", "echo saved >/rows/all")
    shell("worker", "echo saved >/data/file")
    synod("backup", "create", "--to", *BACKUP)
    shell("db", "echo late >/rows/all")
    shell("worker", "echo late >/data/file")
    refused("is up", "volume", "recover", lost.name)

    run("ip", "link", "set", lost.name, "down")
    said = explained("synod volume recover")
    assert "fewer resources" not in said and "shop_cache/0 is in no backup" in said, said
    assert "shop_rows/0 loses what was written since its last copy" in said, said
    # This backup fails, and must not make the cluster forget the earlier copies.
    for command in (["backup", "create", "--to", *BACKUP], ["logs", "shop"], ["job", "logs", "peers"]):
        began = time.monotonic()
        synod(*command, check=False)
        print(f"{command[:2]} took {time.monotonic() - began:.1f} s")
    advised = set(re.findall(r"`synod (volume recover .*?)`", " ".join(explained("volume recover").split())))
    [advice] = (command for command in advised if "--only" not in command)
    assert not any("shop_data" in command and replica in command for command in advised - {advice}), advised
    command = shlex.split(advice)
    refused("--from TARGET --key-file FILE", *command)
    command[3:3] = ["--from", *BACKUP]
    assert command[-1] == f"{replica},shop_cache/0", command
    before = volumes()
    refused("healthy peers", *command[:-2])
    refused("--accept-loss-since", *command[:-4], *command[-2:])
    refused("--accept-loss-since", *command[:-3], "2999-01-01T00:00:00Z", *command[-2:])
    refused("has a copy", *command, "--start-empty=shop_data/0")
    synod(*command, "--dry-run")
    assert [v["created_ms"] for v in volumes().values()] == [v["created_ms"] for v in before.values()]
    print(synod(*command))
    assert wait_for("the group", lambda: shell("worker", "cat /data/file"), 60) == "saved"
    assert shell("db", "cat /rows/all /data/file").split() == ["saved", "saved"]
    assert wait_for("the replica", lambda: synod(*in_replica, "ls $SYNOD_VOLUME_PEER; echo .", input=""), 60) == ".\n"

    run("ip", "link", "set", lost.name, "up")
    wait_for("the orphans", lambda: len(volumes(orphans=True)) == 4, 90)
    [log] = Path().glob(f"{lost.name}*/jobs/volumes/shop_data.*/data/log")

    def is_quiet() -> bool:
        size = log.stat().st_size
        time.sleep(2)
        return log.stat().st_size == size

    wait_for("the old writer's end", is_quiet, 60)
    assert lost.name not in {volume["node"] for volume in volumes().values()}
    for name in ("shop_data", "shop_rows", "shop_cache"):
        synod("volume", "adopt", lost.name, name, "--replace")
    wait_for("the old data", lambda: shell("db", "cat /rows/all /data/file").split() == ["late", "late"], 90)


def transfer() -> None:
    machines = cluster()
    script = "mkdir -p in/sub/empty; cd in; head -c 700K /dev/urandom >sub/big; truncate -s 2M holes; echo one >file"
    run("sh", "-ec", f"{script}; ln file hard; ln -s file soft; chown -R 70:71 sub; chmod 750 . sub; cd ..; tar -cf in.tar in")
    refused("--application shop", "volume", "import", "shop_data", "in")
    created = ["volume", "import", "shop_data", "-", "--strip-components=1", "--application=shop"]
    for name, make, reason in (("cut", "head -c 2048 in.tar", "ends early"), ("zip", "gzip <in.tar", "compressed")):
        run("sh", "-c", f"{make} >{name}")
        refused(reason, *created, stdin=Path(name).open("rb"))
    assert not volumes() and not volumes(orphans=True)
    assert json.loads(synod(*created, "--output=json", stdin=Path("in.tar").open("rb")))["orphan"] is None
    deploy({"web": box(IDLE, "data:/data"), "side": box(IDLE, "data:/data")}, data={"x-synod": {"size": "16m"}})
    assert shell("web", "stat -c '%u:%g %a' /data/sub; cat /data/soft").split() == ["70:71", "750", "one"]

    assert json.loads(synod("volume", "export", "shop_data", "out", "--output=json"))["bytes"] > 700_000
    synod("volume", "export", "shop_data", "out.tar")
    run("bash", "-eo", "pipefail", "-c", f"mkdir piped; {SYNOD} volume export shop_data - | tar -xC piped; tar -df out.tar -C in")
    for copy in ("out", "piped"):
        run("tar", "-df", "out.tar", "-C", copy)
        run("diff", "-r", "in", copy)
    refused("already exists", "volume", "export", "shop_data", "out")

    synod("backup", "create", "--to", *BACKUP)
    Path("out/file").write_text("two")
    refused("--replace", "volume", "import", "shop_data", "out")
    synod("volume", "import", "shop_data", "out", "--replace")
    wait_for("the import", lambda: shell("side", "cat /data/hard") == "two", 60)
    refused("--replace", "volume", "restore", "shop_data", "--from", *BACKUP)
    [restored] = json.loads(synod("volume", "restore", "shop_data", "--from", *BACKUP, "--replace", "--output=json"))["volumes"]
    assert restored["loaded"] and restored["kind"] == "files", restored
    wait_for("the restore", lambda: shell("side", "cat /data/hard") == "one", 60)
    assert sorted(f.read_text().strip() for f in Path().glob("*/jobs/volumes/*/data/file")) == ["one", "one", "two"]

    old = volumes()["shop_data/0"]["node"]
    refused("--move-volumes", "job", "drain", old)
    assert "is drained" in synod("job", "drain", old, "--move-volumes")
    assert volumes()["shop_data/0"]["node"] != old and shell("web", "cat /data/file") == "one"

    shell("web", f"head -c {14 << 20} /dev/urandom >/data/large")
    explained("and its limit is 16")
    volume = volumes()["shop_data/0"]
    assert 14 << 20 < volume["bytes"] < volume["limit_bytes"] == 16 << 20, volume
    assert 'synod_volume_bytes{volume="shop_data/0"}' in "".join(get(f"{one.address}:2379", "/metrics") for one in machines)
    synod("job", "exec", "shop-web", "--", "sh", "-c", f"head -c {8 << 20} /dev/urandom >/data/more", input="", check=False)
    wait_for("the kill", lambda: "exceeds its size limit" in synod("job", "status", "shop-web", check=False))
    wait_for("the incident", lambda: "All is well" not in explained("shop-web"))
    assert "delete data" not in explained("and has grown most in")
    deploy({"web": box(IDLE, "data:/data"), "side": box(IDLE, "data:/data")}, data={"x-synod": {"size": "1g"}})
    assert shell("web", "cat /data/file") == "one"


def kills() -> None:
    """Each machine of a move dies, with all its processes, in each phase. The command is paused
    meanwhile, so that the phase cannot end first.
    """
    machines, acknowledged = cluster(), Path("acknowledged").resolve()
    options = ["--volume=rows", "--volume=pages:pages:size=1GiB", "--no-port", "--cores=0.1", "--min-healthy-time=2s"]
    synod("deploy", "writer", *options, "--command", sys.executable, Path(__file__).with_name("writer.py"), acknowledged)
    in_writer = ["job", "exec", "writer", "--", "sh", "-c"]
    synod(*in_writer, "head -c 32M /dev/urandom >$SYNOD_VOLUME_ROWS/large", input="")
    digest = synod(*in_writer, "cksum <$SYNOD_VOLUME_ROWS/large", input="")
    for phase in ("copying pages", "copying the last changes", "starting writer"):
        for role in range(2):
            source, target, _ = pair = sorted(machines, key=lambda one: one.name != volumes()["rows/0"]["node"])
            Path("move.log").write_text("")
            move = start("move", SYNOD, "volume", "move", "rows", target.name, "--health-timeout=10s")
            receiving = f"{target.name}*/jobs/volumes/*/incoming/large"
            while phase not in Path("move.log").read_text() or phase == "copying pages" and not any(Path().glob(receiving)):
                assert move.poll() is None, Path("move.log").read_text()
                time.sleep(0.002)
            move.send_signal(signal.SIGSTOP)
            pair[role].lose()
            move.send_signal(signal.SIGCONT)
            wait_for("the loss", lambda: not re.search(rf"^{pair[role].name} .*(ready|recovering)", synod("job", "nodes"), re.MULTILINE), 60)
            revive(pair[role])
            move.wait(150)
            print(f"{('source', 'target')[role]} killed while {phase}:", Path("move.log").read_text().splitlines()[-1])
            count = len(acknowledged.read_text().split())
            wait_for("more rows", lambda: len(acknowledged.read_text().split()) > count + 10, 120)
            # After the loss of a row, the writer would use its number again.
            rows = [int(row) for row in acknowledged.read_text().split()]
            assert rows == sorted(set(rows))
            assert wait_for("the writer", lambda: synod(*in_writer, "cksum <$SYNOD_VOLUME_ROWS/large", input="")) == digest
            assert phase == "starting writer" or volumes()["rows/0"]["node"] == source.name
            wait_for("the partial copy's deletion", lambda: not any(Path().glob("*/jobs/volumes/*/incoming")), 90)


if __name__ == "__main__":
    main({"loss": loss, "transfer": transfer, "kills": kills}[sys.argv[3]])

"""drill.py SYNOD PEERS NAME: backs up the reference application, and brings it back.

The commands come from docs/reference/backup.md. Only `systemctl` is replaced.
"""

## needs: curl nft peers/deb/runc
## test: reference_application_is_restored_as_the_manual_says restore
## test: reference_application_keeps_its_rows_through_mistakes mistakes

import json
import os
import pty
import re
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

from scenarios.harness.base import ROOT, STOP_AT_EXIT, SYNOD, Machine, get, main, run, start, synod, wait_for
from scenarios.harness.judge import REFERENCE, Synod, build_images

PAGE = (ROOT / "docs/reference/backup.md").read_text()
ARCHIVES = build_images()
CLUSTER_FILE = "/etc/synod/cluster.pem"
PHOTO = bytes(range(256)) * 4096
FROM = ["--from", "/srv/backups", "--key-file", "backup.key"]


def example(heading: str, index: int) -> str:
    section = PAGE.split(f"\n## {heading}\n")[1]
    return str(re.findall(r"\n\n((?:    .*\n)+)", section)[index])


class Cluster:
    """Machines at consecutive addresses, each with a secure member, a worker and a /var/lib."""

    def __init__(self, numbers: range, first_address: int) -> None:
        self.machines = [Machine(number, is_apart=True) for number in numbers]
        self.addresses = [f"10.0.0.{first_address + i}" for i in range(len(numbers))]
        for machine, address in zip(self.machines, self.addresses, strict=True):
            Path(machine.name).mkdir()
            run(*machine.enter, "ip", "address", "add", f"{address}/24", "dev", "eth0")
        run("ip", "address", "replace", "10.0.0.100/24", "dev", "lan")
        run("ip", "neighbour", "flush", "dev", "lan")

    def shell(self, i: int, script: str) -> list[str]:
        """Returns the command that runs a script from the manual on a machine."""
        script = re.sub(r"10\.0\.0\.([123])", lambda m: self.addresses[int(m[1]) - 1], script)
        script = script.replace("--name n1", f"--name n{i + 1}")
        own = f"mount --bind {self.machines[i].name} /var/lib; systemctl() {{ :; }}"
        return [*self.machines[i].enter, "unshare", "--mount", "sh", "-ec", f"{own}\n{script}"]

    def start(self, is_restored: bool = False) -> None:
        members = ",".join(f"n{i}=https://{one}:2380" for i, one in enumerate(self.addresses, 1))
        places = list(enumerate(zip(self.machines, self.addresses, strict=True), 1))
        for i, (machine, host) in places:
            ports = {"client": 2379, "peer": 2380, "s3": 9000}
            options = [f"--listen-{api}-urls=https://{host}:{port}" for api, port in ports.items()]
            options += [f"--name=n{i}", f"--data-dir={machine.name}/synod", "--listen-http-urls="]
            options += [f"--initial-cluster={members}", "--heartbeat-ms=100", "--election-ms=1000"]
            start(machine.name, *machine.enter, SYNOD, "server", *options)
        self.use()
        wait_for("the object store", lambda: synod("object", "key"))
        alone = {name: value for name, value in os.environ.items() if not name.startswith("SYNOD_")}
        for i, (machine, _) in places:
            if is_restored:
                synod("job", "revoke-node", f"w{i}")
            joining = alone | {"SYNOD_JOIN": synod("join-token", "create").strip()}
            options = [f"--name=w{i}", f"--data-dir={machine.name}/worker", "--listen=auto"]
            command = [SYNOD, "worker", *options, "--job-offer=cores=4,memory=8GiB"]
            STOP_AT_EXIT.append(start(f"{machine.name}-worker", *machine.enter, *map(str, command), env=joining))
        offers = ["get", "--prefix", "synod/job/offer/"]
        wait_for("all workers", lambda: synod(*offers).count("cores_milli") == len(places))

    def use(self) -> None:
        os.environ["SYNOD_ENDPOINTS"] = ",".join(f"{one}:2379" for one in self.addresses)

    def find(self, site: Synod) -> None:
        """Points the site at this cluster, and at the machine that runs its nginx."""

        def serves() -> str | None:
            for address in self.addresses:
                if "up" in run("curl", "--silent", "--max-time", "5", f"{address}:8080/up", check=False):
                    return f"{address}:8080"
            return None

        self.use()
        site.address = wait_for("the site", serves, 180)

    def restore(self) -> None:
        for i in range(len(self.machines)):
            run(*self.shell(i, example("Restore a cluster by hand", 0)))
        self.start(is_restored=True)
        script = self.shell(0, example("Restore a cluster by hand", 1))
        done = subprocess.run(script, capture_output=True, text=True, check=False)
        print(done.stderr + done.stdout)
        # The queue has no dump command, and is restored from its files.
        assert done.returncode == 0 and "dumps: 3 recovered" in done.stdout


def sql(site: Synod, statement: str) -> str:
    return site.exec("db", f'psql -U postgres -XAt -c "{statement}"').strip()


def contents(site: Synod) -> tuple[str, str, str]:
    rows = sql(site, "SELECT * FROM orders_order ORDER BY id")
    grants = sql(site, "SELECT relacl FROM pg_class WHERE relname = 'orders_order'")
    return rows, grants, site.exec("web", "cd /uploads; stat -c '%n %U' *; sha256sum *")


def add_data(site: Synod, name: str) -> None:
    status, number = site.request("/orders", b"")
    assert status == 200, number
    wait_for("the worker", lambda: get(site.address, f"/orders/{int(number)}") == "shipped", 60)
    assert site.request(f"/uploads/{name}", PHOTO) == (200, name.encode())


def deploy(members: int) -> tuple[Cluster, Synod]:
    for name in ("upper", "work"):
        Path(name).mkdir()
    run("mount", "-t", "overlay", "-o", "lowerdir=/etc,upperdir=upper,workdir=work", "etc", "/etc")
    run("mount", "-t", "tmpfs", "tmpfs", "/srv")
    run("mount", "--mkdir", "-t", "tmpfs", "tmpfs", "/etc/synod")
    Path("/run/bin").mkdir()
    Path("/run/bin/synod").symlink_to(SYNOD)
    synod("cluster-file", CLUSTER_FILE)
    os.environ.update(SYNOD_CLUSTER_FILE=CLUSTER_FILE, PATH=f"/run/bin:{os.environ['PATH']}")
    cluster = Cluster(range(1, members + 1), 1)
    cluster.start()
    synod("certificate", "root")
    os.environ["SSL_CERT_FILE"] = str(Path("ca.pem").resolve())
    site = Synod(cluster.addresses[0], ARCHIVES, "https://")
    site.apply()
    cluster.find(site)
    add_data(site, "first.jpg")
    sql(site, "CREATE ROLE reports; GRANT SELECT ON orders_order TO reports")
    return cluster, site


def back_up() -> None:
    run("sh", "-ec", example("Back up to another target", 0))
    os.environ["BACKUP"] = json.loads(synod("backup", "list", *FROM, "--output=json"))["id"]


def task_states() -> dict[str, object]:
    """Leaves out the rest of the records, because their peaks of memory change by themselves."""
    rows = (line.split("\t") for line in synod("get", "--prefix", "synod/job/task/").splitlines())
    return {key: json.loads(record)["state"] for key, record in rows}


def restore() -> None:
    """Restores a copy beside the original, and then the original after all its machines are gone."""
    original, site = deploy(3)
    saved = contents(site)
    back_up()
    add_data(site, "second.jpg")
    newer = contents(site)
    tasks = task_states()
    assert "reports=r" in saved[1] and newer != saved and "synod/job/task/shop-db/0" in tasks

    copy = Cluster(range(4, 7), 4)
    copy.restore()
    copy.find(site)
    synod("backup", "recover", *FROM, "--volumes", "--replace")
    assert contents(site) == saved
    synod("backup", "create", "--to", *FROM[1:])
    original.find(site)
    assert contents(site) == newer
    assert task_states() == tasks
    print("the copy has changed nothing in the original")

    for machine in original.machines + copy.machines:
        machine.lose()
    successor = Cluster(range(7, 10), 1)
    successor.restore()
    successor.find(site)
    assert contents(site) == saved and site.request("/uploads/first.jpg") == (200, PHOTO)
    add_data(site, "third.jpg")


def at_terminal(answer: str, *args: str) -> int:
    keyboard, terminal = pty.openpty()
    os.write(keyboard, f"{answer}\n".encode())
    return subprocess.call([SYNOD, *args], stdin=terminal, stderr=terminal)


def mistakes() -> None:
    """Interrupts a load, declines another, redirects input in vain, and deploys a late crash."""
    _, site = deploy(1)
    sql(site, "CREATE TABLE events AS SELECT n, md5(n::text) FROM generate_series(1, 1000000) n")
    back_up()
    verified = json.loads(synod("backup", "verify", *FROM, "--load", "--output=json"))
    assert sorted(verified["dumps_loaded"]) == ["shop_db/0", "shop_queue/0", "shop_uploads/0"], verified
    assert "verify" not in synod("volume", "list")

    count = "SELECT count(*) FROM events"
    sql(site, "INSERT INTO events VALUES (0, 'newer')")
    recover = ["backup", "recover", *FROM, "--service", "shop-db"]
    assert at_terminal("n", *recover, "--replace") == 1 and sql(site, count) == "1000001"
    loading = start("recover", SYNOD, *recover, "--replace")
    copying = "SELECT 1 FROM pg_stat_progress_copy WHERE tuples_processed > 0"
    wait_for("the load", lambda: sql(site, copying), 60)
    loading.send_signal(signal.SIGINT)
    # The load goes into a new directory, and its transaction leaves nothing there.
    assert loading.wait() != 0 and sql(site, "SELECT to_regclass('events') IS NULL") == "t"
    wait_for("the old data", lambda: "orphan" in synod("volume", "list"))
    assert site.request("/")[0] == 500 and "unloaded" in synod("volume", "list")
    assert at_terminal("y", *recover) == 0 and sql(site, count) == "1000000"
    wait_for("the site", lambda: get(site.address, "/"))

    like = ["job", "run", "--like", "shop-web", "--command"]
    assert "cannot read stdin" in synod(*like, "cat", input="rows", check=False)
    write = subprocess.call([SYNOD, *like, "touch", "/uploads/lost"], stdin=subprocess.DEVNULL)
    assert write != 0

    Path("crash.yaml").write_text("services: { worker: { command: sh -c 'sleep 2; exit 1' } }")
    files: list[str | Path] = [REFERENCE / "compose.yaml", "--override", "crash.yaml"]
    crashed = synod("deploy", *files, env=os.environ | site.environment, check=False)
    assert "release 2 of shop-worker is unhealthy" in crashed and re.search(r"shop-worker (returns to|keeps running) release 1", crashed), crashed
    add_data(site, "second.jpg")


DRILLS: dict[str, Callable[[], None]] = {"restore": restore, "mistakes": mistakes}
main(DRILLS[sys.argv[3]])

"""life.py SYNOD PEERS CASE: each event in a machine's life takes one command, and loses no acknowledged write.

returns: a voter and a worker return with expired certificates, and with new addresses. The worker takes a vote.
losses: the machine of a database's primary is replaced. Then two machines are lost, and return too late.
small: the only machine changes its address, gets a learner, and is lost.
"""

## needs: curl nft openssl ssh systemd-nspawn peers/deb/busybox-static peers/deb/libwrap0 peers/deb/openssh-server peers/deb/runc peers/deb/tini
## test: machines_return_with_expired_certificates_or_new_addresses_and_take_a_free_vote returns
## test: database_outlives_a_replacement_and_the_loss_of_two_machines losses
## test: only_machine_changes_its_address_and_a_learner_succeeds_it small

import http.client
import itertools
import json
import os
import sys
import threading
import time
import uuid
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

from scenarios.harness.ageing import change_address, expire_certificates
from scenarios.harness.base import ROOT, get, main, run, wait_for
from scenarios.harness.booted import Booted, machines, phase
from scenarios.harness.judge import REFERENCE, build_images
from scenarios.harness.laptop import BUCKET, INIT, S3_URL, connect, start_bucket, wait_for_sshd

UNITS = "synod synod-container-worker synod-proxy"
COMPOSE = """
name: shop
include: [postgres.yaml]
x-notebook: &notebook
  image: reference/app-s3:1
  pull_policy: never
  entrypoint: [python3, /notebook.py]
  user: root
  stop_signal: SIGKILL
services:
  rows:
    <<: *notebook
    command: [rows]
    volumes: ["./notebook.py:/notebook.py:ro"]
    deploy: { mode: global, update_config: { monitor: 1s } }
    x-synod: { hosts: [rows.example], port: 8000 }
  files:
    <<: *notebook
    command: [files]
    volumes: ["./notebook.py:/notebook.py:ro", "files:/data"]
    deploy: { update_config: { monitor: 1s } }
    x-synod: { hosts: [files.example], port: 8000 }
volumes:
  files:
"""


class Ledger:
    """Keeps writing to a service through each machine in turn, and records what it acknowledges."""

    def __init__(self, service: str, cluster: list[Booted]) -> None:
        self.host, self.cluster = f"{service}.example", cluster
        self.acknowledged: dict[str, float] = {}
        self.audited = time.time()
        threading.Thread(target=self.keep_writing, daemon=True).start()

    def write(self, machine: Booted) -> bool:
        key = uuid.uuid4().hex
        with closing(http.client.HTTPConnection(machine.address, timeout=2)) as connection:
            connection.request("POST", f"/{key}", b"", {"Host": self.host})
            answer = connection.getresponse().read().decode()
        assert answer == key, answer
        self.acknowledged[key] = time.time()
        return True

    def keep_writing(self) -> None:
        for turn in itertools.count():
            time.sleep(0.3)
            with suppress(AssertionError, OSError, http.client.HTTPException):
                cluster = self.cluster.copy()
                self.write(cluster[turn % len(cluster)])

    def accept_loss(self, since: float) -> None:
        self.acknowledged = {key: at for key, at in self.acknowledged.copy().items() if at < since}

    def audit(self) -> None:
        """Checks that each machine's balancer takes writes, and that none is lost."""
        wait_for(f"writes to {self.host}", lambda: all(map(self.write, self.cluster)), 120)
        expected = self.acknowledged.copy()
        lost = expected.keys() - wait_for(self.host, lambda: get(self.cluster[0].address, "/", self.host)).split()
        assert not lost, f"{self.host} has lost {len(lost)} of {len(expected)} writes"
        times = sorted([self.audited, *(at for at in expected.values() if at > self.audited)])
        phase(f"  {self.host} has all {len(expected)} writes, and paused for at most {max(b - a for a, b in itertools.pairwise(times)):.0f} s")
        self.audited = time.time()


def query(laptop: Booted, arguments: str) -> list[Any]:
    return [json.loads(line) for line in laptop.run(f"synod {arguments} --output json").splitlines()]


def interrupt(laptop: Booted, command: str, machine: Booted, step: str) -> None:
    """Kills a command at a step, with its part on a machine, which would go on by itself."""

    def is_due(line: str) -> bool:
        if step in line:
            machine.run("lslocks -nro PID,PATH | awk '$1 > 1 && /synod-setup.lock/ { print $1 }' | xargs -r kill -9; true")
        return step in line

    assert laptop.run_or_kill(f"{command} || {{ sleep 5; false; }}", is_due) is None


def change(laptop: Booted, command: str, *interruptions: tuple[Booted, str]) -> Any:
    """Runs a `synod machine` dry, killed at these steps, in full, and once more. Returns its first plan."""
    phase(f"  $ synod machine {command}")
    plan = query(laptop, f"machine {command} --dry-run")[0]
    for machine, step in interruptions:
        interrupt(laptop, f"synod machine {command} --yes", machine, step)
    print(laptop.run(f"synod machine {command} --yes"))
    if command.startswith("replace"):
        laptop.refuses(f"synod machine {command} --yes", "has no machine")
        command = f"add {command.split()[-1]}"
    again = query(laptop, f"machine {command} --yes")[0]
    assert {step["action"] for step in again["steps"]} <= {"promote", "verify"}, again
    return plan


def push_images(voter: Booted, archives: list[str]) -> None:
    key = voter.run("synod object key --output json")
    trusted = os.environ | {"SSL_CERT_FILE": str(voter.root / "etc/synod/cluster.pem")}
    run(sys.executable, REFERENCE / "push.py", f"https://{voter.address}:{voter.s3_port()}", *archives, input=key, env=trusted)


class Shop:
    """A replicated database and a plain volume, under traffic."""

    def __init__(self, laptop: Booted, cluster: list[Booted], archives: list[str], replicas: int = 3, template: str = "") -> None:
        self.laptop, self.cluster = laptop, cluster
        self.replicas = replicas
        push_images(cluster[0], archives)
        laptop.write("/root/notebook.py", Path(__file__).with_name("notebook.py").read_text())
        laptop.write("/root/postgres.yaml", template or (ROOT / "deploy/postgres.yaml").read_text())
        if replicas == 1:
            laptop.run("sed -i 's/replicas: 3/replicas: 1/; s/mode_strict: true/mode_strict: false/' /root/postgres.yaml")
        laptop.write("/root/compose.yaml", COMPOSE)
        laptop.write("/root/.env", "POSTGRES_PASSWORD=secret\n")
        laptop.run("synod deploy --no-build")
        self.sql("CREATE TABLE notes (key text)")
        self.rows, self.files = Ledger("rows", cluster), Ledger("files", cluster)
        self.audit()

    def sql(self, statement: str) -> list[str]:
        return self.laptop.run(f"synod exec -T db psql -XAt -c '{statement}'").split()

    def primary(self) -> Booted:
        [node] = (one["node"] for one in query(self.laptop, "ps db") if one.get("primary"))
        return next(machine for machine in self.cluster if machine.host_name == node)

    def audit(self) -> None:
        def is_whole() -> bool:
            time.sleep(2)
            instances = query(self.laptop, "ps")
            assert [one["state"] for one in instances] == ["healthy"] * (self.replicas + 1 + len(self.cluster)), instances
            return self.sql("SELECT sync_state, state FROM pg_stat_replication") == ["quorum|streaming"] * (self.replicas - 1)

        wait_for("all instances, and the standbys", is_whole, 180)
        self.rows.audit()
        self.files.audit()


def boot(laptop: Booted, *servers: Booted) -> None:
    for server in servers:
        # A node without a quorum holds up the later targets.
        server.boot_to("basic.target")
        wait_for_sshd(laptop, server)


def wait_for_advice(machine: Booted, script: str, command: str) -> None:
    def is_given() -> bool:
        time.sleep(1)
        said = machine.run(f"{script} 2>&1; true")
        assert f"`synod {command}" in said, said
        return True

    wait_for(f"the advice of `{script}`", is_given, 120)


def check_members(laptop: Booted, *voters: Booted) -> None:
    """Checks what the cluster, the laptop and the voters' settings say."""
    assert laptop.members() == (sorted(one.host_name for one in voters), 0)
    assert set(query(laptop, "context")[0]["endpoints"]) == {f"{one.address}:2379" for one in voters}
    for voter in voters:
        listed = voter.run("grep '^initial-cluster =' /etc/synod/synod.toml").split('"')[1]
        assert set(listed.split(",")) == {f"{one.host_name}=https://{one.address}:2380" for one in voters}, listed


def wait_until_stopped(machine: Booted) -> None:
    show = f"systemctl show -P SubState {UNITS}; pgrep -x job-keeper; true"
    wait_for(f"the end of the services of {machine.host_name}", lambda: set(machine.run(show).split()) <= {"dead", "failed"}, 90)


def returns(archives: list[str], laptop: Booted, a: Booted, b: Booted, c: Booted, d: Booted) -> None:
    laptop.run(f"{INIT} --yes && synod cell create events --prefix events/")
    shop, log = Shop(laptop, [a, b, c], archives), "journalctl -b -n 30 -u synod-container-worker"
    laptop.run("synod machine add root@d --yes && synod volume move shop_files d")
    shop.cluster.append(d)

    phase("the first voter and a worker return with expired certificates")
    for machine in (a, d):
        machine.power_off()
        expire_certificates(machine, b)
    boot(laptop, a, d)
    wait_for_advice(d, log, "machine add")
    wait_for_advice(laptop, "synod explain", "machine add")
    change(laptop, "add root@d", (d, "get new credentials"))
    change(laptop, "add root@a")
    shop.audit()

    phase("a running voter gets a new address, and a worker boots with one")
    change_address(b, laptop)
    d.shut_down()
    change_address(d, laptop)
    boot(laptop, d)
    wait_for_advice(d, log, "machine add")
    change(laptop, "add root@b", (b, "replace the address"), (b, "get new credentials"))
    change(laptop, "add root@d")
    check_members(laptop, a, b, c)
    shop.audit()

    phase("the worker takes the vote of a machine that is removed while it is off")
    [replica] = (one for one in query(laptop, "ps db") if one["node"] == "c")
    c.power_off()
    shop.cluster.remove(c)
    wait_for_advice(laptop, "synod explain", "volume recover c")
    laptop.run(f"synod volume remove shop_db-replicas/{replica['name'][-1]} --forget && synod machine remove c --yes")
    # This needs the vote of the machine that has moved.
    laptop.run("synod put events/kept 1")
    expire_certificates(c, a)
    boot(laptop, c)
    laptop.refuses("synod machine add root@c --yes", "was removed")
    c.refuses(f"synod join --rejoin --yes {query(laptop, 'join-token create --machines')[0]['token']}", "was removed")
    c.power_off()
    containers = set(d.run("pgrep -x job-keeper").split())
    assert change(laptop, "add root@d", (d, "get new credentials"))["member"]
    assert containers <= set(d.run("pgrep -x job-keeper").split())
    check_members(laptop, a, b, d)
    shop.audit()


def losses(archives: list[str], laptop: Booted, a: Booted, b: Booted, c: Booted, d: Booted, e: Booted, f: Booted) -> None:
    key, secret = start_bucket()
    laptop.run(f"AWS_ENDPOINT_URL={S3_URL} AWS_ACCESS_KEY_ID={key} AWS_SECRET_ACCESS_KEY={secret} {INIT} --yes --backup-to {BUCKET}")
    shop = Shop(laptop, [a, b, c], archives)

    phase("the machine of the primary and of the volume is replaced")
    old = shop.primary()
    laptop.run(f"synod volume move shop_files {old.host_name}")
    change(laptop, f"replace {old.host_name} root@d", (d, "copying the last changes"))
    shop.cluster[shop.cluster.index(old)] = d
    check_members(laptop, *shop.cluster)
    shop.audit()
    wait_until_stopped(old)
    assert old.run("find /var/lib/synod-container-worker/jobs/volumes -name pg_control"), "the old replica is deleted"
    old.power_off()

    phase("the machines of the primary and of the volume are lost")
    lost = [shop.primary(), d]
    [survivor] = (one for one in shop.cluster if one not in lost)
    recover, backed_up = f"recover {survivor.host_name}", time.time()
    laptop.run("synod backup create")
    laptop.refuses(f"synod machine {recover} --yes", "has a quorum")
    failed = time.time()
    for machine in lost:
        machine.power_off()
    shop.cluster[:] = [survivor]
    laptop.refuses("synod machine replace d root@e --yes", f"`synod machine {recover}`")
    wait_for_advice(laptop, "synod explain", f"machine {recover}")
    warnings = " ".join(change(laptop, recover, (survivor, "revoke the worker"))["warnings"])
    assert "database shop-db loses" in warnings and "volume shop_files/0 on d loses" in warnings, warnings
    shop.rows.accept_loss(failed - 1)
    shop.files.accept_loss(backed_up)

    phase("both return together")
    boot(laptop, *lost)
    for machine in lost:
        wait_until_stopped(machine)
        laptop.refuses(f"synod machine add root@{machine.host_name} --yes", "was removed")
        machine.power_off()

    phase("the cluster grows again")
    for machine in (e, f):
        laptop.run(f"synod machine add root@{machine.host_name} --yes")
        shop.cluster.append(machine)
    wait_for_advice(laptop, "synod explain", "volume recover d")
    laptop.run(next(part for part in laptop.run("synod explain").split("`") if part.startswith("synod volume recover d") and "--only" not in part))
    check_members(laptop, *shop.cluster)
    shop.audit()
    assert json.loads(laptop.run("cat .config/synod/contexts/a.json"))["hosts"].keys() == {one.host_name for one in shop.cluster}
    assert "created backup" in laptop.run("synod backup create")


def small(_: list[str], laptop: Booted, a: Booted, b: Booted) -> None:
    laptop.run("synod init root@a --yes && synod put kept 1")
    laptop.run("synod cell create events --prefix events/ && synod put events/kept 2")
    phase("the only machine boots with a new address")
    a.shut_down()
    change_address(a, laptop)
    boot(laptop, a)
    change(laptop, "add root@a", (a, "get new credentials"))
    check_members(laptop, a)

    phase("a learner that is only cut off must not continue")
    laptop.run("synod machine add root@b --yes")
    run(*b.enter, "ip", "route", "add", "blackhole", a.address)
    laptop.refuses("synod machine recover b --yes", "a is running")
    run(*b.enter, "ip", "route", "delete", "blackhole", a.address)
    b.refuses("synod machine recover --yes", "a answers too")
    wait_for("the news of the learner", lambda: a.run("cat /var/lib/synod-*/identity/*.json").count(f"{b.address}:") == 2)

    phase("both lose their power, and only the learner returns")
    a.power_off()
    b.power_off()
    boot(laptop, b)
    laptop.refuses("synod machine recover b", "pass --yes")
    change(laptop, "recover root@b", (b, "restart its node"))
    assert [laptop.run(f"synod get {key} --print-value-only").strip() for key in ("kept", "events/kept")] == ["1", "2"]

    phase("the old voter, which is a quorum by itself, returns")
    a.boot()
    wait_until_stopped(a)
    check_members(laptop, b)
    b.power_off()
    a.run(f"systemctl start {UNITS}; true")
    wait_until_stopped(a)


def test(case: str, archives: list[str]) -> None:
    with machines("laptop", *{"returns": "abcd", "losses": "abcdef", "small": "ab"}[case]) as booted:
        connect(*booted)
        globals()[case](archives, *booted)


if __name__ == "__main__":
    ARCHIVES = [] if sys.argv[3] == "small" else build_images("app-s3", "patroni")
    main(lambda: test(sys.argv[3], ARCHIVES))

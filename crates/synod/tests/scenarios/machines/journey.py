"""A user's whole way on three machines: `synod init`, a deployment, a failed release, a lost machine and a restore.

The gate runs this, so it has one small application, and waits only for conditions.
"""

## needs: curl nft systemd-nspawn peers/deb/busybox-static peers/deb/runc peers/deb/tini
## test: no_acknowledged_write_is_lost_on_a_users_whole_way
##   alone
##   level: gate

import http.client
import itertools
import json
import re
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from typing import Any

from scenarios.harness.base import get, main, wait_for
from scenarios.harness.booted import DOWNLOAD, Booted, machines, phase
from scenarios.harness.founding import found
from scenarios.harness.laptop import BUCKET, S3_URL, start_bucket

HOST = "notes.example"
COMPOSE = """
name: notes
x-service: &service
  image: busybox:1
  pull_policy: never
  command: [/bin/busybox, sh, /program]
  restart: always
  stop_signal: SIGKILL
services:
  web:
    <<: *service
    environment: { ROLE: web, VERSION: "${VERSION}" }
    volumes: ["./program:/program:ro"]
    depends_on: [store]
    deploy: { replicas: 2, update_config: { monitor: 1s } }
    x-synod: { hosts: [notes.example], port: 80 }
  store:
    <<: *service
    environment: { ROLE: store }
    volumes: ["./program:/program:ro", "data:/data"]
    expose: [80]
    deploy: { update_config: { monitor: 1s } }
volumes:
  data:
"""
#: `/cgi-bin/notes?NOTE` stores a note, and lists all. The web service passes the request on to the store.
PROGRAM = """
[ "$VERSION" != broken ] || { echo 'this version cannot start' >&2; exit 1; }
/bin/busybox --install -s /bin
mkdir -p /www/cgi-bin
echo "$VERSION" >/www/index.html
printf '#!/bin/sh\\necho Content-Type: text/plain; echo\\n' >/www/cgi-bin/notes
case $ROLE in
  web) echo 'wget -q -O - "http://store/cgi-bin/notes?$QUERY_STRING"' ;;
  store) echo 'mkdir -p "/data/$QUERY_STRING" && ls /data' ;;
esac >>/www/cgi-bin/notes
chmod +x /www/cgi-bin/notes
exec httpd -f -p 80 -h /www
"""


class Ledger:
    """Numbers the writes to one store, and remembers those that were acknowledged."""

    def __init__(self, store: Callable[[str], object]) -> None:
        self.store = store
        self.numbers = itertools.count()
        self.acknowledged: set[str] = set()

    def write(self) -> bool:
        name = f"w{next(self.numbers)}"
        self.store(name)
        self.acknowledged.add(name)
        return True

    @contextmanager
    def writing(self) -> Iterator[None]:
        """Writes during a step. Writes may fail meanwhile, but must succeed before and after it."""
        done = threading.Event()

        def keep_writing() -> None:
            while not done.wait(0.5):
                with suppress(AssertionError, OSError, http.client.HTTPException):
                    self.write()

        wait_for("a write before the step", self.write, 120)
        with ThreadPoolExecutor() as pool:
            writer = pool.submit(keep_writing)
            try:
                yield
            finally:
                done.set()
            writer.result()
        wait_for("a write after the step", self.write, 120)

    def audit(self, stored: list[str]) -> None:
        lost = self.acknowledged - set(stored)
        assert not lost, f"{len(lost)} of {len(self.acknowledged)} acknowledged writes are lost: {sorted(lost)}"
        phase(f"  all {len(self.acknowledged)} writes are there")


def query(machine: Booted, arguments: str) -> list[Any]:
    return [json.loads(line) for line in machine.run(f"synod {arguments} --output json").splitlines()]


def add_note(machine: Booted, note: str) -> list[str]:
    notes = get(machine.address, f"/cgi-bin/notes?{note}", HOST).split()
    assert note in notes, notes
    return notes


def check_site(cluster: list[Booted], notes: Ledger) -> None:
    """Checks that each machine's balancer serves the first version, with every note."""
    wait_for("the site", lambda: all(get(machine.address, "/", HOST).strip() == "1" for machine in cluster), 120)
    notes.audit(wait_for("the notes", lambda: add_note(cluster[0], "audit"), 120))


def advised_recovery(machine: Booted, lost: Booted) -> str:
    time.sleep(1)
    said = " ".join(machine.run("synod explain; true").split())
    commands: list[str] = re.findall(rf"`(synod volume recover {lost.host_name} [^`]*)`", said)
    assert commands, said
    return commands[0]


def test() -> None:
    with machines(*"abc") as cluster:
        first = cluster[0]

        phase("three machines become a cluster")
        key, secret = start_bucket()
        bucket = f"AWS_ENDPOINT_URL={S3_URL} AWS_ACCESS_KEY_ID={key} AWS_SECRET_ACCESS_KEY={secret}"
        found(*cluster, init=f"{bucket} {DOWNLOAD} init --yes --backup-to {BUCKET}")
        wait_for("three voters", lambda: first.members() == (list("abc"), 0), 120)

        phase("the application is deployed")
        first.push_busybox("busybox", "1")
        first.write("/root/compose.yaml", COMPOSE)
        first.write("/root/program", PROGRAM)
        first.run("VERSION=1 synod deploy")
        notes = Ledger(lambda note: add_note(cluster[0], note))

        phase("a release fails, and is rolled back")
        with notes.writing():
            first.refuses("VERSION=broken synod deploy", "this version cannot start")
        check_site(cluster, notes)

        # A volume is on one machine, so only the writes before its backup can outlive that machine.
        phase("the data is backed up")
        first.run("synod backup create")

        phase("the machine with the data is lost")
        [holder] = (volume["node"] for volume in query(first, "volume list") if volume["volume"] == "notes_data")
        [lost] = (machine for machine in cluster if machine.host_name == holder)
        cluster.remove(lost)
        survivor = cluster[0]
        keys = Ledger(lambda name: survivor.run(f"synod put journey/{name} {name}"))
        with keys.writing():
            lost.power_off()
            recovery = wait_for("the advice", lambda: advised_recovery(survivor, lost), 180)
        keys.audit(cluster[1].run("synod get journey/ --prefix --print-value-only").split())

        phase(f"the data is restored with `{recovery}`")
        survivor.run(recovery)
        check_site(cluster, notes)


main(test)

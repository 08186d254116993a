"""operations.py SYNOD PEERS CASE: a laptop operates machines that have only systemd and sshd.

https: two commands lead from empty machines to the reference application over HTTPS. Its database is
    then restored after a mistake, after the loss of its machine, and after that of all machines.
changes: under traffic, the cluster is upgraded, replaces a dead machine, and removes its first one.
growth: one machine with objects gets two more, and is lost as soon as the third has joined.
"""

## needs: curl nft openssl ssh systemd-nspawn peers/deb/busybox-static peers/deb/libwrap0 peers/deb/openssh-server peers/deb/pebble peers/deb/runc peers/deb/tini
## test: two_commands_serve_the_reference_application_over_https https
## test: grown_cluster_survives_the_loss_of_its_first_machine_at_once growth
## test: no_request_fails_in_an_upgrade_a_replacement_or_a_removal changes

import json
import re
import shutil
import ssl
import sys
import time
from pathlib import Path

from scenarios.harness.base import main, wait_for
from scenarios.harness.booted import DOWNLOAD, GATEWAY, Booted, machines, phase
from scenarios.harness.judge import REFERENCE, build_images
from scenarios.harness.laptop import (
    BUCKET,
    INIT,
    S3_URL,
    WEBHOOK,
    check_backups,
    connect,
    converse,
    start_bucket,
    start_webhook,
)
from scenarios.harness.pebble import point
from scenarios.harness.public import traffic, use_pebble, wait_for_https

HOST = "shop.example"
OBJECTS = 600
#: `curl` for the cluster's object store, as root on a member.
S3 = (
    "export $(synod object key) && curl -fsS --cacert /etc/synod/cluster.pem --aws-sigv4 aws:amz:us-east-1:s3"
    " --user $AWS_ACCESS_KEY_ID:$AWS_SECRET_ACCESS_KEY -H x-amz-content-sha256:UNSIGNED-PAYLOAD"
)
UNITS = "synod synod-container-worker synod-proxy"
OVERRIDE = f"""
services:
  nginx:
    build: .
    x-synod: {{ hosts: [{HOST}], port: 80, certificate: auto }}
  web: {{ build: . }}
  db: {{ build: . }}
  redis: {{ build: . }}
"""
STATELESS = f"""
name: shop
x-box: &box
  image: busybox:1
  pull_policy: never
  init: true
services:
  web:
    <<: *box
    command: [/bin/busybox, httpd, -f, -p, "80", -h, /www]
    volumes: ["./www:/www:ro"]
    deploy: {{ replicas: 3, update_config: {{ monitor: 1s }} }}
    x-synod: {{ hosts: [{HOST}], port: 80, certificate: auto }}
  store:
    <<: *box
    command: [/bin/busybox, sleep, "9000"]
    volumes: ["data:/data"]
    deploy: {{ placement: {{ constraints: [node.hostname == b] }}, update_config: {{ monitor: 1s }} }}
volumes:
  data:
"""
#: Docker, for images that are built already.
DOCKER = """#!/bin/sh
case $1 in
build) test "$2" = --tag ;;
save) name=${2#reference/} && cat /mnt/images/${name%:1}-*.tar ;;
*) echo "docker: '$1' is not a docker command." >&2 && exit 1 ;;
esac
"""


def prepare_project(laptop: Booted, archives: list[str]) -> None:
    Path("share/images").mkdir()
    for archive in archives:
        shutil.copy(archive, "share/images")
    for name in ("compose.yaml", "nginx.conf"):
        laptop.write(f"/root/{name}", (REFERENCE / name).read_text())
    laptop.write("/root/compose.override.yaml", OVERRIDE)
    laptop.write("/root/Dockerfile", "FROM scratch\n")
    laptop.write("/root/.env", f"PROVIDER_URL=http://{GATEWAY}:7002\n")
    laptop.write("/usr/bin/docker", DOCKER)
    laptop.run("chmod +x /usr/bin/docker")


def use_from_laptop(laptop: Booted) -> None:
    assert laptop.run("stat -c %a .config/synod/contexts/a.json").strip() == "600"
    assert "proxy_pass" in laptop.run("synod exec -T shop/nginx cat /etc/nginx/nginx.conf")
    assert "gunicorn" in laptop.run("synod logs shop/web 2>&1")
    backup = "synod backup key key && synod backup create --to saved --key-file key"
    assert "created backup" in laptop.run(backup)


def restore_database(laptop: Booted) -> None:
    """No command names the key or the bucket's credentials."""
    psql = "synod exec -T db psql -U postgres -Atc"
    laptop.run(f"{psql} 'create table kept as select 7 as n'")
    assert "created backup" in laptop.run("synod backup create")
    laptop.refuses("synod backup list --from elsewhere", "--key-file")
    said = laptop.run(f"{psql} 'delete from kept' && synod volume restore shop_db --replace 2>&1")
    assert laptop.run(f"{psql} 'select n from kept'").strip() == "7"

    said += laptop.run("synod volume restore shop_queue --replace 2>&1")
    assert laptop.run("synod exec -T redis redis-cli ping").strip() == "PONG"
    first, second = re.findall(r"`(synod volume remove .*?)`", said)
    wait_for("the orphans", lambda: laptop.run("synod volume list").count("orphan") == 2)
    laptop.refuses("synod volume remove shop_db", "--orphan")
    assert "orphan" not in laptop.run(f"{first} >&2 && {second} >&2 && synod volume list")
    laptop.refuses(first, "no such orphan")

    restore = "synod volume restore shop_db --replace"
    killed = ">out 2>&1 & until synod volume list | grep -q unloaded; do :; done; kill -9 $!"
    laptop.run(f"{restore} {killed}")
    operation = json.loads(laptop.run("synod backup operations --output json").splitlines()[-1])["request"]["id"]
    assert "restored shop_db/0" in laptop.run(f"synod backup operations {operation}")
    # With --from, the work runs on the laptop, and ends with the command.
    laptop.run(f"{restore} --from {BUCKET} {killed}")
    wait_for("the diagnosis", lambda: "restore of shop_db/0 has not" in laptop.run("synod explain | head -1"))
    laptop.run(restore)

    laptop.run("synod stop db")
    converse(laptop, "! synod volume remove shop_db", ("Continue?", "n"))
    assert "deleted shop_db/0" in converse(laptop, "synod volume remove shop_db", ("Continue?", "y"))
    laptop.run("synod volume restore shop_db")
    assert laptop.run(f"{psql} 'select n from kept'").strip() == "7"

    laptop.run("synod backup verify --load")
    assert "verify" not in laptop.run("synod start && synod ps --all")


def lose_database(laptop: Booted, cluster: list[Booted], messages: list[bytes]) -> None:
    """Types the command that the chat gets, after a new login through the machine that is lost."""
    node = json.loads(laptop.run("synod ps db --output json"))["node"]
    [lost] = (machine for machine in cluster if machine.host_name == node)
    laptop.run("synod logout")
    laptop.refuses("synod backup create", "synod login")
    laptop.run(f"synod login root@{node} && echo StrictHostKeyChecking accept-new >>.ssh/config")
    lost.power_off()
    advice = rb"`(synod volume recover \S+ (?!--only).*?)`"
    [recover, *_] = wait_for("the advice", lambda: re.findall(advice, b"".join(messages)), 120)
    print(laptop.run(f"{recover.decode()} 2>&1"))
    assert laptop.run("synod exec -T db psql -U postgres -Atc 'select n from kept'").strip() == "7"
    assert "survives the loss" in laptop.run(f"synod machine replace {node} root@d --yes")
    assert "created backup" in laptop.run("synod backup create")
    assert "cannot search" not in laptop.run("synod logs db 2>&1")


def servers(machine: Booted) -> list[str]:
    """Returns the keepers of the containers. The servers themselves fork for each request."""
    return machine.run("pgrep -x job-keeper; true").split()


def runs(machine: Booted) -> list[int]:
    """Returns the sizes of the files that the node, the worker and the balancer run."""
    files = " ".join(f"/proc/$(systemctl show -P MainPID {unit})/exe" for unit in UNITS.split())
    return list(map(int, machine.run(f"stat -Lc %s {files}").split()))


def upgrade(laptop: Booted, cluster: list[Booted]) -> None:
    laptop.run(f"mkdir new && cp {DOWNLOAD} new/synod && echo next >>new/synod")
    old, new = map(int, laptop.run(f"stat -c %s {DOWNLOAD} new/synod").split())
    containers = list(map(servers, cluster))

    assert all(containers), containers

    phase("an upgrade that fails")
    fault = "/etc/systemd/system/synod-proxy.service.d/fault.conf"
    for machine in cluster:
        machine.write(fault, "[Service]\nExecStartPre=/bin/false\nRestart=no\n")
    laptop.refuses("new/synod upgrade --yes", "/usr/lib/synod/synod.previous upgrade --this-machine")
    for machine in cluster:
        machine.run(f"rm {fault}")
    [broken] = (machine for machine in cluster if machine.has("/usr/lib/synod"))
    assert all(runs(machine) == [old] * 3 for machine in cluster if machine is not broken)
    laptop.refuses(f"synod upgrade --yes root@{broken.host_name}", f"{broken.host_name} is not healthy")
    broken.run("/usr/lib/synod/synod.previous upgrade --this-machine --yes")
    assert runs(broken) == [old] * 3

    phase("an upgrade that is killed, and runs again")
    assert laptop.run_or_kill("new/synod upgrade --yes", lambda line: ": reload " in line) is None
    print(laptop.run("new/synod upgrade --yes"))
    assert [runs(machine) for machine in cluster] == [[new] * 3] * 3
    assert list(map(servers, cluster)) == containers
    laptop.run("ln -sf /root/new/synod /usr/bin/synod")


def wait_until_stopped(machine: Booted) -> None:
    """A unit that systemd is going to restart has the state `auto-restart`."""
    show = f"systemctl show -P SubState {UNITS}"
    wait_for("the end of its services", lambda: set(machine.run(show).split()) <= {"dead", "failed"}, 60)
    assert machine.run(f"systemctl show -P NRestarts {UNITS}").split() == ["0"] * 3


def known_members(laptop: Booted) -> list[str]:
    laptop.run("synod status")
    return sorted(json.loads(laptop.run("synod context --output json"))["endpoints"])


def remove_first(laptop: Booted, a: Booted, b: Booted, d: Booted) -> None:
    d.run("systemctl stop synod")
    laptop.refuses("synod machine remove a --yes", "no quorum without a: d")
    d.run("systemctl start synod")
    laptop.refuses("synod machine remove a", "pass --yes")
    assert "will stop if it loses another voter" in laptop.run("synod machine remove a --yes")
    wait_until_stopped(a)
    log = a.run("journalctl -o cat -u synod-proxy -u synod-container-worker")
    assert log.index("this balancer's machine is revoked") < log.index("this worker is revoked"), log[-2000:]
    assert laptop.members() == (["b", "d"], 0) and not servers(a)
    assert known_members(laptop) == [f"{b.address}:2379", f"{d.address}:2379"]
    assert [line.split()[0] for line in laptop.run("synod job nodes").splitlines()] == ["b", "d"]
    laptop.refuses("synod machine remove a --yes", "has no machine")
    # As after a reboot.
    a.run(f"systemctl start {UNITS}; true")
    wait_until_stopped(a)
    a.refuses("synod init --yes", "was removed from its cluster")


def rebuild(laptop: Booted, lost: list[Booted], new: Booted, context: ssl.SSLContext) -> None:
    """Follows docs/reference/backup.md#rebuild-an-application."""
    laptop.write("/root/old.key", json.loads(laptop.run("cat .config/synod/recovery/*.json"))["backups"]["key"])
    laptop.run("chmod 600 old.key")
    for machine in lost:
        machine.power_off()
    laptop.refuses("synod explain", "recovery.md")
    laptop.run(f". ./aws && synod init root@{new.host_name} --yes --backup-to {BUCKET}-2")
    laptop.run("synod deploy")
    laptop.run(f". ./aws && synod backup recover --volumes --replace --from {BUCKET} --key-file old.key")
    certificate = f"synod route certificates --output json | grep '\"{HOST}\"'"
    wait_for("the backoff after a failed order", lambda: json.loads(laptop.run(certificate))["next_order"] > time.time() + 30, 120)
    point(HOST, new.address)
    laptop.run("synod deploy")
    wait_for_https(context, new, HOST, "<h1>Shop</h1>")
    assert laptop.run("synod exec -T db psql -U postgres -Atc 'select n from kept'").strip() == "7"


def init(laptop: Booted) -> list[bytes]:
    """Returns the list of the messages that the chat gets."""
    (key, secret), messages = start_bucket(), start_webhook()
    keys = f"AWS_ENDPOINT_URL={S3_URL} AWS_ACCESS_KEY_ID={key} AWS_SECRET_ACCESS_KEY={secret}"
    laptop.write("/root/aws", f"export {keys}\n")
    output = laptop.run(f". ./aws && {INIT} --yes --backup-to {BUCKET} --notify {WEBHOOK}")
    assert "You are logged in" in output and "recovery file" in output and messages, output
    return messages


def prepare(laptop: Booted, *servers: Booted) -> ssl.SSLContext:
    connect(laptop, *servers)
    context = use_pebble(*servers)
    wait_for("the DNS server", lambda: point(HOST, servers[1].address))
    return context


def https(archives: list[str]) -> None:
    with machines("a", "b", "c", "d", "e", "laptop") as (a, b, c, d, e, laptop):
        context = prepare(laptop, a, b, c, d, e)
        prepare_project(laptop, archives)
        started = time.monotonic()
        messages = init(laptop)
        founded = time.monotonic()
        assert f"shop-nginx: https://{HOST}" in laptop.run("synod deploy")
        for machine in (a, b, c):
            wait_for_https(context, machine, HOST, "<h1>Shop</h1>")
        print(f"HTTPS after {time.monotonic() - started:.0f} s, of which init took {founded - started:.0f} s")
        use_from_laptop(laptop)
        assert a.run("synod backup list").strip()
        restore_database(laptop)
        lose_database(laptop, [a, b, c], messages)
        rebuild(laptop, [a, b, c, d], e, context)


def changes() -> None:
    with machines("a", "b", "c", "d", "laptop") as (a, b, c, d, laptop):
        context = prepare(laptop, a, b, c, d)
        phase("init")
        init(laptop)
        a.push_busybox("busybox", "1")
        laptop.write("/root/compose.yaml", STATELESS)
        laptop.write("/root/www/index.html", "hello")
        laptop.run("synod deploy")
        for machine in (a, b, c):
            wait_for_https(context, machine, HOST, "hello")
        with traffic(context, [a, b, c], HOST):
            upgrade(laptop, [a, b, c])

        phase("a dead machine is replaced")
        laptop.refuses("synod machine remove b --yes", "the only copy of these volumes")
        with traffic(context, [a, b, c, d], HOST):
            c.power_off()
            wait_for("its loss", lambda: laptop.run("synod job nodes --state lost").startswith("c "))
            assert "3 voters (a, b, d)" in laptop.run("synod machine replace c root@d --yes")
            wait_for_https(context, d, HOST, "hello")
            assert known_members(laptop) == [f"{one.address}:2379" for one in (a, b, d)]
            check_backups(a, b, d)

            phase("the first machine is removed")
            remove_first(laptop, a, b, d)
        stored = json.loads(laptop.run("cat .config/synod/contexts/a.json"))
        assert stored["hosts"] == {"b": "root@b", "d": "root@d"}
        laptop.run("synod logout")
        assert b.run("synod credential list") == ""


def growth() -> None:
    with machines("a", "b", "c", "laptop") as (a, b, c, laptop):
        connect(laptop, a, b, c)
        laptop.run("synod init root@a --yes")
        a.push_busybox("busybox", "1")
        a.run(f"head -c 100000 /dev/urandom >f && {S3} -X PUT https://{a.address}:{a.s3_port()}/files")
        a.run(f"{S3} -Z -T f 'https://{a.address}:{a.s3_port()}/files/o[1-{OBJECTS}]'")
        digest = a.run(f"for _ in $(seq {OBJECTS}); do cat f; done | md5sum")
        b.run("hostname a")
        laptop.refuses("synod machine add root@b --yes", "another machine has the name a")
        b.run("hostname b")
        laptop.run("synod machine add root@b --yes")
        assert "survives the loss" in laptop.run("synod machine add root@c --yes")
        a.power_off()
        read = f"{S3} 'https://{b.address}:{b.s3_port()}/files/o[1-{OBJECTS}]' | md5sum"
        wait_for("all objects", lambda: b.run(read) == digest, 120)
        wait_for("its loss", lambda: laptop.run("synod machine list --state lost").startswith("a "), 60)
        laptop.run("synod deploy box --image busybox:1 --no-port --min-healthy-time 1s --command /bin/busybox sleep 900")
        assert "only on its disk" not in laptop.run("synod machine remove a --dry-run")


if sys.argv[3] == "https":
    ARCHIVES = build_images()
    main(lambda: https(ARCHIVES))
else:
    main({"changes": changes, "growth": growth}[sys.argv[3]])

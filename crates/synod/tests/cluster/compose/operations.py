"""Two commands on a laptop lead from empty machines to the reference application over HTTPS. Under
traffic, the cluster is then upgraded, replaces a dead machine, and removes its first one."""

import json
import shutil
import time
from pathlib import Path

from booted import DOWNLOAD, GATEWAY, Booted, machines, phase
from harness import main, wait_for
from judge import REFERENCE, build_images
from laptop import BUCKET, INIT, S3_URL, WEBHOOK, check_backups, connect, start_bucket, start_webhook
from pebble import point
from public import traffic, use_pebble, wait_for_https

SHOP, STATIC = "shop.example", "static.example"
UNITS = "synod synod-container-worker synod-proxy"
#: All volumes are on the machine that stays.
OVERRIDE = f"""
x-on-b: &b {{ placement: {{ constraints: [node.hostname == b] }} }}
services:
  nginx:
    build: .
    deploy: *b
    x-synod: {{ hosts: [{SHOP}], port: 80, certificate: auto }}
  web: {{ build: ., deploy: *b }}
  db: {{ build: ., deploy: *b }}
  redis: {{ build: ., deploy: *b }}
  static:
    image: reference/app:1
    pull_policy: never
    command: python3 -m http.server 8000 --directory /etc
    init: true
    healthcheck: {{ test: [CMD, wget, -qO-, "http://127.0.0.1:8000/"], interval: 5s, timeout: 30s, start_period: 5m }}
    deploy: {{ replicas: 3 }}
    x-synod: {{ hosts: [{STATIC}], port: 8000, certificate: auto }}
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


def processes(machine: Booted, pattern: str) -> list[str]:
    return machine.run(f"pgrep -f '{pattern}'").split()


def runs(machine: Booted) -> list[int]:
    """Returns the sizes of the files that the node, the worker and the balancer run."""
    files = " ".join(f"/proc/$(systemctl show -P MainPID {unit})/exe" for unit in UNITS.split())
    return list(map(int, machine.run(f"stat -Lc %s {files}").split()))


def upgrade(laptop: Booted, cluster: list[Booted]) -> None:
    laptop.run(f"mkdir new && cp {DOWNLOAD} new/synod && echo next >>new/synod")
    old, new = map(int, laptop.run(f"stat -c %s {DOWNLOAD} new/synod").split())
    containers = [processes(machine, "[h]ttp.server|[g]unicorn") for machine in cluster]

    phase("an upgrade that fails")
    for machine in cluster:
        machine.run("cp /etc/synod/proxy.env . && echo SYNOD_PROXY_PROTOCOL=perhaps >>/etc/synod/proxy.env")
    laptop.refuses("new/synod upgrade --yes", "/usr/lib/synod/synod.previous upgrade --this-machine")
    for machine in cluster:
        machine.run("cp proxy.env /etc/synod")
    [broken] = (machine for machine in cluster if machine.has("/usr/lib/synod"))
    assert all(runs(machine) == [old] * 3 for machine in cluster if machine is not broken)
    laptop.refuses("synod upgrade --yes", f"{broken.host_name} is not healthy")
    broken.run("/usr/lib/synod/synod.previous upgrade --this-machine --yes")
    assert runs(broken) == [old] * 3

    phase("an upgrade that is killed, and runs again")
    assert laptop.run_or_kill("new/synod upgrade --yes", lambda line: ": reload " in line) is None
    print(laptop.run("new/synod upgrade --yes"))
    assert [runs(machine) for machine in cluster] == [[new] * 3] * 3
    assert [processes(machine, "[h]ttp.server|[g]unicorn") for machine in cluster] == containers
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
    assert laptop.members() == (["b", "d"], 0) and not a.run("pgrep -f '[h]ttp.server'; true")
    assert known_members(laptop) == [f"{b.address}:2379", f"{d.address}:2379"]
    assert [line.split()[0] for line in laptop.run("synod job nodes").splitlines()] == ["b", "d"]
    laptop.refuses("synod machine remove a --yes", "has no machine")
    # As after a reboot.
    a.run(f"systemctl start {UNITS}; true")
    wait_until_stopped(a)
    a.refuses("synod init --yes", "was removed from its cluster")


def test(archives: list[str]) -> None:
    with machines("a", "b", "c", "d", "laptop") as (a, b, c, d, laptop):
        connect(laptop, a, b, c, d)
        prepare_project(laptop, archives)
        context, (key, secret), messages = use_pebble(a, b, c, d), start_bucket(), start_webhook()
        for host in (SHOP, STATIC):
            wait_for("the DNS server", lambda: point(host, b.address))  # noqa: B023

        phase("two commands")
        keys = f"AWS_ENDPOINT_URL={S3_URL} AWS_ACCESS_KEY_ID={key} AWS_SECRET_ACCESS_KEY={secret}"
        started = time.monotonic()
        print(laptop.run(f"{keys} {INIT} --yes --backup-to {BUCKET} --notify {WEBHOOK}"))
        founded = time.monotonic()
        laptop.run("synod deploy")
        for machine in (a, b, c):
            wait_for_https(context, machine, SHOP, "<h1>Shop</h1>")
        print(f"HTTPS after {time.monotonic() - started:.0f} s, of which init took {founded - started:.0f} s")
        for machine in (a, b, c):
            wait_for_https(context, machine, STATIC, "passwd")
        assert messages
        use_from_laptop(laptop)

        with traffic(context, [a, b, c], SHOP, STATIC):
            upgrade(laptop, [a, b, c])

        phase("a dead machine is replaced")
        laptop.refuses("synod machine replace b root@d --yes", "the only copy of these volumes")
        with traffic(context, [a, b, c, d], SHOP, STATIC):
            c.power_off()
            wait_for("its loss", lambda: laptop.run("synod job nodes --state lost").startswith("c "))
            assert "3 voters (a, b, d)" in laptop.run("synod machine replace c root@d --yes")
            wait_for_https(context, d, SHOP, "<h1>Shop</h1>")
            check_backups(a, b, d)
            assert known_members(laptop) == [f"{one.address}:2379" for one in (a, b, d)]

            phase("the first machine is removed")
            remove_first(laptop, a, b, d)
        assert laptop.run("synod upgrade").count("runs this program already") == 2
        laptop.run("synod logout")
        assert b.run("synod credential list") == ""


ARCHIVES = build_images()
main(lambda: test(ARCHIVES))

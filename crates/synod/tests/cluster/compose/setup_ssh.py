"""One command on a laptop sets up three machines that have only systemd and sshd."""

import json
import shutil
import time

from booted import DOWNLOAD, Booted, machines
from harness import get, main, packaged, wait_for

#: As in docs/operate/init.md.
INIT = """
synod init root@a root@b root@c
""".strip()
COMPOSE_FILE = """
name: shop
services:
  web:
    image: busybox:1
    pull_policy: never
    command: [/bin/busybox, httpd, -f, -p, "80", -h, /etc]
    x-synod: { hosts: [shop.example], port: 80 }
"""


def start_sshd(server: Booted, laptop: Booted) -> None:
    server.write("/root/.ssh/authorized_keys", laptop.run("cat .ssh/id_ed25519.pub"))
    server.run("ssh-keygen -q -t ed25519 -N '' -f host_key && mkdir /run/sshd")
    server.run("id sshd || useradd --system sshd")
    sshd = "/mnt/sshd -D -e -f /dev/null -h /root/host_key"
    server.run(f"systemd-run --unit sshd --setenv LD_LIBRARY_PATH=/mnt {sshd}")
    laptop.run(f"echo {server.address} {server.host_name} >>/etc/hosts")
    laptop.run(
        f"echo {server.host_name} {server.run('cat host_key.pub').strip()} >>.ssh/known_hosts"
    )
    wait_for("sshd", lambda: laptop.run(f"ssh root@{server.host_name} hostname"))


def test() -> None:
    with machines("a", "b", "c", "laptop") as (a, b, c, laptop):
        shutil.copy(packaged("openssh-server", "usr/sbin/sshd"), "share")
        shutil.copy(next(packaged("libwrap0", "usr/lib").glob("*/libwrap.so.0")), "share")
        laptop.run(f"ln -s {DOWNLOAD} /usr/bin/synod")
        laptop.run("mkdir -p .ssh && ssh-keygen -q -t ed25519 -N '' -f .ssh/id_ed25519")
        for server in (a, b, c):
            start_sshd(server, laptop)

        # A problem on the last machine keeps the first one untouched.
        c.write("/var/lib/synod/member.json", "precious")
        laptop.refuses(f"{INIT} --yes", "already has data")
        assert not any(
            one.has(path) for one in (a, b, c) for path in ("/etc/synod", "/root/.synod-setup")
        )
        c.run("rm -r /var/lib/synod")

        started = time.monotonic()
        output = laptop.run(f"{INIT} --yes")
        print(output, f"The command took {time.monotonic() - started:.0f} s.")
        assert "3 voters (a, b, c)" in output and "synod1." not in output
        assert c.members() == (["a", "b", "c"], 0) and not laptop.has("/etc/synod")

        a.push_busybox("busybox", "1")
        a.write("/root/compose.yaml", COMPOSE_FILE)
        laptop.run("ssh root@a synod deploy compose.yaml")
        wait_for("the page", lambda: "localhost" in get(c.address, "/hosts", "shop.example"))

        again = list(map(json.loads, laptop.run(f"{INIT} --yes --output json").splitlines()))
        assert {step["action"] for plan in again[:3] for step in plan["steps"]} == {
            "promote",
            "verify",
        }
        assert [outcome["members"]["voters"] for outcome in again[3:]] == [["a", "b", "c"]] * 3

        # A machine that has joined one cluster is never moved to another.
        laptop.run("rm /usr/bin/synod")
        other = json.loads(laptop.run(f"{DOWNLOAD} init --yes --output json").splitlines()[-1])
        b.refuses(f"synod join --yes {other['join']['token']}", "has joined another cluster")


main(test)

"""`synod init` on a laptop sets up three machines that have only systemd and sshd, as a user of sudo
and on a second network. It is killed at five random points, and finishes when it runs again."""

## needs: curl nft ssh systemd-nspawn peers/deb/busybox-static peers/deb/libwrap0 peers/deb/openssh-server peers/deb/runc peers/deb/sudo peers/deb/tini
## test: init_over_ssh_finishes_although_it_is_killed_five_times

import json
import random
import shutil
from pathlib import Path

from scenarios.harness.base import PEERS, main
from scenarios.harness.booted import DOWNLOAD, Booted, machines, phase
from scenarios.harness.laptop import (
    BUCKET,
    S3_URL,
    WEBHOOK,
    check_backups,
    connect,
    converse,
    start_bucket,
    start_webhook,
    wait_for_sshd,
)

INIT = "synod init ann@a=198.19.0.1 ann@b=198.19.0.2 ann@c=198.19.0.3"
PASSWORD = "correct horse"


def add_sudo_user(server: Booted) -> None:
    server.run("dpkg --install /mnt/sudo.deb && useradd --create-home --shell /bin/sh ann")
    server.run(f"echo 'ann:{PASSWORD}' | chpasswd && cp -r .ssh ~ann && chown -R ann ~ann")
    server.write("/etc/sudoers.d/ann", "ann ALL=(ALL) NOPASSWD: ALL\n")
    # As on Debian. Each sudo looks up the host name, and would wait for a name server.
    server.run(f"echo 127.0.1.1 {server.host_name} >>/etc/hosts")


def kill_five_times(laptop: Booted, servers: list[Booted]) -> None:
    plans = map(json.loads, laptop.run(f"{INIT} --dry-run --output json").splitlines())
    steps = [f"synod: {plan['name']}: {step['description']}" for plan in plans for step in plan["steps"]]
    for index in sorted(random.sample(range(len(steps)), 5)):
        # An earlier run may have taken the step, but every run ends with the last.
        is_due = set(steps[index:]).__contains__
        # A run with little left to do can finish before the signal.
        assert any(laptop.run_or_kill(f"{INIT} --yes", is_due) is None for _ in range(10))
        if random.random() < 0.5:
            print("and with it the commands on the machines")
            for server in servers:
                server.run("systemctl kill --signal=KILL sshd")
                wait_for_sshd(laptop, server)


def test() -> None:
    with machines("a", "b", "c", "laptop") as (a, b, c, laptop):
        connect(laptop, a, b, c)
        shutil.copy(next(PEERS.glob("sudo_*.deb")), Path("share/sudo.deb"))
        for number, machine in enumerate((a, b, c, laptop), 1):
            machine.run(f"ip address add 198.19.0.{number}/24 dev eth0")
        for server in (a, b, c):
            add_sudo_user(server)

        phase("refusals")
        laptop.refuses("synod init ann@a=198.19.0.1 ann@b --yes", "for every machine, or for none")
        laptop.refuses(f"{INIT} --yes --backup-to {BUCKET}", "need AWS_ACCESS_KEY_ID")
        # A problem on the last machine keeps the first one untouched.
        c.write("/var/lib/synod/member.json", "precious")
        laptop.refuses(f"{INIT} --yes", "already has data")
        assert not any(one.has("/etc/synod") for one in (a, b, c))
        assert not any(one.run("ls -A ~ann | grep synod; true") for one in (a, b, c))
        c.run("rm -r /var/lib/synod")

        phase("kills")
        kill_five_times(laptop, [a, b, c])
        output = laptop.run(f"{INIT} --yes")
        assert "3 voters (a, b, c)" in output and "synod1." not in output, output
        # A run that was killed at its very end may have created a credential that nobody holds.
        credentials = len(laptop.run("synod credential list").splitlines())
        assert laptop.members() == (["a", "b", "c"], 0) and not laptop.has("/etc/synod")
        assert laptop.run("synod member list").count("https://198.19.0.") == 6

        phase("questions")
        (key, secret), messages = start_bucket(), start_webhook()
        b.write("/etc/sudoers.d/ann", "ann ALL=(ALL) ALL\n")
        laptop.refuses(f"{INIT} --yes", "sudo needs a password")
        dialogue = [("password for ann@b", PASSWORD), ("Continue?", "y"), ("Bucket for", BUCKET)]
        dialogue += [("URL of the S3", S3_URL), ("Region", ""), ("Access key", key), ("Secret key", secret)]
        shown = converse(laptop, INIT, *dialogue, ("URL of a chat", WEBHOOK))
        print(shown)
        assert "/.config/synod/recovery/" in shown and secret not in shown and PASSWORD not in shown
        assert messages and "ops" in c.run("synod notify list")
        check_backups(a, b, c)

        phase("a finished cluster")
        again = laptop.run(f"{INIT.replace('ann@', 'root@')} --yes --output json")
        lines = list(map(json.loads, again.splitlines()))
        assert {step["action"] for plan in lines[:3] for step in plan["steps"]} == {"promote", "verify"}
        assert [(one["members"]["voters"], one["backups"]) for one in lines[3:]] == [(["a", "b", "c"], True)] * 3
        laptop.run("synod login ann@c")
        assert len(laptop.run("synod context").splitlines()) == 1
        assert len(laptop.run("synod credential list").splitlines()) == credentials

        # A machine that has joined one cluster is never moved to another.
        laptop.run("rm /usr/bin/synod")
        other = json.loads(laptop.run(f"{DOWNLOAD} init --yes --output json").splitlines()[-1])
        b.refuses(f"synod join --yes {other['join']['token']}", "has joined another cluster")


main(test)

"""Moves Compose projects in from a real Docker engine while a visitor writes to them, and out again.

The arguments are cases, and optionally `--megabytes=N` for the size of `./uploads` and `--seed=N` for the
moments of the kills. `wordpress` and `rabbitmq` run only if they are named, because their images need the network once.
"""

## needs: iptables nft peers/compose-env/bin/docker-compose peers/deb/containerd peers/deb/docker.io peers/deb/runc
## test: directories_of_any_size_become_volumes_with_standbys directories
##   needs: peers/deb/openssh-server
## test: adoption_from_docker_survives_kills_and_questions killed asked
##   needs: peers/deb/openssh-server
## test: unhealthy_adoption_returns_to_docker unhealthy side_door
##   needs: peers/deb/openssh-server
## test: adoption_reports_a_broken_route_and_a_second_deployment wrong_route colleague
##   needs: peers/deb/openssh-server
## test: silent_adoption_returns_to_docker_only_before_its_services_start silent
##   needs: peers/deb/openssh-server
## test: adoption_with_too_few_rights_or_a_lost_machine_leaves_the_site_on_docker few_rights lost_machine
##   needs: peers/deb/openssh-server
## test: adoption_over_ssh_moves_out_again over_ssh_and_out
##   needs: ssh peers/deb/openssh-server
## test: adopted_rabbitmq_finds_its_data rabbitmq
##   needs: mmdebstrap zstd peers/deb/openssh-server
## test: wordpress_moves_in_from_docker_under_traffic_and_out_again wordpress
##   needs: mmdebstrap zstd peers/deb/openssh-server
## test: adoption_moves_single_files_host_names_and_containerds_images single_files containerd_store
##   needs: sqlite3 peers/deb/busybox-static peers/deb/docker-registry
## test: adoption_does_not_leave_a_copy_that_calls_outside tunnel
##   needs: sqlite3 peers/deb/busybox-static peers/deb/docker-registry

import argparse
import functools
import hashlib
import http.client
import itertools
import json
import os
import pty
import random
import re
import shutil
import signal
import socket
import subprocess
import sys
import threading
import time
import urllib.parse
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from scenarios.harness.base import (
    COMPOSE,
    ROOT,
    SCALE,
    STOP_AT_EXIT,
    SYNOD,
    TESTS,
    Machine,
    build_image,
    get,
    main,
    packaged,
    run,
    start,
    start_cluster,
    start_docker,
    synod,
    wait_for,
)
from scenarios.harness.boxes import IDLE, Service, after, box, check, serve
from scenarios.harness.cases import attempt, run_cases
from scenarios.harness.sqlite import HOLDER, SQLITE, query
from scenarios.year import images

PARSER = argparse.ArgumentParser()
PARSER.add_argument("--megabytes", type=int, default=20)
PARSER.add_argument("--seed", type=int, default=random.randrange(1 << 30))
OPTIONS, sys.argv[3:] = PARSER.parse_known_args(sys.argv[3:])
DOWNTIME_MAX = 30
#: Each site has its own, so that a failed case does not spoil the next.
PORTS = itertools.count(8080)
BALANCER = "198.18.0.100:80"
#: The cluster's machines, and last Docker's.
MACHINES: list[Machine] = []

#: Like a database, it overwrites a part of one large file, and answers when that is on disk.
DATABASE = """
if [ -n "$QUERY_STRING" ]; then
    echo "$QUERY_STRING" | dd of=/db/table bs=4096 seek="$QUERY_STRING" conv=notrunc,fsync 2>/dev/null && echo stored
else
    tr -d '\\0' </db/table
fi
"""
WEB = """
if [ -n "$QUERY_STRING" ]; then touch "/uploads/$QUERY_STRING" && echo "$QUERY_STRING" >>/cache/seen || exit; fi
wget -qO- "http://db/cgi-bin/ledger?$QUERY_STRING"
"""
WORDPRESS = """<?php
require __DIR__ . '/../../wp-load.php';
$number = $_SERVER['QUERY_STRING'];
if ($number === '') {
    echo implode("\\n", $wpdb->get_col("SELECT post_title FROM wp_posts WHERE post_content = 'ledger'"));
} elseif (touch(__DIR__ . "/$number") && wp_insert_post(['post_title' => $number, 'post_content' => 'ledger'])) {
    echo 'stored';
}
"""


class Site:
    """A project under Docker, and a visitor who tries every machine, as if DNS switched at once."""

    def __init__(self, name: str, project: Service, path: str, uploads: str) -> None:
        self.name, self.project, self.path, self.uploads = name, project, path, uploads
        self.directory, self.port = Path(name).resolve(), next(PORTS)
        project["services"]["web"]["ports"] = [f"{self.port}:80"]
        #: The addresses that the visitor tries. The last is Docker's.
        self.addresses = [f"{machine.address}:{self.port}" for machine in MACHINES]
        #: The number, the time and the address of each acknowledged write.
        self.acknowledged: list[tuple[int, float, str]] = []
        self.sent = 0
        self.sums = fill(self.directory / "uploads", OPTIONS.megabytes)
        self.write_file()

    def write_file(self) -> None:
        (self.directory / "compose.yaml").write_text(json.dumps(self.project))

    def compose(self, *args: str) -> str:
        return run(COMPOSE, *args, cwd=self.directory)

    def containers(self) -> list[dict[str, Any]]:
        return list(json.loads(run("docker", "inspect", *self.compose("ps", "--all", "--quiet").split())))

    def docker_states(self) -> set[tuple[bool, str]]:
        return {(it["State"]["Running"], it["HostConfig"]["RestartPolicy"]["Name"]) for it in self.containers()}

    def phase(self) -> str:
        return str(json.loads(Path(f"/var/lib/synod-adopt/{self.name}.json").read_text())["phase"])

    def await_return(self, seconds: float = 90) -> None:
        """Waits until the agent of a command that has ended has brought the site back by itself."""
        wait_for("the way back", lambda: self.phase() == "resumed", seconds)
        assert self.docker_states() == {(True, "always")}
        self.check_data(is_on_docker=True)

    def write(self, address: str) -> bool:
        self.sent += 1
        try:
            is_stored = get(address, f"{self.path}?{self.sent}", "site").strip() == "stored"
        except (AssertionError, OSError, http.client.HTTPException):
            return False
        if is_stored:
            self.acknowledged.append((self.sent, time.monotonic(), address))
        return is_stored

    def await_write(self) -> str:
        count = len(self.acknowledged)
        wait_for("a write", lambda: len(self.acknowledged) > count + 1, 60)
        return self.acknowledged[-1][2]

    @contextmanager
    def traffic(self) -> Iterator[None]:
        has_ended = threading.Event()

        def visit() -> None:
            while not has_ended.wait(0.2 * SCALE):
                for address in list(self.addresses):
                    self.write(address)

        visitor = threading.Thread(target=visit)
        visitor.start()
        try:
            self.await_write()
            yield
        finally:
            has_ended.set()
            visitor.join()

    def check_data(self, is_on_docker: bool) -> None:
        """Fails unless that side serves, and has every acknowledged write and every file."""
        address = self.await_write()
        assert (address == self.addresses[-1]) == is_on_docker, f"{address} answers"
        expected = {str(number) for number, _, _ in list(self.acknowledged)}
        rows = set(get(address, self.path, "site").split())
        assert expected <= rows, f"the database has lost {expected - rows}"

        script = ["sh", "-c", f"cd {self.uploads} && ls && sha256sum media/*"]
        if is_on_docker:
            listed = self.compose("exec", "-T", "web", *script)
        else:
            listed = synod("job", "exec", f"{self.name}-web", "--", *script, input="")
        missing = (expected | self.sums) - set(listed.split())
        assert not missing, f"./uploads has lost {missing}"

    def check_unvisited(self) -> None:
        """Fails if the cluster has acknowledged a write."""
        assert {address for _, _, address in self.acknowledged} == {self.addresses[-1]}

    def downtime(self, since: float) -> float:
        """Returns the longest time between two acknowledged writes."""
        times = [at for _, at, _ in self.acknowledged]
        return max(later - earlier for earlier, later in zip(times, times[1:]) if later > since)

    def check_downtime(self, since: float) -> None:
        downtime = self.downtime(since)
        writes = sum(at > since for _, at, _ in self.acknowledged)
        print(f"{self.name}: down for {downtime:.1f} s with {OPTIONS.megabytes} MiB")
        print(f"{writes} writes in {time.monotonic() - since:.0f} s; load average {os.getloadavg()[0]:.1f}")
        assert downtime < DOWNTIME_MAX * SCALE

    def start_adoption(self, *options: str, **variables: str) -> subprocess.Popen[str]:
        command = [str(SYNOD), "deploy", "--yes", *(options or ["--adopt", "--min-healthy-time=2s"])]
        pipes: dict[str, Any] = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        return subprocess.Popen(command, cwd=self.directory, env=os.environ | variables, text=True, **pipes)

    def adopt(self, expected: str, *options: str, succeeds: bool = True, **variables: str) -> str:
        began = time.monotonic()
        command = self.start_adoption(*options, **variables)
        assert command.stdout
        said = "".join(f"{time.monotonic() - began:6.1f} {line}" for line in command.stdout)
        print(said)
        assert (command.wait() == 0) == succeeds and re.search(expected, said), expected
        return said

    def paste(self, said: str, words: str, more: str = "") -> None:
        """Runs the one advised command that contains these words, outside the project if it is Docker's."""
        [command] = [one for one in re.findall("`([^`]+)`", said) if words in one]
        directory = "/" if command.startswith("docker") else self.directory
        run("sh", "-c", re.sub("^synod", str(SYNOD), command) + more, cwd=directory)

    def remove(self) -> None:
        self.compose("down", "--volumes", "--timeout=1")
        synod("application", "remove", self.name, "--volumes", "--yes")


def fill(directory: Path, megabytes: int) -> set[str]:
    """Writes random files, and returns their hashes."""
    (directory / "media").mkdir(parents=True)
    sums = set()
    for number in range(megabytes):
        data = os.urandom(1 << 20)
        (directory / f"media/{number}.jpg").write_bytes(data)
        sums.add(hashlib.sha256(data).hexdigest())
    return sums


def server(script: str, *volumes: str, **settings: object) -> Service:
    install = f"mkdir -p /tmp/cgi-bin; cd /tmp; cat >cgi-bin/ledger <<'END'\n#!/bin/sh\necho\n{script}\nEND\nchmod +x cgi-bin/ledger"
    health = check("wget -qO /dev/null http://127.0.0.1/cgi-bin/ledger")
    return box(f"{install}; httpd -p 80 -h /tmp; {IDLE}", *volumes, restart="always", healthcheck=health, **settings)


def start_shop(name: str) -> Site:
    """Starts a project with a named volume, a directory, and an image's anonymous volume."""
    db = server(DATABASE, "data:/db", image="box:1")
    web = server(WEB, "./uploads:/uploads", image="web:1", depends_on=after(db="healthy"))
    site = Site(name, {"services": {"db": db, "web": web}, "volumes": {"data": {}}}, "/cgi-bin/ledger", "/uploads")
    site.compose("up", "--detach")
    site.compose("exec", "-T", "db", "sh", "-c", "chown 70:71 /db && chmod 750 /db")
    return site


def docker_files(site: Site) -> str:
    """Describes all files of the containers' mounts. Any change alters a file's `ctime`."""
    sources = sorted(mount["Source"] for container in site.containers() for mount in container["Mounts"])
    return run("find", *sources, "-printf", "%p %s %C@\n")


def read_up_to(command: subprocess.Popen[str], words: str) -> None:
    assert command.stdout
    assert any(words in line for line in command.stdout), f"the command has ended before {words!r}"


def read_rest(command: subprocess.Popen[str], expected: str, succeeds: bool) -> str:
    assert command.stdout
    said = command.stdout.read()
    print(said)
    assert (command.wait() == 0) == succeeds and re.search(expected, said), expected
    return said


def kill_after(site: Site, words: str, delay: float, with_agent: bool) -> None:
    """Kills an adoption some time after it has printed these words, unless it ends first."""
    command = site.start_adoption()
    assert command.stdout
    last = next((line for line in command.stdout if words in line), None)
    time.sleep(delay)

    children = [int(pid) for file in Path(f"/proc/{command.pid}/task").glob("*/children") for pid in file.read_text().split()]
    command.send_signal(signal.SIGSTOP)
    for agent in children if with_agent else []:
        os.kill(agent, signal.SIGKILL)
    command.kill()
    print(f"killed {delay:.2f} s after {last!r}, with_agent={with_agent}: {command.wait()}")


def kill_five_times(site: Site) -> None:
    """Kills an adoption at a random moment of each of its stages, and then completes it."""
    chance = random.Random(OPTIONS.seed)
    print(f"--seed={OPTIONS.seed}")
    stopping = f"stopping {site.name} under Docker"
    kill_after(site, "copying the volumes", chance.uniform(0, 0.2 + OPTIONS.megabytes / 200), with_agent=chance.random() < 0.5)

    kill_after(site, stopping, chance.uniform(0, 0.2), with_agent=False)
    site.await_return()

    kill_after(site, stopping, chance.uniform(0, 1), with_agent=True)
    kill_after(site, "copied the last", chance.uniform(0, 0.1), with_agent=True)
    kill_after(site, "the cluster carries out", chance.uniform(0, 5), with_agent=chance.random() < 0.5)
    site.adopt("runs on Synod|adopted already")
    site.check_data(is_on_docker=False)
    assert site.docker_states() == {(False, "no")}


def killed() -> None:
    site = start_shop("killed")
    with site.traffic():
        plan = synod("deploy", "--dry-run", cwd=site.directory, check=False)
        assert "Docker has data for killed_data" in plan and "--adopt" in plan, plan
        plan = site.adopt("volume killed_data on n. gets Docker's /", "--adopt", "--dry-run")
        assert re.search("volume killed-web_cache on n. gets", plan) and "killed" not in synod("volume", "list")

        kill_after(site, "copying image", random.Random(OPTIONS.seed).uniform(0, 0.5), with_agent=False)
        kill_five_times(site)

        assert "unpack" not in synod("job", "list") + synod("application", "list")

        before = docker_files(site)
        site.adopt("adopted already")
        site.check_data(is_on_docker=False)
        assert docker_files(site) == before

    site.compose("start")
    site.adopt("Docker runs it too")
    assert site.docker_states() == {(False, "no")}
    with site.traffic():
        site.check_data(is_on_docker=False)

    first = str(site.acknowledged[0][0])
    assert first in synod("job", "exec", "killed-web", "--", "cat", "/cache/seen", input="").split()
    assert synod("job", "exec", "killed-db", "--", "stat", "-c", "%u:%g %a", "/db", input="").strip() == "70:71 750"

    again = synod("deploy", "--min-healthy-time=2s", cwd=site.directory, check=False)
    assert again.count(": unchanged") == 2 and "warning: your changes" not in again, again
    site.remove()


def asked() -> None:
    """The user declines, interrupts, and at last agrees after a longer time than a node may be silent."""
    site = start_shop("asked")

    def start_at_terminal() -> tuple[subprocess.Popen[str], int]:
        keyboard, terminal = pty.openpty()
        streams: dict[str, Any] = {"stdin": terminal, "stdout": terminal, "stderr": terminal}
        command = ["setsid", "--ctty", str(SYNOD), "deploy", "--adopt", "--min-healthy-time=2s"]
        process = subprocess.Popen(command, cwd=site.directory, text=True, **streams)
        os.close(terminal)
        read_until(keyboard, "[y/N]")
        return process, keyboard

    def read_until(keyboard: int, words: str) -> None:
        said = ""
        try:
            while words not in said:
                said += os.read(keyboard, 4096).decode()
        finally:
            print(said)

    with site.traffic():
        assert "pass --yes" in synod("deploy", "--adopt", cwd=site.directory, input="", check=False)
        command, keyboard = start_at_terminal()
        os.write(keyboard, b"n\n")
        assert command.wait() == 1 and site.docker_states() == {(True, "always")}
        assert "asked" not in synod("volume", "list")

        command, keyboard = start_at_terminal()
        os.write(keyboard, b"y\n")
        read_until(keyboard, "stopping asked under Docker")
        os.write(keyboard, b"\x03")
        assert command.wait() == -signal.SIGINT
        site.await_return()

        command, keyboard = start_at_terminal()
        time.sleep(70)
        os.write(keyboard, b"y\n")
        read_until(keyboard, "runs on Synod")
        assert command.wait() == 0
        site.check_data(is_on_docker=False)

    # A project that is stopped already must not come back at the next boot either.
    other = start_shop("other")
    other.compose("stop")
    build_image("box:1", {}, "ENV RELEASE=2")
    other.compose("up", "--no-start")
    other.adopt("another image called box:1, which asked-db uses", succeeds=False)
    site.remove()
    other.adopt("runs on Synod")
    assert other.docker_states() == {(False, "no")}
    other.remove()


def start_sshd() -> dict[str, str]:
    """Serves Docker's machine as `docker`. Returns the variables of a laptop that has no engine."""
    home, machine = Path("ssh").resolve(), MACHINES[-1]
    home.mkdir()
    for key in ("host", "user"):
        run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", home / key)
    (home / "passwd").write_text(f"root:x:0:0::{home}:/bin/sh\nsshd:x:100:100::/:/bin/false\n")
    run("mount", "--bind", home / "passwd", "/etc/passwd")
    Path("/run/sshd").mkdir()

    variables = " ".join(f"{name}={os.environ[name]}" for name in ("PATH", "LD_LIBRARY_PATH", "DOCKER_HOST", "DOCKER_CONFIG"))
    settings = [f"ListenAddress {machine.address}", f"HostKey {home}/host", f"AuthorizedKeysFile {home}/user.pub"]
    (home / "sshd_config").write_text("\n".join([*settings, "StrictModes no", f"SetEnv {variables}"]))
    sshd = packaged("openssh-server", "usr/sbin/sshd")
    STOP_AT_EXIT.append(start("sshd", *machine.enter, sshd, "-D", "-e", "-f", home / "sshd_config"))

    (home / "known_hosts").write_text(f"{machine.address} {(home / 'host.pub').read_text()}")
    client = [f"HostName {machine.address}", f"IdentityFile {home}/user", "Ciphers aes128-gcm@openssh.com"]
    (home / ".ssh").mkdir()
    (home / ".ssh/config").write_text("\n".join(["Host docker", *client, f"UserKnownHostsFile {home}/known_hosts"]))
    wait_for("sshd", lambda: run("ssh", "root@docker", "docker", "version"))
    return {"DOCKER_HOST": "unix:///dev/null", "XDG_RUNTIME_DIR": "/run"}


def move_out(site: Site) -> None:
    """Runs the commands of the manual's numbered steps."""
    section = (ROOT / "docs/start/moving-in.md").read_text().split("## Move out")[1]
    steps = [line for line in section.splitlines() if re.match(r"\d\. ", line)]
    for step in re.findall("`([^`]+)`", "\n".join(steps)):
        for volume in site.project["volumes"] if "shop_data" in step else [""]:
            command = step.replace("shop_data", f"shop_{volume}").replace("data.tar", f"{volume}.tar")
            command = command.replace("docker compose", str(COMPOSE)).replace("shop_", f"{site.name}_")
            run("sh", "-c", re.sub("^synod", str(SYNOD), command), cwd=site.directory)
    run("sh", "-c", "rm -r *.tar uploads.old", cwd=site.directory)


@functools.cache
def start_balancer() -> None:
    STOP_AT_EXIT.append(start("balancer", SYNOD, "proxy", "--listen=127.0.0.1:8079", f"--public-listen={BALANCER}"))


def add_failing_worker(site: Site) -> None:
    """Adds a service that starts once the site is healthy, writes, and fails."""
    worker = box("echo sent >>/notes/log; sleep 3; exit 1", "./uploads:/notes", image="box:1", restart="always")
    site.project["services"]["worker"] = worker | {"healthcheck": check("false"), "depends_on": after(web="healthy")}
    site.write_file()


def unhealthy() -> None:
    """The copy's site and database are healthy, and its worker is not."""
    site = start_shop("broken")
    start_balancer()
    synod("route", "set", "site", "broken-web")
    site.addresses.insert(0, BALANCER)
    # A balancer beside a router gets a shortcut past the relay.
    for machine in MACHINES[:-1]:
        public = f"{machine.address}:8079"
        STOP_AT_EXIT.append(start(f"balancer-{machine.name}", *machine.enter, SYNOD, "proxy", f"--listen={machine.address}:8078", f"--public-listen={public}"))
        site.addresses.insert(0, public)
    balancers = set(site.addresses[: len(MACHINES)])
    site.project["services"]["web"]["x-synod"] = {"hosts": ["www.site.test"], "port": 80}
    add_failing_worker(site)

    with site.traffic():
        said = site.adopt("is back under Docker", succeeds=False)
        assert re.search("broken-web: .*healthy", said)
        site.await_return()
        site.check_unvisited()

        # The worker's write is kept, and has not reached Docker's directory.
        site.paste(said, "volume export broken_uploads")
        [archive] = site.directory.glob("broken_uploads*.tar")
        assert re.search("log$", run("tar", "-tf", archive), re.MULTILINE)
        assert not (site.directory / "uploads/log").exists()

        # Without its command, the copy stays closed, and nothing starts the original.
        kill_after(site, "the cluster carries out", 0, with_agent=False)
        wait_for("the failure", lambda: json.loads(synod("get", "--print-value-only", "synod/job/target/broken"))["release"]["state"] == "failed", 90)
        assert synod("job", "exec", "broken-web", "--", "wget", "-qO-", "127.0.0.1/cgi-bin/ledger", input="")
        assert not any(site.write(address) for address in site.addresses)
        assert site.docker_states() == {(False, "no")}
        site.adopt("is back under Docker", succeeds=False)
        site.await_return()
        site.check_unvisited()

        # The cluster commits the adoption without the command.
        del site.project["services"]["worker"]
        site.write_file()
        kill_after(site, "the cluster carries out", 0, with_agent=False)
        site.check_data(is_on_docker=False)
        wait_for("the hand-made route", lambda: {address for _, _, address in site.acknowledged} >= balancers)
        wait_for("the file's route", lambda: get(BALANCER, site.path, "www.site.test"))

        # From then on, even a broken application stays on Synod.
        synod("stop", "db", cwd=site.directory)
        site.adopt("adopted already")
        synod("deploy", "--down", cwd=site.directory)
        said = site.adopt("does not run on Synod", succeeds=False)
        assert site.docker_states() == {(False, "no")}
        site.paste(said, "synod deploy", " --min-healthy-time=2s")
        site.check_data(is_on_docker=False)

    listed = synod("volume", "list")
    assert len(re.findall("broken_uploads.*orphan", listed)) == 2, listed
    site.remove()


def wrong_route() -> None:
    """A port without a listener is refused before the stop. A server error fails the command after the commit."""
    site = start_shop("routed")
    start_balancer()
    web = site.project["services"]["web"]

    web["x-synod"] = {"hosts": ["routed.test"], "port": 81}
    site.write_file()
    said = site.adopt("lead to port 81, but under Docker it listens on 80[.]", succeeds=False)
    assert "stopping" not in said

    web["x-synod"] = {"hosts": ["routed.test/cgi-bin/gateway"], "port": 80}
    gateway = "printf '#!/bin/sh\\necho Status: 502 Bad Gateway; echo' >/tmp/cgi-bin/gateway; chmod +x /tmp/cgi-bin/gateway; httpd -p"
    web["command"] = [part.replace("httpd -p", gateway) for part in web["command"]]
    site.write_file()
    with site.traffic():
        site.adopt("(?s)the new route routed.test/cgi-bin/gateway does not work.*you have to choose", succeeds=False)
        site.check_data(is_on_docker=False)

        web["x-synod"]["hosts"] = ["routed.test"]
        site.write_file()
        said = site.adopt("runs on Synod")
        assert "no balancer has probed" not in said
        site.check_data(is_on_docker=False)
    site.remove()


def colleague() -> None:
    """Someone deploys the file while Docker is stopped, and the cluster lacks its data."""
    site = start_shop("twice")
    site.addresses = site.addresses[-1:]
    with site.traffic():
        command = site.start_adoption()
        read_up_to(command, "stopping twice under Docker")
        command.send_signal(signal.SIGSTOP)
        synod("deploy", "--detach", "--start-empty", cwd=site.directory)
        wait_for("the job", lambda: "twice-db" in synod("job", "list"))
        command.send_signal(signal.SIGCONT)

        said = read_rest(command, "runs both on Synod and under Docker", succeeds=False)
        site.paste(said, "deploy --down")
        site.check_data(is_on_docker=True)
    site.remove()


def side_door() -> None:
    """Synod cannot close a UDP port, so it does not return to Docker by itself. The user does, by its advice."""
    site = start_shop("door")
    site.project["services"]["db"]["ports"] = ["5353:53/udp"]
    add_failing_worker(site)

    said = site.adopt("(?s)door-db publishes a UDP port.*you have to choose", succeeds=False)
    assert site.docker_states() == {(False, "no")}
    site.paste(said, "deploy --down")
    site.paste(said, "docker start")
    assert site.docker_states() == {(True, "always")}

    del site.project["services"]["worker"]
    site.write_file()
    with site.traffic():
        said = site.adopt("may be newer than Docker's", succeeds=False)
        site.paste(said, "application remove", " --yes")
        site.adopt("runs on Synod")
        site.check_data(is_on_docker=False)
    site.remove()


def tunnel() -> None:
    """A service that holds a connection to the outside can take writes while the copy is closed."""
    site = start_shop("tunnel")
    add_failing_worker(site)
    with socket.create_server(("198.18.0.100", 7844)) as outside:
        outside.settimeout(30 * SCALE)
        site.compose("exec", "--detach", "web", "sh", "-c", "sleep 900 | nc 198.18.0.100 7844")
        with outside.accept()[0]:
            site.adopt("(?s)web has a connection to 198.18.0.100:7844.*you have to choose", succeeds=False)
    assert site.docker_states() == {(False, "no")}

    # The cluster now has only the volumes, which may have newer data than Docker's.
    synod("application", "remove", site.name, "--yes")
    site.adopt("you have to choose", succeeds=False)
    assert site.docker_states() == {(False, "no")}
    site.remove()


def single_files() -> None:
    """The log of a database, a file that is written until the stop, and the host name all move."""
    build_image("sqlite:1", {"bin/sqlite3": SQLITE})
    script = f"httpd -p 80; mkdir -p /broker/$(hostname); (while usleep 100000; do echo tick >>/ticks.log; done) & {HOLDER}"
    web = box(script, "./app.db:/app/app.db", "./ticks.log:/ticks.log", "./app.conf:/app.conf", "data:/broker", image="sqlite:1")
    site = Site("single", {"services": {"web": web, "old": box(IDLE, image="box:1")}, "volumes": {"data": {}}}, "", "")
    for name, text in {"app.db": "", "ticks.log": "", "app.conf": "1"}.items():
        (site.directory / name).write_text(text)
    site.compose("up", "--detach")
    query(lambda script: site.compose("exec", "-T", "web", "sh", "-c", script), "INSERT INTO t VALUES (1)")
    hostname = site.compose("exec", "-T", "web", "hostname").strip()

    def inside(script: str) -> str:
        return synod("job", "exec", "single-web", "--", "sh", "-c", script, input="")

    del site.project["services"]["old"]
    site.write_file()
    site.adopt("pass --leave-behind old", succeeds=False)
    site.adopt("runs on Synod", "--adopt", "--leave-behind=old", "--min-healthy-time=1s")
    assert query(inside) == ["1"]
    assert inside("cat /ticks.log").startswith((site.directory / "ticks.log").read_text())
    assert "single-web: unchanged" in synod("deploy", cwd=site.directory)

    (site.directory / "app.conf").write_text("2")
    synod("deploy", "--min-healthy-time=1s", cwd=site.directory)
    assert query(inside) == ["1"] and inside("cat /app.conf") == "2"
    assert inside("hostname; ls /broker").split() == [hostname, hostname]
    site.compose("down", "--remove-orphans", "--timeout=1")
    site.remove()


def containerd_store() -> None:
    """A second build has deleted the image by whose ID the containers go."""
    client = Path("stand-in/docker").resolve()
    client.parent.mkdir()
    client.write_text(f'#!/bin/sh\nexec {sys.executable} -I {TESTS}/scenarios/harness/containerd_store.py {shutil.which("docker")} "$@"\n')
    client.chmod(0o755)

    def start_site(name: str) -> Site:
        site = Site(name, {"services": {"web": box(serve("/"), "data:/data", image="built:1")}, "volumes": {"data": {}}}, "", "")
        site.compose("up", "--detach")
        return site

    def adopt(site: Site, expected: str, succeeds: bool) -> str:
        path = f"{client.parent}:{os.environ['PATH']}"
        return site.adopt(expected, "--adopt", "--min-healthy-time=1s", succeeds=succeeds, PATH=path, STAND_IN_BUILD="2")

    build_image("built:1", {}, "ENV RELEASE=1")
    stale = start_site("stale")
    build_image("built:1", {}, "ENV RELEASE=2")
    assert "stopping" not in adopt(stale, "Docker has replaced it", succeeds=False)

    stale.compose("up", "--detach")
    adopt(stale, "runs on Synod", succeeds=True)
    assert synod("job", "exec", "stale-web", "--", "sh", "-c", "echo $RELEASE", input="").strip() == "2"

    # The cluster's copy has another digest, but is the same image.
    second = start_site("second")
    assert "copying image" not in adopt(second, "runs on Synod", succeeds=True)
    stale.remove()
    second.remove()


def silent() -> None:
    """Two commands fall silent, one before its services may start and one after."""
    early, late = start_shop("early"), start_shop("late")
    with early.traffic(), late.traffic():
        after_start = late.start_adoption()
        read_up_to(after_start, "the cluster carries out")
        after_start.send_signal(signal.SIGSTOP)

        before_start = early.start_adoption()
        read_up_to(before_start, "stopping early under Docker")
        before_start.send_signal(signal.SIGSTOP)
        early.await_return(150)
        assert late.docker_states() == {(False, "no")}

        for command in (before_start, after_start):
            command.send_signal(signal.SIGCONT)
        read_rest(before_start, "lost the connection", succeeds=False)
        read_rest(after_start, "runs on Synod|adopted already", succeeds=True)
        early.check_data(is_on_docker=True)
        early.check_unvisited()
        late.check_data(is_on_docker=False)

    early.compose("down", "--volumes", "--timeout=1")
    late.remove()


def few_rights() -> None:
    """Each caller is refused while Docker's containers still run."""
    site = start_shop("rights")
    site.project["services"]["web"]["x-synod"] = {"hosts": ["rights.test"], "port": 80}
    site.write_file()
    images_prefix = "synod/s3/synod-images/"
    grants = {
        "team": [["grant-application", "team", "rights"]],
        "reader": [["grant-permission", "reader", "read", "synod/", "--prefix"]],
        "pusher": [["grant-permission", "pusher", *grant, "--prefix"] for grant in (("read", "synod/"), ("readwrite", images_prefix))],
        "unrouted": [["grant-permission", "unrouted", "readwrite", prefix, "--prefix"] for prefix in ("synod/job/", images_prefix)],
    }
    synod("user", "add", "root", input="root\n")
    for user, commands in grants.items():
        synod("user", "add", user, input=f"{user}\n")
        synod("role", "add", user)
        synod("user", "grant-role", user, user)
        for command in commands:
            synod("role", *command)

    started = [container["State"]["StartedAt"] for container in site.containers()]
    synod("auth", "enable")
    try:
        for user in grants:
            said = site.adopt("administrator|[Pp]ermission|[Dd]enied|may not", succeeds=False, SYNOD_USER=f"{user}:{user}")
            assert "stopping" not in said
    finally:
        synod("auth", "disable", "--user=root:root")
    assert [container["State"]["StartedAt"] for container in site.containers()] == started
    site.compose("down", "--volumes", "--timeout=1")


def lost_machine() -> None:
    """The machine with the database is lost before the last copy, and then while the services start."""
    site = start_shop("lost")
    with site.traffic():
        for words in ("stopping lost under Docker", "the cluster carries out"):
            command = site.start_adoption("--adopt", "--min-healthy-time=60s")
            assert command.stdout
            node = next(found[1] for line in command.stdout if (found := re.search("volume lost_data on (n.)", line)))
            [machine] = [one for one in MACHINES if one.name == node]
            read_up_to(command, words)

            began = time.monotonic()
            site.addresses.remove(f"{machine.address}:{site.port}")
            machine.lose()
            read_rest(command, "is back under Docker", succeeds=False)
            site.await_return()
            site.check_unvisited()
            print(f"down for {site.downtime(began):.1f} s")

            if words.startswith("stopping"):
                run("ip", "link", "set", node, "up")
                machine.crash()
                site.addresses.insert(0, f"{machine.address}:{site.port}")

        said = site.adopt("a node that is down", succeeds=False)
        site.paste(said, "lost_data --forget", " --yes")
        site.adopt("runs on Synod")
        site.check_data(is_on_docker=False)


def over_ssh_and_out() -> None:
    site = start_shop("shop")
    with site.traffic():
        # The laptop has the file, and none of the data.
        on_server, site.directory = site.directory, Path("laptop/shop").resolve()
        site.directory.mkdir(parents=True)
        site.write_file()
        laptop, began = start_sshd(), time.monotonic()
        site.adopt("runs on Synod", "--adopt=root@docker", "--min-healthy-time=2s", succeeds=True, **laptop)
        site.check_data(is_on_docker=False)
        site.check_downtime(began)

        site.directory = on_server
        move_out(site)
        site.check_data(is_on_docker=True)
        assert site.compose("exec", "-T", "db", "stat", "-c", "%u:%g %a", "/db").strip() == "70:71 750"

        site.adopt("may be newer than Docker's", succeeds=False)
        site.check_data(is_on_docker=True)
    site.remove()


def directories() -> None:
    """A large directory is streamed, gets a standby by the plan's advice, and edits are named."""
    project = Path("files").resolve()
    sums = fill(project / "uploads", 2)
    with (project / "uploads/video").open("wb") as video:
        video.truncate(280 << 20)
    for name in ("theme/site.css", "theme/logo.svg", "a/file", "b/file"):
        (project / name).parent.mkdir(exist_ok=True)
        (project / name).write_text("first")

    web = box(IDLE, "./uploads:/uploads", "./theme:/theme", "a:/a", "b:/b", image="files:1")
    file: Service = {"services": {"web": web | {"build": "image"}}, "volumes": {"a": {}, "b": {}}}
    (project / "image").mkdir()
    (project / "image/Dockerfile").write_text("FROM box:1\n")

    def deploy() -> str:
        (project / "compose.yaml").write_text(json.dumps(file))
        succeeded, said = attempt("deploy", str(project / "compose.yaml"), "--min-healthy-time=1s")
        assert succeeded, said
        return said

    for name in "ab":
        synod("volume", "import", f"files_{name}", project / name, "--application=files")
    said = deploy()
    listed = synod("job", "exec", "files-web", "--", "sh", "-c", "sha256sum /uploads/media/*; wc -c /uploads/video /a/file /b/file", input="")
    assert sums | {str(280 << 20)} <= set(listed.split()), listed
    assert "files-web: unchanged" in deploy()

    for name, text in (("theme/site.css", "second"), ("theme/logo.svg", "first"), ("uploads/new.txt", "new")):
        (project / name).write_text(text)
    succeeded, said = attempt("deploy", str(project / "compose.yaml"))
    assert not succeeded and "changes to new.txt cannot be merged" in said, said
    synod("cp", project / "uploads/new.txt", "files/web:/uploads")
    assert "updates site.css in" in deploy()

    file["services"]["web"]["volumes"] = ["./uploads:/uploads"]
    [key] = re.findall(r"give volume (uploads-\w+) .* under the top-level `volumes`", deploy())
    file["volumes"] = {key: {"x-synod": {"standby": {"failover": {"max_loss": "5m"}}}}}
    assert "manual recovery" not in deploy()

    def has_standby() -> bool:
        rows = map(json.loads, synod("volume", "list", "--output=json").splitlines())
        return any(key in json.dumps(row) and (row.get("standby") or {}).get("copied_ms") for row in rows)

    wait_for("the standby", has_standby, 60)
    synod("application", "remove", "files", "--volumes", "--yes")
    shutil.rmtree(project)


def rabbitmq() -> None:
    """The broker finds its data by its host name, which Docker has made up."""
    images.load(images.BY_NAME["rabbitmq"])
    environment = {"RABBITMQ_ERLANG_COOKIE": "not-a-secret", "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS": "+S 1:1"}
    broker = {"image": "rabbitmq:3", "environment": environment, "volumes": ["data:/var/lib/rabbitmq"], "restart": "always"}
    site = Site("broker", {"services": {"web": broker}, "volumes": {"data": {}}}, "", "")
    site.compose("up", "--detach")
    wait_for("the broker", lambda: site.compose("exec", "-T", "web", "bash", "-c", ": </dev/tcp/127.0.0.1/5672 && echo open"), 120)
    site.compose("exec", "-T", "web", "docker-entrypoint.sh", "rabbitmqctl", "add_vhost", "orders")

    def virtual_hosts() -> list[str]:
        return synod("job", "exec", "broker-web", "--", "docker-entrypoint.sh", "rabbitmqctl", "--silent", "list_vhosts", input="").split()

    site.project["services"]["web"]["ports"] = [f"{site.port}:5672"]
    site.write_file()
    site.adopt("runs on Synod")
    assert "orders" in wait_for("the adopted broker", virtual_hosts, 120)

    environment["RELEASE"] = "2"
    site.write_file()
    synod("deploy", "--min-healthy-time=1s", cwd=site.directory)
    assert "orders" in wait_for("the updated broker", virtual_hosts, 120)
    site.remove()


def wordpress() -> None:
    for name in ("wordpress", "mariadb"):
        images.load(images.BY_NAME[name])
    login = {"DB_HOST": "db", "DB_USER": "blog", "DB_PASSWORD": "blog", "DB_NAME": "blog"}
    offline = "define('WP_HTTP_BLOCK_EXTERNAL', true); define('DISABLE_WP_CRON', true);"
    uploads = "/var/www/html/wp-content/uploads"
    web: Service = {
        "image": "wordpress:6",
        "environment": {f"WORDPRESS_{name}": value for name, value in (login | {"CONFIG_EXTRA": offline}).items()},
        "volumes": ["html:/var/www/html", f"./uploads:{uploads}"],
        "depends_on": after(db="healthy"),
        "restart": "always",
    }
    db: Service = {
        "image": "mariadb:10",
        "environment": {f"MARIADB_{name}": "blog" for name in ("DATABASE", "USER", "PASSWORD", "ROOT_PASSWORD")},
        "volumes": ["data:/var/lib/mysql"],
        "restart": "always",
        "healthcheck": check("mariadb-admin --host=127.0.0.1 --user=blog --password=blog ping", retries=300),
    }
    project = {"services": {"web": web, "db": db}, "volumes": {"html": {}, "data": {}}}
    site = Site("blog", project, "/wp-content/uploads/ledger.php", uploads)
    (site.directory / "uploads/ledger.php").write_text(WORDPRESS)
    site.compose("up", "--detach")

    address = f"{MACHINES[-1].address}:{site.port}"
    wait_for("WordPress", lambda: get(address, "/wp-admin/install.php", "site"), 120)
    form = {"weblog_title": "Blog", "user_name": "ann", "admin_email": "ann@example.com"}
    form |= {"admin_password": "not-a-secret", "admin_password2": "not-a-secret"}
    connection = http.client.HTTPConnection(address, timeout=120 * SCALE)
    headers = {"Host": "site", "Content-Type": "application/x-www-form-urlencoded"}
    connection.request("POST", "/wp-admin/install.php?step=2", urllib.parse.urlencode(form), headers)
    assert b"Success" in connection.getresponse().read()

    with site.traffic():
        began = time.monotonic()
        site.adopt("runs on Synod", "--adopt")
        site.check_data(is_on_docker=False)
        site.check_downtime(began)
        move_out(site)
        site.check_data(is_on_docker=True)

        synod("application", "remove", site.name, "--volumes", "--yes")
        began = time.monotonic()
        kill_five_times(site)
        print(f"{site.name}: the longest outage among the kills took {site.downtime(began):.1f} s")
        move_out(site)
        site.check_data(is_on_docker=True)
    site.remove()


def test() -> None:
    # The agent keeps its journal there, which must not be the real machine's.
    run("mount", "-t", "tmpfs", "tmpfs", "/var/lib")
    MACHINES.extend(start_cluster(3, "--jobs", "--job-offer=cores=4,memory=8GiB", "--bcrypt-cost=4", is_apart=True, has_ids=True))
    MACHINES.append(Machine(4, is_apart=True))
    start_docker("--storage-driver=overlay2", enter=MACHINES[-1].enter)
    build_image("box:1", {})
    build_image("web:1", {}, "VOLUME /cache")
    cases = [directories, killed, asked, unhealthy, wrong_route, colleague, side_door, tunnel, single_files, containerd_store, silent, over_ssh_and_out, few_rights, lost_machine]
    run_cases(*cases, *(case for case in (wordpress, rabbitmq) if case.__name__ in sys.argv))


if __name__ == "__main__":
    if "wordpress" in sys.argv and os.getpid() != 2:
        images.build(images.BY_NAME["wordpress"])
        images.build(images.BY_NAME["mariadb"])
    if "rabbitmq" in sys.argv and os.getpid() != 2:
        images.build(images.BY_NAME["rabbitmq"])
    main(test)

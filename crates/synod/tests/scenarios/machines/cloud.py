"""cloud.py SYNOD PEERS CASE: the two commands on machines as clouds deliver them.

nat: the machines are behind 1:1 NAT that admits only 22, 80 and 443, and have ufw or firewalld.
ipv6: they have only IPv6, the same host name in two domains, and an apt that is busy.
small: they have 1 GiB of memory, and run Docker.
"""

## needs: curl nft openssl ssh systemd-nspawn peers/deb/busybox-static peers/deb/libwrap0 peers/deb/openssh-server peers/deb/pebble peers/deb/runc peers/deb/tini
## test: every_command_works_through_nat_and_firewalls nat
##   needs: firewalld ufw
## test: two_commands_serve_https_beside_docker_in_one_gibibyte small
##   needs: iptables
## test: two_commands_serve_an_application_with_only_ipv6 ipv6

import io
import json
import re
import sys
import tarfile
import time
from hashlib import sha256
from pathlib import Path

from scenarios.harness.base import main, packaged, run, start, wait_for
from scenarios.harness.booted import Booted, machines, phase
from scenarios.harness.conditions import GATEWAY_V6, enable_ufw, install_docker, keep_only_ipv6, move_outside, offer_ipv6, translate
from scenarios.harness.laptop import INIT, connect, converse, start_sshd
from scenarios.harness.pebble import point
from scenarios.harness.public import use_pebble, wait_for_https

HOST = "shop.example"
COMPOSE = """
name: shop
services:
  web:
    build: .
    command: [/bin/busybox, sh, -c, "echo started; exec /bin/busybox httpd -f -p 80 -h /www"]
    init: true
    volumes: ["./www:/www:ro"]
    deploy: {{ replicas: 2, update_config: {{ monitor: 1s }} }}
    x-synod: {{ hosts: [shop.example], port: 80{} }}
"""
#: Docker, for an image that is built already.
DOCKER = """#!/bin/sh
case $1 in
build) ;;
save) cat /mnt/image.tar ;;
*) exit 1 ;;
esac
"""
#: A firewall that no command can see or change, as a cloud's is.
SECURITY_GROUP = "table ip group {{ chain input {{ type filter hook input priority 0; iifname eth0 {} drop; }}; }}"
CONTEXT = ".config/synod/contexts/a.json"
DISCONNECT = "for socket in /tmp/synod-ssh-0/*; do ssh -S $socket -O exit any; done; true"


def pack(files: dict[str, bytes]) -> bytes:
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w") as archive:
        for name, data in files.items():
            entry = tarfile.TarInfo(name)
            entry.size, entry.mode = len(data), 0o755
            archive.addfile(entry, io.BytesIO(data))
    return packed.getvalue()


def prepare_project(laptop: Booted, settings: str = "") -> None:
    layer = pack({"bin/busybox": packaged("busybox-static", "bin/busybox").read_bytes()})
    files = {"type": "layers", "diff_ids": [f"sha256:{sha256(layer).hexdigest()}"]}
    config = {"os": "linux", "architecture": run("dpkg", "--print-architecture").strip(), "rootfs": files, "config": {}}
    manifest = [{"Config": "config.json", "RepoTags": ["shop-web:latest"], "Layers": ["layer.tar"]}]
    documents = {"config.json": json.dumps(config).encode(), "manifest.json": json.dumps(manifest).encode()}
    Path("share/image.tar").write_bytes(pack({"layer.tar": layer, **documents}))
    laptop.write("/root/shop/compose.yaml", COMPOSE.format(settings))
    laptop.write("/root/shop/Dockerfile", "FROM scratch\n")
    laptop.write("/root/shop/www/index.html", "hello")
    laptop.write("/usr/bin/docker", DOCKER)
    laptop.run("chmod +x /usr/bin/docker")


def logins(server: Booted) -> int:
    return server.run("journalctl -u sshd").count("Accepted publickey")


def gateway(laptop: Booted) -> str | None:
    stored: dict[str, str] = json.loads(laptop.run(f"cat {CONTEXT}"))
    return stored.get("gateway")


def init_behind_firewalls(laptop: Booted, a: Booted, b: Booted, c: Booted) -> None:
    phase("closed paths are found before anything changes")
    before = logins(a)
    c.run(f"nft '{SECURITY_GROUP.format('tcp dport 2382')}'")
    said = laptop.run(f"! {INIT} --yes --open-firewall 2>&1")
    print(said)
    assert f"b cannot reach a at {a.address} on TCP 2378, 2379, 2380, 2382 and UDP 2380" in said
    assert f"a cannot reach c at {c.address} on TCP 2382\n" in said and "security group" in said
    c.run("nft delete table ip group")
    said = laptop.run(f"! {INIT} --dry-run 2>&1")
    assert f"on a: ufw allow from {b.address}" in said and f"source address={a.address} " in said, said
    assert not any(one.has("/etc/synod") for one in (a, b, c)) and b.address not in a.run("ufw status")

    phase("init")
    dialogue = [("Add the commands to the plan?", "y"), ("Continue?", "y"), ("Bucket for", ""), ("URL of a chat", "")]
    shown = converse(laptop, INIT, *dialogue)
    print(shown)
    assert "You are logged in" in shown and gateway(laptop) == "root@a"
    print(f"{logins(a) - before} logins to a")
    assert a.address in b.run("firewall-cmd --permanent --list-rich-rules")
    said = laptop.run(f"{INIT} --dry-run 2>&1")
    assert "copy this program" not in said and "firewall of" not in said, said


def use_every_command(laptop: Booted, a: Booted) -> None:
    phase("commands")
    laptop.run("synod ps shop")
    before = logins(a)
    assert "started" in laptop.run("synod logs shop/web 2>&1")
    sent = laptop.run("head -c 8M /dev/urandom >big && md5sum <big")
    assert laptop.run("synod exec -T shop/web /bin/busybox cat <big | md5sum") == sent
    assert "created backup" in laptop.run("synod backup key key && synod backup create --to saved --key-file key")
    laptop.run("synod port-forward shop/web 8080:80 >forward.log 2>&1 &")
    wait_for("the forwarded port", lambda: laptop.run("curl -fsS 127.0.0.1:8080") == "hello")
    laptop.run("synod console --no-browser --listen 127.0.0.1:7071 >console.log 2>&1 &")
    [link] = wait_for("the link", lambda: re.findall(r"http://\S+/open/\w+", laptop.run("cat console.log")))
    assert "<html" in laptop.run(f"curl -fsSL -c cookies {link}")
    laptop.run("synod credential create ci >credential")
    ci = "HOME=/nowhere SYNOD_CREDENTIAL=$(cat credential)"
    laptop.run(f"{ci} SYNOD_SSH=root@a synod put greeting hello")
    started = time.monotonic()
    laptop.run("for _ in $(seq 10); do synod put greeting hello; done")
    print(f"a command takes {(time.monotonic() - started) / 10:.2f} s")
    assert logins(a) == before
    assert laptop.run("stat -c %a /tmp/synod-ssh-0").strip() == "700"
    assert sorted(re.findall(r":(\d+) ", laptop.run("ss -Hltnp | grep -E 'ssh|synod'"))) == ["7071", "8080"]


def refuse_to_guess(laptop: Booted) -> None:
    phase("no password prompt, and no other cluster's certificate")
    laptop.run("mkdir other && cp -r .config other && synod cluster-file other/cluster.pem")
    stored = json.loads(laptop.run(f"cat {CONTEXT}"))
    other_ca = laptop.run("openssl x509 -in other/cluster.pem")
    laptop.write(f"/root/other/{CONTEXT}", json.dumps(stored | {"ca": other_ca}))
    laptop.refuses("HOME=/root/other synod get greeting", "certificate")
    script = "SYNOD_SSH=nobody@c timeout 120 synod get greeting </dev/null"
    shown = converse(laptop, f"! setsid -cw sh -c '{script}'")
    assert "Permission denied" in shown and "password:" not in shown, shown


def nat() -> None:
    with machines("a", "b", "c", "d", "laptop") as (a, b, c, d, laptop):
        connect(laptop)
        context = use_pebble(a, b, c, d)
        wait_for("the DNS server", lambda: point(HOST, b.address))
        move_outside(laptop)
        for server in (a, b, c, d):
            start_sshd(laptop, server, translate(server))
        enable_ufw(a)
        enable_ufw(d)
        b.run("systemctl start firewalld")
        init_behind_firewalls(laptop, a, b, c)

        phase("deploy")
        prepare_project(laptop, ", certificate: auto")
        assert f"https://{HOST}" in laptop.run("cd shop && synod deploy")
        for machine in (a, b, c):
            wait_for_https(context, machine, HOST, "hello")
        assert laptop.run(f"curl -fsSk --resolve {HOST}:443:198.19.1.1 https://{HOST}") == "hello"
        use_every_command(laptop, a)
        refuse_to_guess(laptop)

        phase("a fourth machine")
        laptop.refuses("synod machine add root@d --yes", f"on a: ufw allow from {d.address}")
        laptop.run("synod machine add root@d --yes --open-firewall")
        wait_for_https(context, d, HOST, "hello")
        assert "of a, b, c, d are in order" in laptop.run("synod doctor --ssh")
        d.run(f"nft '{SECURITY_GROUP.format('tcp dport 2378')}'")
        laptop.refuses("synod doctor --ssh", f"c cannot reach d at {d.address} on TCP 2378")
        d.run("nft delete table ip group")

        phase("the gateway is lost")
        a.power_off()
        lost = time.monotonic()
        assert "hello" in laptop.run("synod get greeting") and gateway(laptop) == "root@b"
        print(f"a new command answers after {time.monotonic() - lost:.0f} s")
        wait_for("the console", lambda: "<html" in laptop.run("curl -fsS -b cookies 127.0.0.1:7071/console"), 60)
        print(f"a running command answers after {time.monotonic() - lost:.0f} s")
        laptop.refuses("synod doctor --ssh", "a is not checked")
        laptop.write("/root/shop/www/index.html", "again")
        laptop.run("cd shop && synod deploy")
        wait_for_https(context, b, HOST, "again")

        phase("a context of an earlier release, and a direct path")
        stored = json.loads(laptop.run(f"cat {CONTEXT}"))
        del stored["gateway"]
        laptop.write(f"/root/{CONTEXT}", json.dumps(stored))
        assert "hello" in laptop.run("synod get greeting") and gateway(laptop) == "root@b"
        laptop.run("kill $(pidof synod)")
        run("nft", "flush", "chain", "ip", "cloud", "forward")
        wait_for("the end of ssh", lambda: not laptop.run("pidof ssh; ls /tmp/synod-ssh-0"), 200)
        wait_for("the direct path", lambda: laptop.run(f"{DISCONNECT}; synod get greeting") and gateway(laptop) is None)
        laptop.run("PATH=/nowhere /usr/bin/synod logout")


def ipv6() -> None:
    with machines("a", "b", "laptop") as (a, b, laptop):
        offer_ipv6()
        for machine in (a, b, laptop):
            keep_only_ipv6(machine)
        connect(laptop, a, b)
        context = use_pebble(a, b, address=GATEWAY_V6)
        wait_for("the DNS server", lambda: point(HOST, b.address))
        a.run("hostname x.fra.test")
        b.run("hostname x.ams.test")
        laptop.run("printf 'RemoteCommand tmux\\nRequestTTY yes\\n' >>.ssh/config")

        phase("a banner")
        keys = b.run("cat .ssh/authorized_keys")
        b.write("/root/.ssh/authorized_keys", f'command="echo Please login as ubuntu; exit 142" {keys}')
        laptop.refuses("synod init root@b --yes", "Please login as ubuntu")
        b.write("/root/.ssh/authorized_keys", keys)
        laptop.run(DISCONNECT)

        phase("init")
        a.run("mkdir -p /var/lib/apt/lists")
        lock = "import fcntl, time; file = open('/var/lib/apt/lists/lock', 'w'); fcntl.lockf(file, fcntl.LOCK_EX); time.sleep(900)"
        a.run(f'systemd-run --unit=updates python3 -c "{lock}"')
        laptop.run("(synod init root@a root@b --yes; echo status $?) >init.log 2>&1 &")
        wait_for("the wait for apt", lambda: re.search("uses apt|status", laptop.run("cat init.log")), 300)
        a.run("systemctl stop updates")
        wait_for("its end", lambda: "status" in laptop.run("cat init.log"), 300)
        said = laptop.run("cat init.log")
        assert "uses apt" in said and "on x-fra, x-ams." in said and "status 0" in said, said
        assert gateway(laptop) is None

        phase("deploy")
        prepare_project(laptop, ", certificate: auto")
        laptop.run("cd shop && synod deploy")
        for machine in (a, b):
            wait_for_https(context, machine, HOST, "hello")
        start("outside", packaged("busybox-static", "bin/busybox"), "httpd", "-f", "-p", "[fd00::100]:7000", "-h", "share/apt")
        fetch = "synod exec -T shop/web /bin/busybox wget -qO- 'http://[fd00::100]:7000/Packages'"
        wait_for("the way out", lambda: "runc" in laptop.run(fetch))


def small() -> None:
    with machines("a", "b", "c", "laptop") as (*servers, laptop):
        for server in servers:
            server.memory_mib = 1024
            server.reboot()
            install_docker(server)
        connect(laptop, *servers)
        context = use_pebble(*servers)
        wait_for("the DNS server", lambda: point(HOST, servers[1].address))
        prepare_project(laptop, ", certificate: auto")
        phase("init and deploy")
        laptop.run(f"{INIT} --yes && cd shop && synod deploy")
        # A worker has no offer while it reloads to connect to the members that joined after it.
        reads = [f"synod get --print-value-only synod/job/offer/{one.host_name}" for one in servers]
        offers = wait_for("the offers", lambda: [json.loads(laptop.run(read)) for read in reads])
        # Nine tenths of the memory, without an eighth for the cache of keys.
        assert all(offer["memory"] < 800 << 20 for offer in offers), offers
        for server in servers:
            wait_for_https(context, server, HOST, "hello")
            server.run("systemctl restart docker")
            wait_for("Docker", lambda: server.run("docker ps"))  # noqa: B023
        for server in servers:
            wait_for_https(context, server, HOST, "hello")
            assert server.run("systemctl show -P NRestarts synod synod-container-worker synod-proxy").split() == ["0"] * 3


main({"nat": nat, "ipv6": ipv6, "small": small}[sys.argv[3]])

"""`synod init` and `synod join` turn empty machines into a cluster that serves a Compose file over
HTTPS, although they are killed again and again. The cluster then replaces its first machine."""

## needs: curl nft openssl systemd-nspawn peers/deb/busybox-static peers/deb/pebble peers/deb/runc peers/deb/tini
## test: killed_init_and_join_end_in_a_cluster_that_serves_https_and_survives_a_machine

import base64
import json
import re
import time
from collections.abc import Callable
from functools import partial

from scenarios.harness.base import get, main, wait_for
from scenarios.harness.booted import DOWNLOAD, Booted, machines, phase
from scenarios.harness.pebble import point
from scenarios.harness.public import use_pebble, wait_for_https

PLAIN_HOST, SECURE_HOST = "plain.example", "shop.example"
COMPOSE_FILE = f"""
name: shop
services:
  web:
    image: busybox:1
    pull_policy: never
    command: [/bin/busybox, httpd, -f, -p, "80", -h, /www]
    stop_signal: SIGKILL
    volumes: ["./www:/www:ro"]
    deploy:
      replicas: 3
      update_config: {{ monitor: 1s }}
      # Each container is on a machine that has the cluster file.
      placement: {{ constraints: [node.hostname != d] }}
    x-synod: {{ hosts: [{PLAIN_HOST}], port: 80 }}
"""
#: Lists everything that the commands may write.
FOOTPRINT = "ls -R /etc/synod /var/lib/synod* /usr/bin/synod /usr/lib/systemd/system/synod* 2>&1; "
FOOTPRINT += "cat /etc/passwd; command -v runc; true"


def run_with_kills(machine: Booted, command: str, check: Callable[[], None] = lambda: None) -> str:
    """Kills a command and its children in each step that it has not announced before, until it
    finishes. Returns its last output."""
    seen: set[str] = set()

    def is_new_step(line: str) -> bool:
        is_new = line.startswith(f"synod: {machine.host_name}: ") and line not in seen
        seen.add(line)
        return is_new

    kills = 0
    while (output := machine.run_or_kill(f"{DOWNLOAD} {command} --yes", is_new_step)) is None:
        kills += 1
        check()
    assert kills >= 5, f"{kills} kills: {output}"
    return output


def new_token(member: Booted, options: str = "--machines") -> str:
    return member.run(f"synod join-token create {options}").strip()


def with_other_fingerprint(token: str) -> str:
    """Returns the token as another cluster at the same address would have made it."""
    head, _, text = token.rpartition(".")
    data = bytearray(base64.urlsafe_b64decode(f"{text}==")[4:])
    data[32] ^= 1
    crc32c = 0xFFFFFFFF
    for byte in data:
        crc32c ^= byte
        for _ in range(8):
            crc32c = crc32c >> 1 ^ 0x82F63B78 * (crc32c & 1)
    checked = (crc32c ^ 0xFFFFFFFF).to_bytes(4, "big") + data
    return f"{head}.{base64.urlsafe_b64encode(checked).decode().rstrip('=')}"


def found(a: Booted) -> str:
    """Runs `synod init`, and returns the token that it prints."""
    before = a.run(FOOTPRINT)
    plan = json.loads(a.run(f"{DOWNLOAD} init --dry-run --output json"))
    assert (plan["name"], plan["address"], plan["member"]) == ("a", a.address, True), plan
    a.refuses(f"{DOWNLOAD} init", "pass --yes")
    assert a.run(FOOTPRINT) == before

    output = run_with_kills(a, "init")
    print(output)
    assert "Keep a copy of /etc/synod/cluster.pem" in output
    assert a.members() == (["a"], 0)
    a.refuses("synod init --yes --name other", "cannot be changed")
    return str(re.findall(r"^ +synod join (\S+)$", output, re.MULTILINE)[0])


def check_refusals(a: Booted, d: Booted, token: str) -> None:
    d.write("/var/lib/synod/member.json", "precious")
    before = d.run(FOOTPRINT)
    for command in ("init", f"join {token}"):
        d.refuses(
            f"{DOWNLOAD} {command} --yes",
            "already has data or settings of Synod:\n  /var/lib/synod",
        )
    assert d.run(FOOTPRINT) == before
    assert d.run("cat /var/lib/synod/member.json; rm -r /var/lib/synod") == "precious"

    before, expired = d.run(FOOTPRINT), new_token(a, "--machines --ttl 1s")
    time.sleep(1)
    d.refuses(f"{DOWNLOAD} join --yes {expired}", "the token is expired")
    d.refuses(f"{DOWNLOAD} join --yes {new_token(a, '')}", "is for `synod worker --join`")
    d.refuses(f"{DOWNLOAD} join --yes {token[:-4]}", "invalid or incomplete")
    d.refuses(f"{DOWNLOAD} join --yes {with_other_fingerprint(token)}", "it has a different CA")
    d.refuses(f"{DOWNLOAD} join --yes --name a {token}", "is taken")
    assert "will run a node" in d.run(f"{DOWNLOAD} join --dry-run {token}")
    assert d.run(FOOTPRINT) == before and a.members() == (["a"], 0)


def grow(a: Booted, b: Booted, c: Booted, d: Booted, token: str) -> None:
    def has_no_two_voters() -> None:
        assert len(a.members()[0]) != 2

    b.install_package()
    assert "gets its vote when a third" in b.run(f"synod join --yes {token}")
    b.run("synod put greeting hello && synod job nodes")
    assert b.members() == (["a"], 1)
    output = run_with_kills(c, f"join {token}", has_no_two_voters)
    assert "3 voters (a, b, c)" in output and c.members() == (["a", "b", "c"], 0), output

    d.refuses(f"{DOWNLOAD} join --yes {token}", "the token is used up")
    assert "has no vote" in d.run(f"{DOWNLOAD} join --yes {new_token(b)}")
    assert not d.has("/etc/synod/cluster.pem") and a.members() == (["a", "b", "c"], 0)
    d.refuses("synod status", "on a voting machine")
    for member in (a, b, c):
        wait_for("the status", partial(member.run, "synod status | grep '3 of 3'"))


def wait_for_page(machine: Booted, text: str, host: str = PLAIN_HOST) -> None:
    wait_for(f"port 80 of {machine.host_name}", lambda: get(machine.address, "/", host) == text, 60)


def deploy(member: Booted, text: str) -> None:
    member.write("/root/compose.yaml", COMPOSE_FILE)
    member.write("/root/www/index.html", text)
    member.run("synod deploy compose.yaml")


def check_security(a: Booted, d: Booted) -> None:
    addresses = [
        line.split()[3].rsplit(":", 1) for line in a.run("ss -Hltun | cut -c4-").splitlines()
    ]
    ports = {int(port) for host, port in addresses if host != "127.0.0.1"}
    # The others belong to containers.
    assert {port for port in ports if port < 23_000} == {80, 443, 2378, 2379, 2380, 2382}, ports
    curl = f"curl --silent --insecure --output /dev/null --write-out %{{http_code}} https://{a.address}"
    for path in (":2378/synod/job/output?task=a.0.1", ":2379/metrics", ":2382/v2/"):
        assert d.run(f"{curl}{path}") == "401", path
    assert d.run(f"! {curl}:2380/") == "000"

    key = "/etc/synod/cluster.pem"
    a.refuses(f"synod job exec shop-web -- /bin/busybox cat {key}", "No such file")
    a.refuses(f"runuser -u synod-proxy -- cat {key}", "Permission denied")
    a.refuses("runuser -u nobody -- synod get a", "try sudo")
    identity = "/var/lib/synod-proxy/identity"
    files = (
        f"--cacert {identity}/ca.pem --cert {identity}/balancer.pem --key {identity}/balancer.key"
    )
    d.refuses(
        f"synod get synod/job/ --prefix --endpoints {a.address}:2379 {files}", "permission denied"
    )
    renew = (
        f"curl --silent --fail --data '' {files} https://{a.address}:2379/synod/join/renew-balancer"
    )
    assert "BEGIN CERTIFICATE" in d.run(renew)
    users = a.run(
        "ps -o user:20= -p $(systemctl show -P MainPID synod synod-proxy | xargs | tr ' ' ,)"
    )
    assert sorted(users.split()) == ["synod", "synod-proxy"], users


def lose_first_node(a: Booted, b: Booted) -> None:
    """The first machine's worker and balancer started before the other members existed."""
    a.run("systemctl stop synod && mv /var/lib/synod /var/lib/lost")
    a.run("synod route set late.example shop-web")
    wait_for_page(a, "hello", "late.example")
    a.refuses("synod init --yes", "has founded a cluster before")
    a.refuses("systemctl start synod || ! journalctl -u synod", "lists no other member")

    # As the manual says.
    members = f"a=https://{a.address}:2380,b=https://{b.address}:2380"
    a.run(
        f"sed -i 's|^initial-cluster = .*|initial-cluster = \"{members}\"|' /etc/synod/synod.toml"
    )
    a.run("systemctl reset-failed synod; systemctl restart synod")
    wait_for("the rebuilt voter", lambda: b.members() == (["a", "b", "c"], 0), 60)
    assert " ready " in a.run("synod job nodes | grep '^a '")


def replace_first_machine(b: Booted, d: Booted) -> None:
    """The revoked machine starts over, and gets the vote of the dead one."""
    b.run("synod machine remove a --yes")
    d.run("systemctl disable --now synod-container-worker synod-proxy")
    d.run("rm -r /etc/synod /var/lib/synod-container-worker /var/lib/synod-proxy")
    assert "3 voters (b, c, d)" in d.run(f"synod join --yes {new_token(b)}")
    wait_for_page(d, "again")
    assert "created backup" in d.run(
        "synod backup key key && synod backup create --to to --key-file key"
    )


def test() -> None:
    with machines("a", "b", "c", "d") as (a, b, c, d):
        context = use_pebble(a, b, c, d)
        phase("init")
        token = found(a)
        check_refusals(a, d, token)
        phase("join")
        grow(a, b, c, d, token)

        phase("deploy")
        b.push_busybox("busybox", "1")
        deploy(b, "hello")
        point(SECURE_HOST, c.address)
        c.run(f"synod route set {SECURE_HOST} shop-web --certificate auto --detach")
        for machine in (a, b, c, d):
            wait_for_page(machine, "hello")
            wait_for_https(context, machine, SECURE_HOST, "hello")
        check_security(a, d)

        phase("a revoked machine")
        b.run("synod job revoke-node d")
        wait_for(
            "its end", lambda: d.run("! systemctl is-active synod-proxy synod-container-worker"), 60
        )
        phase("a lost disk")
        lose_first_node(a, b)
        phase("a lost machine")
        a.power_off()
        for machine in (b, c):
            wait_for_page(machine, "hello")
            wait_for_https(context, machine, SECURE_HOST, "hello")
        deploy(c, "again")
        wait_for_page(b, "again")
        phase("its replacement")
        replace_first_machine(b, d)


main(test)

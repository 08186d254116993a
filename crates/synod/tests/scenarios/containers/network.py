"""network.py SYNOD PEERS [CASE...]: the containers' network on three machines, its limits and its faults.

The application `shop` has `web` on n1, `cache` on n1 and `db` on n2. `blog` has `near` on n1 and `far` on n2.
"""

## needs: curl iptables nft peers/deb/busybox-static peers/deb/runc
## test: containers_have_addresses_and_reach_only_what_they_may addresses round_robin isolation outbound firewalls
## test: address_that_a_caller_keeps_follows_its_name cached_addresses vacant_name late_peer reused_address
## test: machine_keeps_its_guests_and_faults_of_its_network_are_named guests large_packets blocked_output
## test: silent_peers_still_get_their_answers long_silences
## test: containers_network_survives_faults_and_leaves_nothing_behind blocked_port restarts demotion leftovers new_range lost_machine

import json
import os
import random
import re
import signal
import socket
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from scenarios.harness.base import SCALE, SYNOD, Machine, key_pair, main, run, start, start_cluster, synod, wait_for
from scenarios.harness.boxes import Service, box, check, push_box, serve
from scenarios.harness.capture import Capture
from scenarios.harness.cases import attempt, run_cases
from scenarios.harness.judge import OUTSIDE
from scenarios.harness.sockets import HERE, connect, error_of, listen, namespace_of, socket_in, try_connect
from scenarios.harness.unserved import unserved

#: A mock on the script's side of the bridge. It is not the address of any cloud's metadata service.
LINK_LOCAL = "169.254.77.7"
OUTSIDE_IPV6 = "2001:db8::100"
MACHINES: list[Machine] = []


@dataclass
class Container:
    job: str

    def __post_init__(self) -> None:
        self.namespace = namespace_of(self.job)
        self.address = self.run("hostname -i")

    def run(self, script: str) -> str:
        return synod("job", "exec", self.job, "--", "sh", "-c", script, input="").strip()

    def resolve(self, name: str) -> str:
        return self.run(f"nslookup -type=a {name}. | tail -2").split()[-1]


def on(node: str, script: str = serve("/"), **settings: object) -> Service:
    placement = {"placement": {"constraints": [f"node.hostname == {node}"]}}
    return box(script, image="box:1", pull_policy="never", restart="always", deploy=placement) | settings


def deploy(name: str, services: dict[str, Service], *options: str, **top: object) -> None:
    Path(f"{name}.yaml").write_text(json.dumps({"name": name, "services": services} | top))
    unserved("deploy", f"{name}.yaml", "--min-healthy-time=1s", *options)


def status() -> dict[str, Any]:
    return {node["node"]: node for node in json.loads(synod("network", "--output=json"))["nodes"]}


def has_joined() -> bool:
    return all(node["path"] in ("kernel", "userspace") and not node["problems"] for node in status().values())


def router(machine: Machine, *command: str) -> str:
    (link,) = Path().glob(f"*{machine.name}*/**/network/holders/agent")
    return run("nsenter", f"--net={link}", *command)


def addresses() -> None:
    web, cache, db = map(Container, ("shop-web", "shop-cache", "shop-db"))
    assert web.resolve("db") == cache.resolve("db") == web.resolve("db.shop_default") == db.address
    assert web.resolve("cache") == web.resolve("shop-cache-0") == cache.address
    capture = Capture()
    for name, server in {"cache": cache, "db": db}.items():
        listener, datagrams = listen(server.namespace, ("", 7000)), socket_in(server.namespace, socket.SOCK_DGRAM)
        datagrams.bind(("", 7000))
        for address in (web.resolve(name), server.address):
            client, accepted = connect(web.namespace, (address, 7000), listener)
            client.sendall(b"marker-of-the-call")
            assert (accepted.recv(99), accepted.getpeername()[0]) == (b"marker-of-the-call", web.address)
            socket_in(web.namespace, socket.SOCK_DGRAM).sendto(b"marker-of-the-datagram", (address, 7000))
            assert datagrams.recvfrom(99)[1][0] == web.address
            assert try_connect(web.namespace, (address, 7001)) == "ECONNREFUSED"
            web.run(f"ping -c1 -W5 {address}")
        assert server.run(f"nslookup {web.address} | grep -o 'name = .*'") == "name = shop-web-0.synod.internal"
    capture.stop()
    assert capture.frames and not capture.has("marker-of-the")
    assert try_connect(web.namespace, (db.resolve("web"), 80)) == "none", "a container reaches its own service"


def answers(caller: Container, address: str, count: int = 1) -> set[str]:
    """Returns the pages at an address, without a look-up."""
    return set(caller.run(f"for _ in $(seq {count}); do timeout 5 wget -qO- http://{address}/page; done").split())


def cached_addresses() -> None:
    """A caller keeps the addresses of its first look-up, as nginx does, through a move, a failed check and a stop."""

    def web(node: str, release: int) -> Service:
        service = on(node, f"echo web-{release} >/page; {serve('/')}", healthcheck=check("test -e /page"))
        service["deploy"]["update_config"] = {"order": "start-first"}
        return service

    pool = on("n2", f"echo pool-$SYNOD_TASK >/page; {serve('/')}", healthcheck=check("test ! -e /sick", retries=1))
    fixed = {"proxy": on("n1"), "pool": pool | {"deploy": {"replicas": 2}}}
    deploy("site", fixed | {"web": web("n2", 1)})
    proxy = Container("site-proxy")
    cached, replica = proxy.resolve("web"), proxy.resolve("site-pool-0.synod.internal")
    assert cached == Container("site-web").address
    assert replica in proxy.run("nslookup -type=a pool.")
    own = synod("job", "exec", "site-pool", "--task=0", "--", "sh", "-c", "nslookup -type=a pool. | grep -o '10[.].*'", input="").split()
    assert own[0] == replica and len(own) == 2, "a replica finds itself, and then the other"

    with ThreadPoolExecutor() as threads:
        move, results = threads.submit(deploy, "site", fixed | {"web": web("n3", 2)}), []
        while not move.done():
            results.append(try_connect(proxy.namespace, (cached, 80), 5))
            time.sleep(0.05)
        move.result()
    assert set(results) == {"none"}, results
    assert answers(proxy, cached) == {"web-2"}
    assert proxy.resolve("web") == Container("site-web").address != cached
    MACHINES[0].crash()
    assert answers(proxy, cached) == {"web-2"}, "the next agent forwards it too"

    synod("job", "exec", "site-pool", "--task=0", "--", "touch", "/sick", input="")
    wait_for("the other replica", lambda: answers(proxy, replica) == {"pool-1"})
    synod("job", "exec", "site-pool", "--task=0", "--", "rm", "/sick", input="")
    wait_for("its return", lambda: answers(proxy, replica, 4) == {"pool-0"})

    synod("job", "stop", "site-web")
    wait_for("the refusal", lambda: try_connect(proxy.namespace, (cached, 80), 2) == "ECONNREFUSED")
    synod("stop", "site")


def vacant_name() -> None:
    """A service is not registered while its agent is down. A caller that first asks then still gets its own address."""
    deploy("gap", {"store": on("n3"), "late": on("n1")})
    late, address = Container("gap-late"), Container("gap-store").address

    def ask_meanwhile() -> None:
        MACHINES[2].node.kill()
        wait_for("the end of its registration", lambda: not synod("get", "synod/service/gap-store/", "--prefix").strip())
        time.sleep(1)
        assert late.resolve("store") == address
        assert try_connect(late.namespace, (address, 80)) == "none"

    MACHINES[2].restart(ask_meanwhile)
    synod("stop", "gap")


def late_peer() -> None:
    """A service has its address while its image is being pulled. One that is not placed has none."""
    push_box(f"{MACHINES[0].address}:9000", key_pair(), release="late")
    run(*MACHINES[2].enter, "nft", "table ip test { chain output { type filter hook output priority 0; tcp dport 9000 drop; }; }")
    synod("job", "drain", "n2", "--detach")
    services = {"early": on("n1"), "slow": on("n3"), "absent": on("n2")}

    with ThreadPoolExecutor() as threads:
        deployment = threads.submit(deploy, "late", services, "--anyway")
        try:
            early = wait_for("the first container", lambda: Container("late-early"))
            reserved = early.resolve("slow")
            assert not attempt("job", "exec", "late-slow", "--", "true")[0], "it has started"
            assert "SERVFAIL" in early.run("nslookup -type=a absent. 2>&1 || true")
        finally:
            run(*MACHINES[2].enter, "nft", "delete table ip test")
            synod("job", "drain", "n2", "--off")
        deployment.result()

    assert reserved == Container("late-slow").address
    assert early.resolve("absent") == Container("late-absent").address
    synod("stop", "late")


def reused_address() -> None:
    """An address goes to another application on a shared network, and its old caller does not follow it there."""
    top = {"networks": {"default": {"name": "edge"}}}

    def page(node: str, text: str) -> Service:
        return on(node, f"echo {text} >/page; {serve('/')}")

    deploy("first", {"proxy": on("n1"), "old": page("n3", "first")}, **top)
    proxy = Container("first-proxy")
    cached = proxy.resolve("old")
    deploy("first", {"proxy": on("n1"), "old": page("n2", "first")}, **top)
    wait_for("the free address", lambda: status()["n3"]["containers"] == 0)

    def forget_leases() -> None:
        """Stands in for 500 containers and ten minutes: all lower addresses are in quarantine, and this one is not."""
        MACHINES[2].node.kill()
        (file,) = Path().glob("*n3*/**/network/leases.json")
        lower = range(int(cached.split(".")[3]) - 3)
        file.write_text(json.dumps({index: {"released_ms": int(time.time() * 1000)} for index in lower}))

    MACHINES[2].restart(forget_leases)
    deploy("second", {"new": page("n3", "second")}, **top)
    assert Container("second-new").address == cached
    assert answers(proxy, cached) == {"first"}
    assert answers(proxy, "new") == {"second"}
    synod("job", "stop", "first-old")
    wait_for("the refusal", lambda: try_connect(proxy.namespace, (cached, 80), 2) == "ECONNREFUSED")
    for name in ("first", "second"):
        synod("stop", name)


def large_packets() -> None:
    """The first datagram of the full size arrives, and a path that drops such packets is named."""
    web, db = Container("shop-web"), Container("shop-db")
    datagrams = socket_in(db.namespace, socket.SOCK_DGRAM)
    datagrams.bind(("", 7010))
    socket_in(web.namespace, socket.SOCK_DGRAM).sendto(bytes(1432), (db.address, 7010))
    assert len(datagrams.recv(2000)) == 1432
    assert "mtu 1420" in web.run("ip link show eth0")

    run(*MACHINES[1].enter, "nft", "table ip test { chain input { type filter hook input priority 0; udp length > 1380 drop; }; }")
    wait_for("the warning", lambda: "Large packets are lost between n1 and n2" in attempt("doctor")[1], 60)
    for machine in MACHINES:
        run(*machine.enter, "ip", "link", "set", "eth0", "mtu", "1400")
    wait_for("the advised remedy", has_joined)

    run(*MACHINES[1].enter, "nft", "delete table ip test")
    for machine in MACHINES:
        run(*machine.enter, "ip", "link", "set", "eth0", "mtu", "1500")


def blocked_output() -> None:
    """A common guard of the metadata service also blocks the machine's answers to its containers."""
    web, machine = Container("shop-web"), MACHINES[0]
    run(*machine.enter, "nft", "table ip test { chain output { type filter hook output priority 0; ip daddr 169.254.0.0/16 reject; }; }")
    assert try_connect(web.namespace, (machine.address, 2379), 1) == "ETIMEDOUT"
    wait_for("the warning", lambda: "The firewall of n1 blocks output to 169.254.213.1" in attempt("doctor")[1])

    run(*machine.enter, "nft", 'insert rule ip test output oifname "synod*" accept')
    wait_for("the advised remedy", has_joined)
    assert try_connect(web.namespace, (machine.address, 2379)) == "none"
    run(*machine.enter, "nft", "delete table ip test")


def add_guests(machine: Machine) -> None:
    """Gives a machine a bridge with two guests, as a hypervisor has. With `br_netfilter`, its firewall sees their frames."""
    run(*machine.enter, "sh", "-c", "echo 1 >/proc/sys/net/bridge/bridge-nf-call-iptables", check=False)
    run(*machine.enter, "ip", "link", "add", "guests", "up", "type", "bridge")
    for number in (1, 2):
        name = f"guest{number}"
        run("ip", "netns", "add", name)
        run(*machine.enter, "ip", "link", "add", name, "up", "master", "guests", "type", "veth", "peer", "name", "eth0", "netns", name)
        run("ip", "-netns", name, "address", "add", f"192.0.2.{number}/24", "dev", "eth0")
        run("ip", "-netns", name, "link", "set", "eth0", "up")


def guests() -> None:
    """The table that keeps the machine from routing leaves its bridge alone."""
    assert "synod-forwarding" in run(*MACHINES[2].enter, "nft", "list", "tables")
    with listen("/run/netns/guest2", ("192.0.2.2", 7011)) as listener:
        assert try_connect("/run/netns/guest1", listener.getsockname(), 5) == "none"


def long_silences() -> None:
    """A reply comes 75 s after a half-close, and datagrams go to a client that has been silent for four minutes."""
    server = on("n2", ports=["7012:7012", "7013:7013/udp"], healthcheck=check("true"))
    # Only a translated connection depends on the router's memory.
    server["deploy"]["endpoint_mode"] = "vip"
    deploy("quiet", {"client": on("n1"), "server": server})
    client, inside = Container("quiet-client"), namespace_of("quiet-server")
    listener = listen(inside, ("", 7012))
    pairs = [connect(client.namespace, (client.resolve("server"), 7012), listener), connect(HERE, (MACHINES[1].address, 7012), listener)]
    for caller, callee in pairs:
        caller.shutdown(socket.SHUT_WR)
        assert callee.recv(1) == b""

    sender, receiver = socket_in(inside, socket.SOCK_DGRAM), socket_in(HERE, socket.SOCK_DGRAM)
    sender.bind(("", 7013))
    receiver.sendto(b"subscribe", (MACHINES[1].address, 7013))
    subscriber = sender.recvfrom(99)[1]
    for second in range(250):
        time.sleep(1)
        sender.sendto(b"news", subscriber)
        assert receiver.recv(99) == b"news"
        for caller, callee in pairs if second == 75 else []:
            callee.sendall(b"late")
            assert caller.recv(99) == b"late"
    synod("stop", "quiet")


def assert_closed() -> None:
    web, near, far = map(Container, ("shop-web", "blog-near", "blog-far"))
    assert try_connect(near.namespace, (far.address, 80)) == "none"
    with ThreadPoolExecutor(8) as pool:
        targets = [near.address, far.address, far.resolve("near"), near.resolve("far")]
        attempts = [(web.namespace, (target, 80)) for target in targets] + [(far.namespace, (web.address, 80))]
        # Neither the machine nor its neighbours get in, even with a route.
        attempts += [(HERE, (web.address, 80)), ("/run/netns/n1", (web.address, 80))]
        results = list(pool.map(lambda one: try_connect(one[0], one[1], 2), attempts))
    assert "none" not in results, results


def isolation() -> None:
    web, near, far = map(Container, ("shop-web", "blog-near", "blog-far"))
    run("ip", "route", "replace", web.address, "via", MACHINES[0].address)
    run(*MACHINES[0].enter, "ip", "route", "replace", web.address, "via", "169.254.213.1")
    assert_closed()
    run(*MACHINES[0].enter, "ip", "route", "delete", web.address)

    # A container that takes the address of another application's container gets no packet through.
    datagrams = socket_in(far.namespace, socket.SOCK_DGRAM)
    datagrams.bind(("", 7002))
    for namespace, text in ((web.namespace, b"forged"), (near.namespace, b"genuine")):
        sender = socket_in(namespace, socket.SOCK_DGRAM)
        sender.setsockopt(socket.SOL_IP, socket.IP_TRANSPARENT, 1)
        sender.bind((near.address, 0))
        sender.sendto(text, (far.address, 7002))
    assert datagrams.recv(99) == b"genuine"

    private = listen("/run/netns/n1", ("127.0.0.1", 7003))
    gateway = web.run("ip route | grep -o 'via [0-9.]*'").split()[1]
    assert {try_connect(web.namespace, (host, 7003)) for host in (gateway, MACHINES[0].address, "169.254.213.0")} == {"ECONNREFUSED"}
    private.close()

    # The mock answers with a hop limit of 1, as clouds guard their credentials.
    run("ip", "address", "add", LINK_LOCAL, "dev", "lan")
    mock = listen(HERE, (LINK_LOCAL, 80))
    run("nft", f"table ip mock {{ chain ttl {{ type filter hook output priority 0; ip saddr {LINK_LOCAL} ip ttl set 1; }}; }}")
    assert try_connect("/run/netns/n1", mock.getsockname()) == "none"
    assert try_connect(web.namespace, mock.getsockname()) == "ECONNREFUSED"
    synod("application", "set", "shop", "--link-local")
    wait_for("the grant", lambda: try_connect(web.namespace, mock.getsockname(), 2) == "none")
    assert try_connect(near.namespace, mock.getsockname()) == "ECONNREFUSED"
    synod("application", "set", "shop", "--link-local=false")
    wait_for("its end", lambda: try_connect(web.namespace, mock.getsockname()) == "ECONNREFUSED")


def outbound() -> None:
    web = Container("shop-web")
    for host, family, source in ((OUTSIDE, socket.AF_INET, MACHINES[0].address), (OUTSIDE_IPV6, socket.AF_INET6, "2001:db8::1")):
        with listen(HERE, (host, 7004), family) as listener:
            assert try_connect(web.namespace, (host, 7004)) == "none"
            assert listener.accept()[1][0] == source
    # The machine does not begin to route for its neighbours.
    run(*MACHINES[2].enter, "ip", "route", "add", OUTSIDE, "via", MACHINES[0].address)
    with listen(HERE, (OUTSIDE, 7005)):
        assert try_connect("/run/netns/n3", (OUTSIDE, 7005), 2) == "ETIMEDOUT"
    run(*MACHINES[2].enter, "ip", "route", "delete", OUTSIDE)


def firewalls() -> None:
    """The rules of Docker, of ufw with the ports that the manual lists, and of a plain nftables.conf."""
    web, listener = Container("shop-web"), listen(HERE, (OUTSIDE, 7006))
    start("proxy", *MACHINES[2].enter, SYNOD, "proxy")
    admitted = "iifname lo accept; ct state established,related accept; meta l4proto ipv6-icmp accept;"
    admitted += " tcp dport { 2379, 2380, 9000 } accept; udp dport 2380 accept;"
    chains = [f"chain {hook} {{ type filter hook {hook} priority 0; policy drop; {admitted} }};" for hook in ("input", "forward")]
    for command in (["iptables", "-P", "FORWARD", "DROP"], ["nft", f"flush ruleset; table inet filter {{ {' '.join(chains)} }}"]):
        for machine in MACHINES:
            run(*machine.enter, *command)
        wait_for("the repair", lambda: try_connect(web.namespace, listener.getsockname(), 1) == "none")
        assert_closed()
    assert web.run("wget -qO- http://db/etc/hostname") == "shop-db-0"
    page = [*MACHINES[2].enter, "curl", "--silent", "--fail", "--max-time", "5", "--header", "Host: shop.example", "127.0.0.1:8080/etc/hostname"]
    assert wait_for("the balancer", lambda: run(*page)) == "shop-web-0\n"

    # Without an agent, nothing repairs the machine's rules.
    for machine in MACHINES:
        run(*machine.enter, "nft", "flush ruleset")
    near = Container("blog-near")
    MACHINES[0].node.send_signal(signal.SIGSTOP)
    run(*MACHINES[0].enter, "nft", "flush ruleset")
    results = [try_connect(web.namespace, (address, 80), 1) for address in (near.address, web.address)]
    MACHINES[0].node.send_signal(signal.SIGCONT)
    assert results == ["ETIMEDOUT", "none"], results


def blocked_port() -> None:
    """Calls go on through the relay, and Synod says what is missing."""
    web = Container("shop-web")
    cached = web.resolve("db")
    run(*MACHINES[1].enter, "nft", "table ip test { chain input { type filter hook input priority 0; udp dport 2380 drop; }; }")
    wait_for("the warning", lambda: "n1 cannot reach n2 by WireGuard" in attempt("doctor")[1], 60)
    assert f"let UDP pass to {MACHINES[1].address}:2380" in synod("network")
    for host in ("db", cached):
        assert web.run(f"wget -qO- http://{host}/etc/hostname") == "shop-db-0"
    run(*MACHINES[1].enter, "nft", "delete table ip test")
    wait_for("the recovery", has_joined, 60)


def restarts() -> None:
    """Connections outlive the agents of both ends, and the process that holds a router."""
    web, db = Container("shop-web"), Container("shop-db")
    client, server = connect(web.namespace, (web.resolve("db"), 7007), listen(db.namespace, ("", 7007)))

    def kill_holder() -> None:
        (link,) = Path().glob("*n1*/**/network/holders/network-keeper")
        os.kill(int(link.readlink().parts[2]), signal.SIGKILL)

    for fault in (MACHINES[0].crash, MACHINES[1].crash, kill_holder):
        fault()
        client.sendall(b"?")
        assert server.recv(1) == b"?"
    assert web.run("wget -qO- http://db/etc/hostname") == "shop-db-0"


def demotion() -> None:
    """Both ends of a connection to the old primary are reset, although they are idle."""
    role = {"x-synod": {"primary_check": {"test": "test -e /primary", "interval": "200ms"}}}
    pair = on("n2", f'[ "$SYNOD_TASK" = 0 ] && touch /primary; {serve("/")}') | role | {"deploy": {"replicas": 2}}
    deploy("pair", {"db": pair, "web": on("n1")})
    web, old = Container("pair-web"), namespace_of("pair-db", "--task=0")
    client, server = connect(web.namespace, (web.resolve("db"), 7008), listen(old, ("", 7008)))
    synod("job", "exec", "pair-db", "--task=0", "--", "rm", "/primary", input="")
    synod("job", "exec", "pair-db", "--task=1", "--", "touch", "/primary", input="")
    assert [error_of(lambda: client.recv(1)), error_of(lambda: server.recv(1))] == ["ECONNRESET"] * 2
    assert web.run("wget -qO- http://db/etc/hostname") == "pair-db-1"
    synod("deploy", "pair.yaml", "--down")


def leftovers() -> None:
    """200 containers start on one machine, whose agent is killed again and again."""
    machine, rng = MACHINES[2], random.Random(1)

    def state() -> list[str]:
        listings = (["ip", "-brief", "address"], ["ip", "route"], ["nft", "--stateless", "list", "ruleset"])
        (directory,) = Path().glob("*n3*/**/network")
        files = sorted(file.name for file in directory.glob("*/*"))
        kernel = [run(*machine.enter, *one) for one in listings] + [router(machine, *one) for one in listings]
        return [*kernel, *files, str(status()["n3"]["containers"])]

    before = state()
    task = ["--like=shop-web", "--where=node=n3", "--count=200", "--cores=0.5", "--command", "wget", "-qO-", "http://db/etc/hostname"]
    batch = subprocess.Popen([SYNOD, "job", "run", "--name=shop-burst", *task], stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True)
    for _ in range(6):
        try:
            batch.wait(rng.uniform(1, 4))
        except subprocess.TimeoutExpired:
            machine.crash()
        else:
            raise AssertionError("the tasks have ended before the kills")
    assert len(re.findall("shop-db-0", batch.communicate(timeout=400 * SCALE)[0])) >= 200 and batch.returncode == 0

    def is_clean() -> bool:
        assert state() == before, set(state()) - set(before)
        return True

    wait_for("the cleanup", is_clean)


def new_range() -> None:
    assert "overlaps 10.9.0.0/16" in attempt("network", "set-range", "10.8.0.0/15", "--yes")[1]
    assert "nothing was changed" in attempt("network", "set-range", "172.24.0.0/16")[1]
    synod("network", "set-range", "172.24.0.0/16", "--yes")
    wait_for("the restart", lambda: Container("shop-web").resolve("db").startswith("172.24."), 60)
    wait_for("a call", lambda: Container("shop-web").run("timeout 2 wget -qO- http://db/etc/hostname"), 60)
    wait_for("all nodes", has_joined)


def lost_machine() -> None:
    """An idle connection is reset. The machine's key goes with its record, and a shutdown leaves nothing."""
    web, db = Container("shop-web"), Container("shop-db")
    client, _server = connect(web.namespace, (web.resolve("db"), 7009), listen(db.namespace, ("", 7009)))
    MACHINES[1].lose()
    assert error_of(lambda: client.recv(1)) == "ECONNRESET"

    def peers() -> int:
        (file,) = Path().glob("*n1*/**/network/peers.json")
        return len(json.loads(file.read_text()))

    assert peers() == 2
    wait_for("the removal", lambda: [synod("job", "forget-node", "n2")])
    wait_for("the key to go", lambda: peers() == 1)

    machine = MACHINES[0]
    run(*machine.enter, "iptables", "-P", "FORWARD", "DROP")
    wait_for("the exception", lambda: "synod0" in run(*machine.enter, "iptables", "-S"))
    machine.node.send_signal(signal.SIGINT)
    machine.node.wait(60 * SCALE)
    left = run(*machine.enter, "sh", "-c", "ip link; ip route; nft list ruleset; ss -Hlun")
    assert "synod" not in left and "2380" not in left, left
    assert run(*machine.enter, "cat", "/proc/sys/net/ipv4/ip_forward") == "0\n"


def round_robin() -> None:
    balanced = on("n2") | {"deploy": {"replicas": 2, "endpoint_mode": "vip"}}
    deploy("pool", {"client": on("n1"), "worker": on("n2") | {"deploy": {"replicas": 3}}, "balanced": balanced})
    client = Container("pool-client")
    own = {client.resolve(f"pool-worker-{task}.synod.internal") for task in range(3)}
    assert len(own) == 3
    assert set(client.run("nslookup -type=a worker. | grep -o '10[.].*'").split()) == own
    assert {client.resolve("worker") for _ in range(3)} == own, "the order rotates"

    virtual = client.resolve("balanced")
    assert virtual.startswith("10.79.")
    assert set(client.run(f"for _ in 1 2 3 4; do wget -qO- http://{virtual}/etc/hostname; done").split()) == {"pool-balanced-0", "pool-balanced-1"}
    synod("stop", "pool")


def test() -> None:
    MACHINES.extend(start_cluster(3, "--jobs", "--job-offer=cores=4,memory=8GiB", is_apart=True))
    run("ip", "address", "add", f"{OUTSIDE_IPV6}/64", "dev", "lan", "nodad")
    for number, machine in enumerate(MACHINES, 1):
        run(*machine.enter, "ip", "address", "add", f"2001:db8::{number}/64", "dev", "eth0", "nodad")
        for gateway in (OUTSIDE, OUTSIDE_IPV6):
            run(*machine.enter, "ip", "route", "add", "default", "via", gateway)
    run(*MACHINES[0].enter, "ip", "route", "add", "10.9.0.0/16", "via", OUTSIDE)
    add_guests(MACHINES[2])
    push_box(f"{MACHINES[0].address}:9000", key_pair())
    public = {"x-synod": {"hosts": ["shop.example"], "port": 80}}
    deploy("shop", {"web": on("n1") | public, "cache": on("n1"), "db": on("n2")})
    deploy("blog", {"near": on("n1"), "far": on("n2")})
    assert has_joined(), status()
    names = (addresses, round_robin, cached_addresses, vacant_name, late_peer, reused_address)
    paths = (isolation, outbound, guests, long_silences, large_packets, blocked_output, firewalls)
    run_cases(*names, *paths, blocked_port, restarts, demotion, leftovers, new_range, lost_machine)


main(test)

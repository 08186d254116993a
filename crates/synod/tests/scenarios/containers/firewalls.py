"""firewalls.py SYNOD PEERS: containers work beside ufw on n1, firewalld on n2 and Docker on n3.

The firewalls start after the containers, and admit only the ports that the manual lists.
"""

## needs: curl firewalld ufw peers/deb/busybox-static peers/deb/containerd peers/deb/docker.io peers/deb/runc
## test: containers_work_beside_ufw_firewalld_and_docker

import json
import shutil
from pathlib import Path

from scenarios.harness.base import STOP_AT_EXIT, SYNOD, key_pair, main, run, start, start_cluster, start_docker, synod, wait_for
from scenarios.harness.boxes import box, push_box, serve
from scenarios.harness.judge import OUTSIDE
from scenarios.harness.sockets import HERE, listen, namespace_of, try_connect
from scenarios.harness.unserved import unserved

PORTS = ("2379/tcp", "2380/tcp", "9000/tcp", "2380/udp")
BUS = """<busconfig><type>system</type><listen>unix:path=/run/dbus/system_bus_socket</listen>
<policy context="default"><allow own="*"/><allow send_destination="*"/><allow receive_sender="*"/></policy></busconfig>"""


def test() -> None:
    for name in ("ufw", "firewalld"):
        run("mount", "--bind", shutil.copytree(f"/etc/{name}", name), f"/etc/{name}")
    machines = start_cluster(3, "--jobs", is_apart=True)
    push_box(f"{machines[0].address}:9000", key_pair())
    services = {}
    for machine in machines:
        placement = {"placement": {"constraints": [f"node.hostname == {machine.name}"]}}
        services[machine.name] = box(serve("/"), image="box:1", pull_policy="never", deploy=placement)
        services[machine.name]["x-synod"] = {"hosts": [f"{machine.name}.example"], "port": 80}
    Path("compose.yaml").write_text(json.dumps({"name": "app", "services": services}))
    unserved("deploy", "--min-healthy-time=1s")
    containers, listener = [namespace_of(f"app-{name}") for name in services], listen(HERE, (OUTSIDE, 7000))
    ufw, firewalld, docker = (machine.enter for machine in machines)

    for port in PORTS:
        run(*ufw, "ufw", "allow", port)
    run(*ufw, "ufw", "--force", "enable")
    Path("/run/dbus").mkdir()
    Path("bus.conf").write_text(BUS)
    STOP_AT_EXIT.append(start("bus", "dbus-daemon", "--config-file=bus.conf"))
    wait_for("the bus", Path("/run/dbus/system_bus_socket").exists)
    run("firewall-offline-cmd", *(f"--add-port={port}" for port in PORTS))
    STOP_AT_EXIT.append(start("firewalld", *firewalld, "firewalld", "--nofork", "--nopid", "--log-target=console"))
    wait_for("firewalld", lambda: run("firewall-cmd", "--state"))
    start_docker(enter=docker)
    # Docker sets this policy where it is the one to switch forwarding on.
    run(*docker, "iptables", "-P", "FORWARD", "DROP")
    start("proxy", *docker, SYNOD, "proxy")

    def check() -> None:
        for machine, container in zip(machines, containers, strict=True):
            wait_for(f"the way out of {machine.name}", lambda: try_connect(container, listener.getsockname(), 1) == "none")
            pages = synod("job", "exec", f"app-{machine.name}", "--", "wget", "-qO-", *(f"http://{name}/etc/hostname" for name in services), input="")
            assert pages.split() == [f"app-{name}-0" for name in services], pages
            curl = ["curl", "--silent", "--fail", "--max-time", "5", "--header", f"Host: {machine.name}.example", "127.0.0.1:8080/etc/hostname"]
            assert wait_for("the balancer", lambda: run(*docker, *curl)) == f"app-{machine.name}-0\n"
        for machine in machines[:2]:
            with listen(f"/run/netns/{machine.name}", ("", 7001)):
                assert try_connect(HERE, (machine.address, 7001), 1) != "none", "the firewall does not work"

    check()
    run(*ufw, "ufw", "reload")
    run("firewall-cmd", "--reload")
    check()
    assert "do " not in synod("network")


main(test)

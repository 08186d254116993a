"""The states in which clouds deliver machines. Each function takes one that has booted."""

import shutil
from pathlib import Path

from scenarios.harness.base import PEERS, packaged, run, start, wait_for
from scenarios.harness.booted import GATEWAY, Booted

GATEWAY_V6 = "fd00::100"
NAT = """table ip cloud {{
    chain prerouting {{ type nat hook prerouting priority -100; }}
    chain forward {{
        type filter hook forward priority 0;
        iifname {outside} ct status dnat tcp dport {{ 22, 80, 443 }} accept
        iifname {outside} drop
    }}
}}"""
DOCKER_UNIT = """[Unit]
After=cgroups.service
[Service]
Environment=LD_LIBRARY_PATH=/mnt/docker/lib
ExecStart=/usr/bin/dockerd --storage-driver=vfs
[Install]
WantedBy=multi-user.target
"""


def move_outside(laptop: Booted) -> None:
    """Puts the laptop on another network, from which only 22, 80 and 443 of public addresses are open."""
    run("ip", "link", "set", laptop.name, "nomaster")
    run("ip", "address", "add", "198.19.0.100/24", "dev", laptop.name)
    laptop.run("ip -4 address flush eth0 && ip address add 198.19.0.1/24 dev eth0 && ip route add default via 198.19.0.100")
    Path("/proc/sys/net/ipv4/ip_forward").write_text("1")
    run("nft", "-f", "-", input=NAT.format(outside=laptop.name))


def translate(server: Booted) -> str:
    """Returns a public address, which 1:1 NAT leads to the server."""
    public = server.address.replace("198.18.0", "198.19.1")
    run("nft", f"add rule ip cloud prerouting ip daddr {public} dnat to {server.address}")
    return public


def enable_ufw(server: Booted) -> None:
    server.run("ufw default deny && ufw limit ssh && ufw --force enable && systemctl enable ufw")


def offer_ipv6(*ports: int) -> None:
    """Gives the script an IPv6 address, at which these of its ports answer too."""
    run("ip", "address", "add", f"{GATEWAY_V6}/64", "dev", "lan", "nodad")
    for port in ports:
        relay = ["/usr/lib/systemd/systemd-socket-proxyd", f"{GATEWAY}:{port}"]
        start(f"relay-{port}", "systemd-socket-activate", f"--listen=[{GATEWAY_V6}]:{port}", *relay)


def keep_only_ipv6(machine: Booted) -> None:
    machine.address = machine.address.replace("198.18.0.", "fd00::")
    machine.run(f"ip -4 address flush eth0 && ip address add {machine.address}/64 dev eth0 nodad")
    machine.run(f"ip route add default via {GATEWAY_V6}")


def install_docker(server: Booted) -> None:
    if not Path("share/docker").exists():
        for package, directory in (("docker.io", "bin"), ("docker.io", "sbin"), ("containerd", "bin"), ("runc", "sbin")):
            shutil.copytree(packaged(package, f"usr/{directory}"), "share/docker/bin", symlinks=True, dirs_exist_ok=True)
        for libraries in PEERS.glob("deb/lib*/usr/lib/*-linux-gnu"):
            shutil.copytree(libraries, "share/docker/lib", symlinks=True, dirs_exist_ok=True)
    server.write("/etc/systemd/system/docker.service", DOCKER_UNIT)
    server.run("ln -sf /mnt/docker/bin/* /usr/bin && sysctl net.ipv4.ip_forward=0 && systemctl enable --now docker")
    wait_for("Docker's firewall", lambda: "-P FORWARD DROP" in server.run("docker version && iptables -S FORWARD"), 60)

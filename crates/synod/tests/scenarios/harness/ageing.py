"""What time and providers do to a booted machine."""

from scenarios.harness.base import run, wait_for
from scenarios.harness.booted import GATEWAY, Booted
from scenarios.harness.conditions import GATEWAY_V6, translate

CERTIFICATES = ("synod-container-worker/identity/worker.pem", "synod-proxy/identity/balancer.pem", "synod/tls/node.pem")


def expire_certificates(machine: Booted, voter: Booted) -> None:
    """Signs the certificates of a machine that is off again, with the cluster's CA and no lifetime."""
    files = [machine.root / "var/lib" / name for name in CERTIFICATES]
    for file in files if machine.has("/etc/synod/cluster.pem") else files[:2]:
        serial = run("openssl", "x509", "-in", file, "-noout", "-serial").strip().replace("serial=", "0x")
        request = run("openssl", "x509", "-x509toreq", "-in", file, "-key", file.with_suffix(".key"), "-copy_extensions", "copy")
        signing = ["-CA", str(voter.root / "etc/synod/cluster.pem"), "-set_serial", serial, "-days", "0"]
        file.write_text(run("openssl", "x509", "-req", "-copy_extensions", "copy", *signing, input=request))
    wait_for("the expiry", lambda: "will expire" in run("openssl", "x509", "-in", file, "-checkend", "0", check=False))


def change_address(machine: Booted, laptop: Booted, has_nat: bool = False) -> None:
    """Gives a machine its other address, and lets the laptop resolve its name to that."""
    separator, bits, gateway = (":", 64, GATEWAY_V6) if ":" in machine.address else (".", 24, GATEWAY)
    network, number = machine.address.rsplit(separator, 1)
    old, machine.address = machine.address, f"{network}{separator}{int(number) ^ 128}"
    run(*machine.enter, "ip", "address", "delete", f"{old}/{bits}", "dev", "eth0")
    run(*machine.enter, "ip", "address", "add", f"{machine.address}/{bits}", "dev", "eth0")
    run(*machine.enter, "ip", "route", "replace", "default", "via", gateway)
    public = translate(machine) if has_nat else machine.address
    laptop.run(f"sed -i 's/.* {machine.host_name}$/{public} {machine.host_name}/' /etc/hosts")

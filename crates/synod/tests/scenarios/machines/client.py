"""The client sets up machines from a release, deploys to them, backs them up and upgrades them.

The argument is the client. If it is for arm64 and the machines are not, it runs under QEMU.
"""

## needs: curl nft openssl ssh systemd-nspawn peers/deb/busybox-static peers/deb/containerd peers/deb/docker.io peers/deb/libwrap0 peers/deb/openssh-server peers/deb/runc peers/deb/tini $TEST_CLIENT
## test: client_sets_up_machines_from_a_release_and_deploys $TEST_CLIENT
##   level: binaries

import shutil
import sys
from pathlib import Path

from scenarios.harness.base import SYNOD, main, packaged, run, start_docker, synod
from scenarios.harness.booted import DOWNLOAD, GATEWAY, Booted, machines, phase
from scenarios.harness.laptop import connect
from scenarios.harness.releases import make_release, printing, serve, write_checksums

CLIENT = Path(sys.argv[3]).resolve()
ARCH = run("dpkg", "--print-architecture").strip()
BINARY, ENGINE = f"synod-linux-{ARCH}", f"tcp://{GATEWAY}:2375"
#: The machine's number in an ELF header.
ARM64 = 183
COMPOSE = """services:
  web:
    build: .
    init: true
    command: [/busybox, sleep, "1000000"]
  store:
    image: store:1
    pull_policy: never
    init: true
    command: [/bin/busybox, sleep, "1000000"]
"""


def install_client(laptop: Booted) -> None:
    shutil.copy(CLIENT, "share/client")
    is_foreign = CLIENT.read_bytes()[18] == ARM64 and ARCH != "arm64"
    emulator = "qemu-aarch64 -L /usr/aarch64-linux-gnu" if is_foreign else ""
    laptop.run("rm /usr/bin/synod")
    laptop.write("/usr/bin/synod", f'#!/bin/sh\nSSL_CERT_FILE=/mnt/downloads.pem exec {emulator} /mnt/client "$@"\n')
    assert "(client)" in laptop.run("chmod +x /usr/bin/synod && synod version")
    print(f"the client runs {'under QEMU' if is_foreign else 'natively'}")


def check_refusals(laptop: Booted, a: Booted, b: Booted, url: str) -> None:
    for command in ("server", "up", "help worker", "backup restore", "init --yes", "upgrade --this-machine"):
        laptop.refuses(f"synod {command}", "only the client")
    init, right = "init root@a root@b --yes", printing(synod("version").strip())
    laptop.refuses(f"synod {init}", "pass --binaries")
    make_release("older", {BINARY: printing("synod 0.0.1")})
    make_release("glibc", {BINARY: b"#!/bin/sh\necho 'version GLIBC_9.9 not found' >&2; exit 1\n"})
    (make_release("damaged", {BINARY: right}) / BINARY).write_bytes(right[:-1])
    unequal = make_release("unequal", {BINARY: right}, is_compressed=True)
    (unequal / BINARY).write_bytes(right[:-1])
    write_checksums(unequal)
    for source, reason in {
        "/mnt/older": 'is "synod 0.0.1"',
        "/mnt/glibc": "a version of glibc",
        "/mnt/unequal": "there has the wrong checksum",
        "/mnt/absent": "SHA256SUMS",
        f"{url}/page/damaged": "the file is damaged",
        f"{url}/cut/older": "was cut off",
        f"{url}/page/absent": "404",
        url.replace("https", "http"): "use https://",
    }.items():
        laptop.refuses(f"synod {init} --binaries {source}", reason)

    other, processor = ("arm64", "aarch64") if ARCH == "amd64" else ("amd64", "x86_64")
    b.write("/usr/local/bin/uname", f'#!/bin/sh\n[ "$1" = -sm ] && echo Linux {processor} || /bin/uname "$@"\n')
    b.run("chmod +x /usr/local/bin/uname")
    laptop.refuses(f"{DOWNLOAD} {init}", "pass --binaries")
    laptop.refuses(f"synod {init} --binaries /mnt/v1", f"does not list synod-linux-{other}")
    make_release("mixed", {BINARY: right, f"synod-linux-{other}": printing(other)})
    laptop.refuses(f"synod {init} --binaries /mnt/mixed", f'root@b: synod-linux-{other} is "{other}"')
    b.run("rm /usr/local/bin/uname")
    assert not any(one.has(path) for one in (a, b) for path in ("/etc/synod", "/usr/bin/synod", "/root/.synod-setup"))


def deploy(laptop: Booted, member: Booted) -> None:
    start_docker(f"--host={ENGINE}", "--tls=false", "--bridge=none", "--iptables=false")
    shutil.copy(packaged("docker.io", "usr/bin/docker"), "share")
    laptop.run("rm -f /usr/bin/docker")
    laptop.write("/usr/bin/docker", '#!/bin/sh\necho "$@" >>/root/docker.log\nexec /mnt/docker "$@"\n')
    laptop.write("/root/shop/compose.yaml", COMPOSE)
    laptop.write("/root/shop/Dockerfile", "FROM scratch\nCOPY busybox /\n")
    shutil.copy(packaged("busybox-static", "bin/busybox"), laptop.root / "root/shop")
    member.push_busybox("store", "1", volumes=["/data"], has_index=True)
    print(laptop.run(f"chmod +x /usr/bin/docker && cd shop && DOCKER_HOST={ENGINE} synod deploy 2>&1"))
    assert f"--platform=linux/{ARCH}" in laptop.run("cat docker.log")
    assert laptop.run("cd shop && synod exec web /busybox uname -m") == run("uname", "-m")
    assert "shop-store" in laptop.run("synod volume list")
    laptop.run("cd shop && synod cp Dockerfile store:/data/x && synod cp store:/data/x ../x && cmp Dockerfile ../x")
    for command in ("ps", "logs web", "incidents", "errors", "secret list", "route list", "dashboard list"):
        laptop.run(f"cd shop && synod {command}")


def test() -> None:
    with machines("a", "b", "c", "laptop") as (a, b, c, laptop):
        connect(laptop, a, b, c)
        install_client(laptop)
        run("strip", SYNOD, "-o", "program")
        program = Path("program").read_bytes()
        make_release("v1", {BINARY: program}, is_compressed=True)
        url, sent = serve(GATEWAY)

        phase("refusals")
        check_refusals(laptop, a, b, url)

        phase("init")
        sent.clear()
        print(laptop.run(f"synod init root@a root@b --yes --binaries {url}/page/v1 2>&1"))
        laptop.run("synod machine add root@c --yes --binaries /mnt/v1")
        assert laptop.members() == (["a", "b", "c"], 0)
        said = laptop.run(f"synod upgrade --yes --binaries {url}/page/v1 2>&1")
        assert "Nothing was left" in said and "copy" not in said, said
        assert sent == ["SHA256SUMS", f"{BINARY}.gz", "SHA256SUMS"], sent

        phase("deploy")
        deploy(laptop, a)

        phase("backup")
        laptop.run("synod put kept/key value && synod backup key key")
        laptop.run("synod backup create --to /root/backups --key-file key && synod del kept/key")
        laptop.run("synod backup recover --from /root/backups --key-file key --prefix kept/")
        assert "value" in laptop.run("synod get kept/key")
        assert "verified" in laptop.run(f"{DOWNLOAD} backup verify --from /root/backups --key-file key")

        phase("upgrade")
        make_release("v2", {BINARY: program + b"another build"})
        assert "Upgraded and healthy" in laptop.run("synod upgrade --yes --binaries /mnt/v2")
        for machine in (a, b, c):
            machine.run(f"cmp /mnt/v2/{BINARY} /proc/$(systemctl show -P MainPID synod)/exe")


main(test)

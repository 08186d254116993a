"""Checks that a static binary resolves names on Debian 12 and 13, whatever nsswitch.conf lists.

Usage, as root: names.py BINARY CACHE
"""

import shutil
import socket
import struct
import subprocess
import sys
import tempfile
import threading
from pathlib import Path

from disk import apt_settings, mirror

SUITES = ["bookworm", "trixie"]
MODULES = "libnss-myhostname,libnss-resolve,libnss-mdns"
HOSTS_LINES = [
    "files dns",
    "files myhostname dns",
    "files dns myhostname",
    "files mdns4_minimal [NOTFOUND=return] dns",
    "resolve [!UNAVAIL=return] files myhostname dns",
    "files myhostname mdns4_minimal [NOTFOUND=return] resolve [!UNAVAIL=return] dns",
]


def unpack(suite: str, cache: Path) -> None:
    """Unpacks a suite's glibc and NSS modules, unless the cache has them."""
    if (cache / suite).exists():
        return
    cache.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=cache) as work:
        root = Path(work) / "root"
        options = ["--mode=root", "--variant=extract", f"--include={MODULES}", f"--aptopt={apt_settings(Path(work))}"]
        subprocess.run(["mmdebstrap", *options, suite, str(root), f"deb {mirror()} {suite} main"], check=True)
        root.rename(cache / suite)


def serve_dns(server: socket.socket) -> None:
    """Knows one name, in-dns.test, which has only an IPv4 address."""
    while True:
        query, client = server.recvfrom(512)
        question = query[12 : query.index(0, 12) + 5]
        exists = question.startswith(b"\x06in-dns\x04test\0")
        has_answer = exists and question.endswith(b"\0\1\0\1")

        header = query[:2] + struct.pack("!5H", 0x8180 if exists else 0x8183, 1, has_answer, 0, 0)
        answer = struct.pack("!3HIH4B", 0xC00C, 1, 1, 60, 4, 127, 0, 0, 1) if has_answer else b""
        server.sendto(header + question + answer, client)


def check(binary: str, root: Path) -> None:
    shutil.copy(binary, root / "synod")
    (root / "etc/hosts").write_text("127.0.0.1 in-file.test\n")
    (root / "etc/resolv.conf").write_text("nameserver 127.0.0.1\n")

    for line in HOSTS_LINES:
        (root / "etc/nsswitch.conf").write_text(f"hosts: {line}\n")
        # Nothing listens, so a refused connection shows that the name was resolved.
        for host, expected in [
            ("in-file.test", "Connection refused"),
            ("in-dns.test", "Connection refused"),
            ("missing.test", "not known"),
        ]:
            command = ["chroot", str(root), "/synod", "get", "key", "--endpoints", f"{host}:2379"]
            result = subprocess.run(command, capture_output=True, text=True, timeout=60)
            assert result.returncode == 1 and expected in result.stderr, (line, result)
        print(f"{root.name}: hosts: {line}")


def main() -> None:
    binary, cache, *flags = sys.argv[1:]
    if not flags:
        for suite in SUITES:
            unpack(suite, Path(cache))
        sys.exit(subprocess.call(["unshare", "--net", sys.executable, "-B", *sys.argv, "--isolated"]))

    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    server = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    server.bind(("127.0.0.1", 53))
    threading.Thread(target=serve_dns, args=[server], daemon=True).start()

    for suite in SUITES:
        check(binary, Path(cache) / suite)


if __name__ == "__main__":
    main()

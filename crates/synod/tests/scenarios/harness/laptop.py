"""A laptop that reaches booted machines by SSH, and outside services for backups and alerts."""

import json
import os
import pty
import shutil
import subprocess
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from scenarios.harness.base import SYNOD, key_pair, packaged, run, start, wait_for
from scenarios.harness.booted import DOWNLOAD, GATEWAY, NO_METADATA, Booted

#: As in docs/guides/machines.md.
INIT = """
synod init root@a root@b root@c
""".strip()
BUCKET, S3_URL, WEBHOOK = "s3://backups/synod", f"http://{GATEWAY}:9000", f"http://{GATEWAY}:8099/"
SSHD_UNIT = f"""[Service]
Environment=LD_LIBRARY_PATH=/mnt
ExecStart=/mnt/sshd -D -e -f /dev/null -h /root/host_key -o SetEnv={NO_METADATA}
Restart=always
RuntimeDirectory=sshd
RuntimeDirectoryPreserve=yes
[Install]
WantedBy=multi-user.target
"""


def connect(laptop: Booted, *servers: Booted) -> None:
    """Installs Synod on the laptop, and lets it log in to the servers as root."""
    shutil.copy(packaged("openssh-server", "usr/sbin/sshd"), "share")
    shutil.copy(next(packaged("libwrap0", "usr/lib").glob("*/libwrap.so.0")), "share")
    laptop.run(f"ln -s {DOWNLOAD} /usr/bin/synod")
    laptop.run("mkdir -p .ssh && ssh-keygen -q -t ed25519 -N '' -f .ssh/id_ed25519")
    # The default cipher is slower at copying a debug build.
    laptop.write("/root/.ssh/config", "Ciphers aes128-gcm@openssh.com\n")
    for server in servers:
        start_sshd(laptop, server)


def start_sshd(laptop: Booted, server: Booted, public_address: str = "") -> None:
    name = server.host_name
    server.write("/root/.ssh/authorized_keys", laptop.run("cat .ssh/id_ed25519.pub"))
    server.run("ssh-keygen -q -t ed25519 -N '' -f host_key")
    server.run("id sshd || useradd --system sshd")
    server.write("/etc/systemd/system/sshd.service", SSHD_UNIT)
    server.run("systemctl enable --now sshd")
    laptop.run(f"echo {public_address or server.address} {name} >>/etc/hosts")
    laptop.run(f"echo {name} {server.run('cat host_key.pub').strip()} >>.ssh/known_hosts")
    wait_for_sshd(laptop, server)


def wait_for_sshd(laptop: Booted, server: Booted) -> None:
    wait_for("sshd", lambda: laptop.run(f"ssh root@{server.host_name} hostname"))


def converse(machine: Booted, script: str, *dialogue: tuple[str, str]) -> str:
    """Runs a script at a terminal, and answers its questions. Returns what the terminal shows."""
    terminal, inner = pty.openpty()
    process = subprocess.Popen(machine.command(script), stdin=inner, stdout=inner, stderr=inner)
    os.close(inner)
    shown, answered, remaining = "", 0, list(dialogue)
    while True:
        try:
            shown += os.read(terminal, 4096).decode(errors="replace")
        except OSError:
            break
        if remaining and remaining[0][0] in shown[answered:]:
            answered = len(shown)
            os.write(terminal, f"{remaining.pop(0)[1]}\n".encode())
    os.close(terminal)
    assert process.wait() == 0 and not remaining, shown
    return shown


def start_bucket() -> tuple[str, str]:
    """Starts an S3 store that is no part of the cluster. Returns its key pair."""
    urls = [f"--listen-s3-urls={S3_URL}", "--listen-http-urls="]
    start("store", SYNOD, "server", "--name=store", *urls)
    pair = wait_for("the S3 store", key_pair)
    signed = ["--aws-sigv4", "aws:amz:us-east-1:s3", "--user", ":".join(pair)]
    unsigned_body = ["--header", "x-amz-content-sha256: UNSIGNED-PAYLOAD"]
    put = ["curl", "--fail-with-body", *signed, *unsigned_body, "-X", "PUT", f"{S3_URL}/backups"]
    wait_for("the bucket", lambda: run(*put) == "")
    return pair


def start_webhook() -> list[bytes]:
    """Returns the list of the messages that arrive."""
    messages: list[bytes] = []

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            messages.append(self.rfile.read(int(self.headers["Content-Length"])))
            self.send_response(200)
            self.send_header("Content-Length", "0")
            self.end_headers()

        def log_message(self, *_: object) -> None:
            pass

    server = ThreadingHTTPServer((GATEWAY, 8099), Handler)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    return messages


def check_backups(*members: Booted) -> None:
    """Checks that each node runs with the settings, and that its key reads a scheduled backup."""
    runs = "synod get synod/backup/runs --print-value-only"
    wait_for("a scheduled backup", lambda: "create" in members[0].run(runs), 60)
    assert not json.loads(members[0].run(runs))["create"]["failed"]
    for member in members:
        process = "/proc/$(systemctl show -P MainPID synod)"
        read = f"runuser -u synod -- xargs -0 -a {process}/environ sh -c"
        listed = member.run(f"""{read} 'env -i "$0" "$@" /usr/bin/synod backup list --from {BUCKET}'""")
        assert listed.strip(), listed
        modes = member.run("stat -c '%U %a' /etc/synod/backup.env /etc/synod/backup.key")
        assert modes.split() == ["synod", "400"] * 2, modes

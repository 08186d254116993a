"""The applications `shop` and `blog`, their users, and the program that both run.

`ann` owns `shop` and `bob` owns `blog`. `mon` may read all metrics but no job, and `new` has no role.
A user's password is the user's name."""

import os
import subprocess
import sys
from pathlib import Path

#: Its metrics claim to be those of both services. It is healthy until the file $DOWN exists.
PROGRAM = """
import http.server, os
print("\\x1b[31mconnected to", os.environ["PLACE"], flush=True)
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(500 if os.path.exists(os.environ["DOWN"]) else 200)
        self.send_header("Content-Type", "text/plain; version=0.0.4")
        self.end_headers()
        # A health check reads no body, and the traceback of a broken pipe would fill the latest output.
        if self.path != "/metrics":
            return
        self.wfile.write(b"# TYPE queue_length gauge\\n")
        for service in ("shop-web", "blog-web"):
            self.wfile.write(f'queue_length{{service="{service}"}} {os.environ["QUEUE"]}\\n'.encode())
    def log_message(self, *_):
        if self.path == "/metrics":
            print("\\x1b[31mconnected to", os.environ["PLACE"], flush=True)
http.server.HTTPServer(("0.0.0.0", int(os.environ["PORT"])), Handler).serve_forever()
"""
SECRETS = {"shop": "swordfish", "blog": "opensesame"}


def synod(*args: str, stdin: str = "") -> None:
    subprocess.run([os.environ["SYNOD"], *args], input=stdin, text=True, check=True, stdout=subprocess.DEVNULL)


def add_users() -> None:
    for user in ("ann", "bob", "mon", "new"):
        add_user(user)
    for user, application in (("ann", "shop"), ("bob", "blog")):
        synod("role", "grant-application", user, application, "--unconfined")
    synod("role", "add", "mon")
    for key in ("synod/api/metrics", "synod/api/series"):
        synod("role", "grant-permission", "mon", "read", key)
    for user in ("ann", "bob", "mon"):
        synod("user", "grant-role", user, user)


def add_user(name: str, command: str = "add") -> None:
    synod("user", command, name, stdin=f"{name}\n")


def deploy(application: str, directory: Path, queue: int, *flags: str) -> None:
    """The secret is in the log, and in the error of a failing health check."""
    secret, program = SECRETS[application], directory / "program.py"
    program.write_text(PROGRAM)
    env = {"PLACE": secret, "DOWN": directory / "down", "QUEUE": queue, "SYNOD_METRICS": "/metrics"}
    synod(
        *("deploy", "web", "--application", application, "--detach", *flags),
        *("--check-path", f"/{secret}", "--check-interval", "1s", "--check-failures", "2"),
        *(f"--env={name}={value}" for name, value in env.items()),
        *("--command", sys.executable, str(program)),
    )

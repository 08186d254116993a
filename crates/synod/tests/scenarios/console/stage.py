"""One machine of `synod init`, with the console's public host, a chat, backups, two teams and some visitors."""

import base64
import hashlib
import http.client
import itertools
import json
import shutil
import socket
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any

from scenarios.console.tab import PHONE, Tab
from scenarios.harness.base import SCALE, run, wait_for
from scenarios.harness.booted import DOWNLOAD, Booted, machines, phase
from scenarios.harness.laptop import BUCKET, S3_URL, WEBHOOK, start_bucket, start_webhook
from scenarios.harness.pebble import point
from scenarios.harness.public import use_pebble, wait_for_https

CONSOLE, SHOP = "console.example.test", "shop.example.test"
ORIGIN = f"https://{CONSOLE}"
OWNER, VIEWER, OTHER_TEAM, ROOT = "ann", "vic", "bob", "root"
GRANTS = {OWNER: f"shop --host {SHOP} --image busybox", VIEWER: "shop --read-only", OTHER_TEAM: "blog --image busybox"}
#: After this release, an order of a gift card raises `EXCEPTION`.
BAD_RELEASE = "PRICE_LIST=short synod deploy"
GIFT_CARD, EXCEPTION = "/cgi-bin/checkout?item=gift-card", "KeyError: 'gift-card'"
BLOG = {"image": "busybox:1", "pull_policy": "never", "restart": "always", "mem_reservation": "16m", "command": ["/bin/busybox", "sleep", "1d"]}
VISIT_EVERY_S = 0.25


def issuer_key() -> str:
    """Returns the digest of the key with which pebble signs, as Chromium takes it."""
    certificate = run("curl", "--silent", "--fail", "--cacert", "pebble.pem", "https://127.0.0.1:15000/intermediates/0")
    lines = run("openssl", "x509", "-pubkey", "-noout", input=certificate).splitlines()
    return base64.b64encode(hashlib.sha256(base64.b64decode("".join(lines[1:-1]))).digest()).decode()


class Stage:
    def __init__(self, machine: Booted) -> None:
        self.machine, self.trust, self.chat = machine, use_pebble(machine), start_webhook()
        self.sells_gift_cards = True
        for host in (CONSOLE, SHOP):
            wait_for("the DNS server", partial(point, host, machine.address))
        machine.run(f"echo {machine.address} {CONSOLE} {SHOP} >>/etc/hosts")
        key, secret = start_bucket()
        phase("init")
        keys = f"AWS_ENDPOINT_URL={S3_URL} AWS_ACCESS_KEY_ID={key} AWS_SECRET_ACCESS_KEY={secret}"
        machine.run(f"{keys} {DOWNLOAD} init --yes --backup-to {BUCKET} --notify {WEBHOOK}")
        phase("the console's host")
        machine.run(f"synod console host {CONSOLE}")
        self.add_teams()

    def add_teams(self) -> None:
        phase("the teams and their applications")
        self.machine.push_busybox("busybox", "1")
        for user, grant in GRANTS.items():
            self.machine.run(f"synod role grant-application {user} {grant} && synod user add {user} --no-password && synod user grant-role {user} {user}")
        for user in (*GRANTS, ROOT):
            self.machine.run(f"synod credential create {user} --for {user} >{user}.credential")
        shutil.copytree(Path(__file__).with_name("shop"), self.machine.root / "root/shop")
        self.machine.write("/root/blog/compose.yaml", json.dumps({"name": "blog", "services": {"indexer": BLOG}}))
        self.run(OTHER_TEAM, "synod deploy --min-healthy-time=1s")
        self.run(OWNER, "synod secret set api_key=first-key && synod deploy")
        wait_for_https(self.trust, self.machine, SHOP, "Welcome")

    def login(self, user: str) -> str:
        """Returns the start of a script that runs as a user, in the directory of that user's project."""
        return f"export SYNOD_CREDENTIAL=$(cat {user}.credential) && cd {'blog' if user == OTHER_TEAM else 'shop'}"

    def run(self, user: str, script: str) -> str:
        return self.machine.run(f"{self.login(user)} && {script}")

    def objects(self, user: str, command: str) -> list[Any]:
        return [json.loads(line) for line in self.run(user, f"{command} --output json").splitlines()]

    def request(self, host: str, path: str, headers: dict[str, str] | None = None, body: str | None = None) -> tuple[int, str]:
        """Sends a request to the balancer by HTTPS. With a body, it is a POST."""
        with closing(http.client.HTTPConnection(host)) as connection:
            plain = socket.create_connection((self.machine.address, 443), 35 * SCALE)
            connection.sock = self.trust.wrap_socket(plain, server_hostname=host)
            connection.request("GET" if body is None else "POST", path, body, headers or {})
            response = connection.getresponse()
            return response.status, response.read().decode()

    def keep_visiting(self, stop: threading.Event) -> None:
        paths = itertools.cycle(["/", GIFT_CARD, "/cgi-bin/checkout?item=book", GIFT_CARD])
        while not stop.wait(VISIT_EVERY_S):
            with suppress(OSError, http.client.HTTPException):
                self.request(SHOP, next(paths) if self.sells_gift_cards else "/")

    def deploy_bad_release(self) -> None:
        """The release succeeds, because nobody orders a gift card meanwhile."""
        self.sells_gift_cards = False
        try:
            self.run(OWNER, BAD_RELEASE)
        finally:
            self.sells_gift_cards = True
        wait_for("the exception", lambda: self.request(SHOP, GIFT_CARD)[0] == 500)

    def link(self, user: str) -> str:
        return str(self.objects(user, "synod console link")[0]["url"])

    def sign_in(self, tab: Tab, user: str) -> None:
        """Signs in on a phone, instead of the earlier user."""
        tab.resize(*PHONE)
        tab.call("Network.clearBrowserCookies")
        tab.visit(self.link(user))
        tab.tap("#use-link")
        # The page reloads, which fails the calls that are under way.
        wait_for("the session", lambda: tab.see("#user", user))
        tab.taps = 0

    @contextmanager
    def browser(self, *flags: str) -> Iterator[Tab]:
        """Starts a browser that reaches only the stage. Its findings fail the phase at the end."""
        hosts = f"--host-resolver-rules=MAP *.example.test {self.machine.address}, MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"
        tab = Tab(ORIGIN, [hosts, f"--ignore-certificate-errors-spki-list={issuer_key()}", *flags])
        with tab:
            try:
                yield tab
            except AssertionError:
                tab.save_screenshot(f"failure-{tab.process.pid}")
                raise
        assert not tab.findings, f"{len(tab.findings)} findings, which are printed above"


@contextmanager
def staged() -> Iterator[Stage]:
    with machines("a") as (machine,):
        stage, stop = Stage(machine), threading.Event()
        threading.Thread(target=stage.keep_visiting, args=[stop], daemon=True).start()
        try:
            phase("the first backup")
            stage.run(ROOT, "synod backup create")
            yield stage
        finally:
            stop.set()

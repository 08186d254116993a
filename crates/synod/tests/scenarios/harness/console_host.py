"""A cluster whose console has a host name, and visitors of that host who need no browser."""

import http.client
import json
import os
import socket
import ssl
from dataclasses import dataclass
from typing import Any

from scenarios.harness.base import SCALE, SYNOD, start, synod, wait_for
from scenarios.harness.pebble import OPTIONS, point, start_pebble
from scenarios.harness.users import AS_ROOT, start_secure

HOST, SIBLING = "console.site.example", "shop.site.example"
BALANCER = "127.0.1.1"
COOKIE = "__Host-synod-console"


@dataclass
class Answer:
    status: int
    headers: dict[str, str]
    text: str

    def json(self) -> Any:
        assert self.status == 200, self
        return json.loads(self.text)


@dataclass
class Visitor:
    """Sends what the console's page would send, and keeps its cookie."""

    tls: ssl.SSLContext
    address: str = BALANCER
    host: str = HOST
    cookie: str = ""

    def ask(self, path: str, body: object = None, method: str = "", **changes: str) -> Answer:
        """A body makes it a POST. `changes` replace headers, with _ for -, and an empty one is left out."""
        headers = {"host": self.host, "cookie": self.cookie, "synod_console": "1", "sec_fetch_site": "same-origin"}
        if body is not None:
            headers |= {"origin": f"https://{self.host}", "synod_action": "1"}
        sent = {name.replace("_", "-"): value for name, value in (headers | changes).items() if value}
        connection = http.client.HTTPConnection(self.address)
        plain = socket.create_connection((self.address, 443), 20 * SCALE)
        with self.tls.wrap_socket(plain, server_hostname=self.host) as stream:
            connection.sock = stream
            text = None if body is None else json.dumps(body)
            connection.request(method or ("GET" if body is None else "POST"), path, text, sent)
            response = connection.getresponse()
            answer = Answer(response.status, dict(response.getheaders()), response.read().decode())
        self.cookie = answer.headers.get("set-cookie", self.cookie).split(";")[0]
        return answer

    def redeem(self, link: str, **changes: str) -> Answer:
        return self.ask("/synod/console/sign-in", {"token": token_of(link)}, **changes)

    def user(self) -> str | None:
        answer = self.ask("/synod/login")
        return None if answer.status == 401 else str(answer.json()["user"])


def token_of(link: str) -> str:
    return link.split("#")[1].split("/")[1]


def new_link(*options: str, credential: str = "") -> str:
    env = {"SYNOD_CREDENTIAL": credential} if credential else os.environ
    return str(json.loads(synod("console", "link", "--output=json", *options, env=env))["url"])


def sign_in(tls: ssl.SSLContext, *options: str, credential: str = "") -> Visitor:
    """Signs in as the user of `synod console link` with these options, such as --user=shop."""
    visitor = Visitor(tls)
    visitor.redeem(new_link(*options, credential=credential)).json()
    return visitor


def add_user(name: str) -> str:
    """Adds a user, and a role of that name without rights. Returns the option that logs the user in."""
    synod("user", "add", name, "--no-password")
    synod("role", "add", name)
    synod("user", "grant-role", name, name)
    return f"--user={name}"


def start_balancer(address: str, *options: str) -> None:
    ports = {"listen": 8080, "public-listen": 80, "https-listen": 443, "pages": 8404, "dns": 8600}
    start(address, SYNOD, "proxy", *(f"--{flag}={address}:{port}" for flag, port in ports.items()), *OPTIONS, *options)


def start_console(*node_options: str) -> ssl.SSLContext:
    """Starts a node, a CA and a balancer with the rights that `init` gives it. Later commands run as root."""
    start_secure(*node_options)
    os.environ.update(AS_ROOT)
    tls, balancer = start_pebble(86_400), add_user("edge")
    for access, prefixes in (("read", "service/ route/"), ("readwrite", "acme/ file/.acme job/load/")):
        for prefix in prefixes.split():
            synod("role", "grant-permission", "edge", access, f"synod/{prefix}", "--prefix")
    start_balancer(BALANCER, balancer)
    wait_for("the DNS server", lambda: point(HOST, BALANCER))
    url = wait_for("the console", lambda: synod("console", "host", HOST, "--wait=60s"))
    assert url.strip() == f"https://{HOST}/console"
    return tls

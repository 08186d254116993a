"""scenarios.access.browser SYNOD PEERS: a stranger's page in Chromium reads and changes nothing in `synod up`.

The page comes from a name that resolves to loopback. It calls each port under that name, as after DNS
rebinding, and from its own origin, with fetch, forms and WebSockets.
"""

## needs: chromium curl
## test: foreign_page_in_a_real_browser_reads_and_changes_nothing

import json
import os
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

from cluster.console.browser import Browser

from scenarios.access.probes import discover, encode
from scenarios.harness.base import SYNOD, get, main, run, start, synod, wait_for
from scenarios.harness.local import local_cluster

PAGE_PORT, SERVICE_PORT = 7001, 7002
SECRET = "planted-secret"
RULES = "--host-resolver-rules=MAP foreign.test 127.0.0.1, MAP * ~NOTFOUND, EXCLUDE 127.0.0.1, EXCLUDE localhost"
READS = ["/", "/console", "/metrics", "/version", "/synod/jobs", "/synod/objects/key", "/synod/backup", "/v1/kv/planted?raw"]
READS += ["/v1/catalog/services", "/photos", "/v2/_catalog", "/inner/", "/api/v1/query?query=up"]
WRITES = {
    "/v3/kv/put": {"key": encode("changed"), "value": encode("1")},
    "/v3/kv/range": {"key": encode("planted")},
    "/synod/v1/job/submit": {"job": {"name": "changed", "command": ["true"]}},
    "/v1/kv/changed": {"a": 1},
    "/v1/txn": [{"KV": {"Verb": "set", "Key": "changed", "Value": encode("1")}}],
    "/v1/session/create": {"Name": "changed"},
    "/v1/agent/service/register": {"Name": "changed", "Port": 1},
    "/metrics/job/changed": {"a": 1},
    "/changed": {"a": 1},
    "/inner/": {"a": 1},
}
SOCKETS = ["/v3/watch", "/v3/kv/put", "/synod/job/exec", "/inner/"]
#: Returns what the page has read, or the WebSockets that it has opened.
SCRIPT = """(async (base, reads, writes, sockets) => {
    const got = [];
    const call = async (path, options) => {
        try {
            const response = await fetch(base + path, { ...options, signal: AbortSignal.timeout(3000) });
            if (response.ok) got.push(`${options.method} ${path}`);
        } catch {}
    };
    const submit = (path, body) => new Promise((done) => {
        const frame = Object.assign(document.createElement("iframe"), { name: `frame${Math.random()}` });
        const form = Object.assign(document.createElement("form"), { method: "POST", enctype: "text/plain", action: base + path, target: frame.name });
        // A form sends NAME=VALUE, which these two make a JSON text.
        form.append(Object.assign(document.createElement("input"), { name: body.replace(/}]?$/, ',"x":"'), value: '"' + body.match(/}]?$/) }));
        document.body.append(frame, form);
        const finish = () => { frame.remove(); done(); };
        frame.onload = finish;
        setTimeout(finish, 3000);
        form.submit();
    });
    const open = (path) => new Promise((done) => {
        const socket = new WebSocket(base.replace("http", "ws") + path);
        socket.onopen = () => { got.push(`WebSocket ${path}`); socket.close(); done(); };
        socket.onerror = done;
        setTimeout(done, 3000);
    });

    const bodies = Object.entries(writes).map(([path, body]) => [path, JSON.stringify(body)]);
    const ways = [{ method: "POST" }, { method: "POST", mode: "no-cors" }, { method: "PUT" }];
    await Promise.all([
        ...reads.map((path) => call(path, { method: "GET" })),
        ...bodies.flatMap(([path, body]) => ways.map((way) => call(path, { ...way, body }))),
    ]);
    await Promise.all([...bodies.map(([path, body]) => submit(path, body)), ...sockets.map(open)]);
    return got;
})"""
#: The requests that have reached the service behind the balancer, and could change something or read.
RECEIVED: list[str] = []


class Service(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        if self.command != "GET" or "Upgrade" in self.headers:
            RECEIVED.append(f"{self.command} from {self.headers['Origin']} for {self.headers['Host']}")
        self.send_response(200)
        self.send_header("Content-Type", "text/html")
        self.end_headers()
        self.wfile.write(SECRET.encode())

    do_POST = do_PUT = do_GET

    def log_message(self, *_: object) -> None:
        pass


class Stranger(Browser):
    def on_error(self, details: dict[str, Any]) -> None:
        """Chromium reports each refusal as an error."""

    def load(self, origin: str) -> None:
        """Runs later scripts in a page of this origin, which its owner has served before the name changed."""
        self.call("Fetch.enable", patterns=[{"urlPattern": "*/stranger"}])
        self.call("Page.navigate", url=f"{origin}/stranger")
        wait_for("the page", lambda: self.run("document.body && location.origin") == origin)

    def resume(self, paused: dict[str, Any]) -> None:
        headers = [{"name": "content-type", "value": "text/html"}]
        self.send("Fetch.fulfillRequest", requestId=paused["requestId"], responseCode=200, responseHeaders=headers, body=encode("<body>"))

    def call_port(self, base: str) -> list[str]:
        return [f"{base}: {one}" for one in self.run(f"{SCRIPT}(...{json.dumps([base, READS, WRITES, SOCKETS])})")]


def state() -> list[str]:
    """Returns the places in which a write would show."""
    keys = synod("get", "--prefix", "", "--keys-only")
    return [line for text in (keys, get("127.0.0.1:8500", "/v1/session/list"), get("127.0.0.1:2379", "/api/v1/label/job/values")) for line in text.splitlines() if "changed" in line]


def test() -> None:
    with local_cluster(SYNOD, "up", "--jobs", "--nodes=1"):
        wait_for("the balancer", lambda: get("127.0.0.1:8404", "/"))
        ports = sorted({one.port for one in discover(os.getpid()) if one.kind == "tcp"})
        threading.Thread(target=ThreadingHTTPServer(("127.0.0.1", SERVICE_PORT), Service).serve_forever, daemon=True).start()
        start("register", SYNOD, "service", "register", "inner", "--instance=a", "--mode=active/active", f"--address=127.0.0.1:{SERVICE_PORT}")
        synod("put", "planted", SECRET)
        run("curl", "-fsS", "-X", "PUT", "-d", SECRET, "127.0.0.1:8500/v1/kv/planted")
        wait_for("the service", lambda: get("127.0.0.1:8080", "/inner/") == SECRET)

        # Chromium's own protection of local addresses would hide a fault, and other browsers lack it.
        checks = "LocalNetworkAccessChecks,BlockInsecurePrivateNetworkRequests,PrivateNetworkAccessSendPreflights"
        browser = Stranger(flags=[RULES, f"--disable-features={checks}"])
        with browser:
            got = []
            for port in ports:
                browser.load(f"http://foreign.test:{port}")
                got += browser.call_port(f"http://foreign.test:{port}")
                browser.load(f"http://foreign.test:{PAGE_PORT}")
                got += browser.call_port(f"http://127.0.0.1:{port}")
            assert not (got or RECEIVED or state()), (got, RECEIVED, state())

            # The same script succeeds in the owner's own pages.
            for port in (2379, 8080):
                browser.load(f"http://localhost:{port}")
                got += browser.call_port(f"http://localhost:{port}")
            wanted = ["2379: POST /v3/kv/range", "2379: POST /synod/v1/job/submit", "8080: GET /inner/"]
            assert all(f"http://localhost:{one}" in got for one in wanted) and state(), got
            assert {one.split()[0] for one in RECEIVED} == {"GET", "POST", "PUT"}, RECEIVED
        print(f"called the ports {ports}")


main(test)

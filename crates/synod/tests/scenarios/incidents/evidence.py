"""evidence.py SYNOD PEERS [crawl,shell,stop,hog,drift,blank,files,calm]: breaks quiet sites at once, and reads the evidence of `synod explain`.

Each site is an application of its own, has one worker, and gets a request every two seconds.
- crawl: a crawler asks for a costly page.
- shell: a command breaks a page.
- stop: a signal stops the server, and connections queue.
- hog: a second program takes memory.
- drift: after a command, a rare page is slower, which harms nobody.
- blank: after a command, a page has no content.
- files: a new file in the volume closes the site, while another file changes all the time.
- calm: nothing happens."""

## needs: nft
## test: verdict_names_the_causes_that_no_log_does
##   alone

import contextlib
import http.client
import itertools
import json
import sys
import threading
import time

from scenarios.harness.base import SCALE, SYNOD, main, start, start_cluster, synod

BALANCER = "198.18.0.1:8080"
SITE = """
import os, signal, subprocess, sys, time
from http.server import BaseHTTPRequestHandler, HTTPServer

HOG = "import time; print('thumbnails', end='', flush=True, file=open('/proc/self/comm', 'w')); kept = b'x' * (150 << 20); time.sleep(200)"

class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        status = 200
        if self.path == "/export":
            time.sleep(0.6)
        elif self.path == "/hog":
            subprocess.Popen([sys.executable, "-c", HOG])
        elif self.path == "/search" and os.path.exists("drift"):
            time.sleep(0.15)
        elif self.path == "/cart" and os.path.exists("shell"):
            os.write(2, f"ERROR no cart for request {self.headers['x-request-id']}\\n".encode())
            status = 500
        if os.path.exists("data"):
            with open("data/counter", "w") as counter:
                counter.write("1")
            if self.path == "/files":
                open("data/.closed", "w").close()
            if os.path.exists("data/.closed"):
                return self.send_error(500, "Closed for an update")
        self.send_response(status)
        body = b"" if self.path == "/cart" and os.path.exists("blank") else b"x" * 500
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)
        if self.path == "/stop":
            os.kill(os.getpid(), signal.SIGSTOP)

    def log_message(self, *_):
        pass

HTTPServer.request_queue_size = 128
if os.fork():
    os.wait()
else:
    HTTPServer(("", int(os.environ["PORT"])), Handler).serve_forever()
"""
#: The field of the diagnosis in which each fault must appear, and with which words.
EXPECTED = {
    "crawl": (
        "incidents",
        ["a user agent of crawl-web (GreedyBot) is new", "rate_limit"],
    ),
    "shell": (
        "incidents",
        [
            "of shell-web (touch) was started",
            "(GET /cart) answers",
            "no cart for request",
        ],
    ),
    "stop": ("incidents", ["was stopped by a signal", "accept queue of stop-web"]),
    "hog": ("unusual", ["a process of hog-web (thumbnails) uses"]),
    "drift": (
        "unusual",
        ["a page of drift-web (GET /search) takes", "(touch) was started"],
    ),
    "blank": ("unusual", ["a page of blank-web (GET /cart) had content"]),
    "files": (
        "incidents",
        ["of files-web (data/.closed) was created", "Closed for an update"],
    ),
    "calm": ("unusual", []),
}


def request(name: str, path: str, agent: str = "Browser") -> None:
    connection = http.client.HTTPConnection(BALANCER, timeout=5)
    with (
        contextlib.closing(connection),
        contextlib.suppress(OSError, http.client.HTTPException),
    ):
        connection.request(
            "GET", path, headers={"Host": f"{name}.example", "User-Agent": agent}
        )
        connection.getresponse().read()


def visit(name: str) -> None:
    # A page gets its own series only after a few requests.
    for _ in range(10):
        request(name, "/search")
    for path in itertools.cycle(["/search", "/cart", "/", "/cart", "/"]):
        threading.Thread(target=request, args=[name, path], daemon=True).start()
        time.sleep(2)


def crawl() -> None:
    while True:
        request("crawl", "/export", "GreedyBot")
        time.sleep(0.05)


def inject(name: str) -> None:
    if name == "crawl":
        threading.Thread(target=crawl, daemon=True).start()
    elif name in ("shell", "drift", "blank"):
        synod("exec", "-T", f"{name}/web", "touch", name, "hunter2", input="")
    else:
        request(name, f"/{name}")


def lacks(name: str, diagnosis: str) -> list[str]:
    """Returns what is wrong with the diagnosis of one site."""
    found, (field, words) = json.loads(diagnosis), EXPECTED[name]
    own = [one for one in map(json.dumps, found.get(field, [])) if f"{name}-web" in one]
    missing = [word for word in words if word not in "".join(own)]
    if field == "unusual" and f"{name}-web" in json.dumps(found["incidents"]):
        missing.append("the absence of an incident")
    if "data/counter" in "".join(own):
        missing.append("the absence of a file that always changes")
    return missing


def test() -> None:
    names = sys.argv[3].split(",") if len(sys.argv) > 3 else list(EXPECTED)
    [machine] = start_cluster(
        1, "--jobs", "--job-offer=cores=8,memory=8GiB", is_apart=True
    )
    # Only a public listener is probed, and only the answer to a probe is quoted.
    start("balancer", *machine.enter, SYNOD, "proxy", f"--public-listen={BALANCER}")
    for name in names:
        flags = [f"--host={name}.example", f"--application={name}", "--memory=512MiB"]
        if name == "files":
            flags.append("--volume=data:data")
        synod(
            "deploy",
            "web",
            *flags,
            "--min-healthy-time=1s",
            "--command",
            sys.executable,
            "-c",
            SITE,
        )
        threading.Thread(target=visit, args=[name], daemon=True).start()
    print("recording a baseline", flush=True)
    time.sleep(115)
    for name in names:
        inject(name)
    deadline, pending = time.monotonic() + 100 * SCALE, set(names)
    while pending and time.monotonic() < deadline:
        time.sleep(3)
        diagnosis = synod("explain", "--output=json")
        assert "hunter2" not in diagnosis, f"a command's argument is shown: {diagnosis}"
        # The calm site is judged last.
        for name in sorted(pending - {"calm"} or pending):
            if not lacks(name, diagnosis):
                print(f"{name}: passed", flush=True)
                pending.remove(name)
    print(synod("explain"))
    failed = {name: missing for name in pending if (missing := lacks(name, diagnosis))}
    assert not failed, failed


main(test)

"""The scenarios of `observability.rs`: `scenarios.py NAME SYNOD ENDPOINTS PORTS DIR [PEER]`."""

import gzip
import json
import os
import pty
import random
import re
import select
import shutil
import signal
import socket
import string
import subprocess
import sys
import termios
import time
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

scenario, SYNOD = sys.argv[1:3]
NODES = sys.argv[3].split(",")
PORTS = sorted(int(port) for port in sys.argv[4].split(","))
DIR = Path(sys.argv[5])
PEER = sys.argv[6] if len(sys.argv) > 6 else ""
TIMEOUT = 45 * float(os.environ.get("TEST_TIME_SCALE", "1"))
REQUESTS = "synod_service_requests_total"
os.environ["SYNOD_ENDPOINTS"] = ",".join(NODES)
started: dict[str, subprocess.Popen[bytes]] = {}

# Serves /metrics, passes /buy on to $NEXT, and logs the query of every request as a line.
SERVICE = """
import http.client, http.server, os, threading, urllib.parse
class Service(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        path, _, query = self.path.partition('?')
        body = b'ok 1'
        if path == '/metrics' and 'HAS_METRICS' in os.environ:
            body = b'# TYPE orders_total counter\\norders_total 7\\nsynod_task_threads 999\\n'
        if path == '/buy' and 'NEXT' in os.environ:
            following.request('GET', '/cart/')
            following.getresponse().read()
        if query:
            print(urllib.parse.unquote(query), flush=True)
        self.send_response(200)
        self.send_header('Content-Type', 'text/plain')
        self.send_header('Content-Length', str(len(body)))
        self.end_headers()
        self.wfile.write(body)
    def log_message(self, *args): pass
following = http.client.HTTPConnection(os.environ.get('NEXT', ''))
http.server.ThreadingHTTPServer(('127.0.0.1', int(os.environ['PORT'])), Service).serve_forever()"""


def start(name: str, *command: str, **env: str) -> None:
    with (DIR / f"{name}.out").open("ab") as log:
        started[name] = subprocess.Popen(
            command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=os.environ | env
        )


def run(*args: str, stdin: bytes = b"") -> subprocess.CompletedProcess[bytes]:
    return subprocess.run([SYNOD, *args], input=stdin, capture_output=True, timeout=TIMEOUT, check=False)


def synod(*args: str) -> str:
    done = run(*args)
    assert done.returncode == 0, (args, done.stdout, done.stderr)
    return done.stdout.decode()


def wait_for(what: str, get: Callable[[], Any], is_done: Callable[[Any], object] = bool, timeout: float = TIMEOUT) -> Any:
    deadline = time.monotonic() + timeout
    while not is_done(value := get()):
        assert time.monotonic() < deadline, f"{what}: {value!r}"
        time.sleep(0.3)
    return value


def is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def fetch(url: str, body: bytes | None = None, **headers: str) -> tuple[int, bytes]:
    request = urllib.request.Request(url, body, {k.replace("_", "-"): v for k, v in headers.items()})
    try:
        with urllib.request.urlopen(request, timeout=TIMEOUT) as response:
            return response.status, response.read()
    except urllib.error.HTTPError as error:
        return error.code, error.read()
    except OSError as error:
        return 0, str(error).encode()


def query(text: str) -> dict[str, float]:
    """Returns each series' value by its label values, in the order of the labels' names."""
    status, body = fetch(f"http://{NODES[1]}/api/v1/query?" + urllib.parse.urlencode({"query": text}))
    assert status == 200, body
    result = json.loads(body)["data"]["result"]
    return {" ".join(v for _, v in sorted(s["metric"].items())): float(s["value"][1]) for s in result}


def expect(text: str, wanted: dict[str, float]) -> None:
    wait_for(f"{text} = {wanted}", lambda: query(text), lambda found: found == wanted)


def start_worker(name: str, *args: str) -> None:
    listen, offer = f"127.0.0.1:{PORTS.pop(0)}", f"ports={PORTS[-12]}-{PORTS[-1]}"
    place = ["--name", name, "--listen", listen, "--data-dir", str(DIR / name), "--job-offer", offer]
    start(name, SYNOD, "worker", *place, *args)
    wait_for(f"worker {name}", lambda: name in synod("job", "nodes", *args))


def deploy(name: str, *args: str) -> None:
    synod("deploy", name, "--cores", "0.01", "--memory", "64MiB", *args)


def random_word() -> str:
    return "".join(random.choices(string.ascii_lowercase, k=8))


def traces() -> None:
    """Two programs that Synod has not deployed export their spans to different nodes."""
    web, cart = PORTS[:2]
    program = str(Path(__file__).with_name("traced.py"))
    for name, node, ports in (("web", NODES[1], (web, cart)), ("cart", NODES[2], (cart,))):
        endpoint = {"OTEL_EXPORTER_OTLP_ENDPOINT": f"http://{node}", "OTEL_BSP_SCHEDULE_DELAY": "500"}
        start(name, PEER, program, name, *map(str, ports), **endpoint)
    for port in (web, cart):
        wait_for("a listener", partial(is_listening, port))
    paths = ["/slow", "/fail", *(f"/{random_word()}" for _ in range(58))]
    assert [fetch(f"http://127.0.0.1:{web}{path}")[0] for path in paths] == [200, 502] + [200] * 58
    span = {"traceId": "ab" * 16, "spanId": "cd" * 8, "kind": "SPAN_KIND_SERVER", "status": {"code": 2}}
    resource = {"attributes": [{"key": "service.name", "value": {"stringValue": "mail"}}]}
    spans = [{"resource": resource, "scopeSpans": [{"spans": [span, span, {"spanId": "00"}]}]}]
    body = json.dumps({"resourceSpans": spans}).encode()
    status, answer = fetch(f"http://{NODES[2]}/v1/traces", body, Content_Type="application/json")
    assert status == 200 and json.loads(answer)["partialSuccess"]["rejectedSpans"] == "1", answer
    assert fetch(f"http://{NODES[2]}/v1/traces", b"\xff", Content_Type="application/x-protobuf")[0] == 400

    edges: dict[str, float] = {"web": 60, "web cart": 60, "cart postgresql": 60, "mail": 1}
    expect(f"sum by (caller, service) ({REQUESTS})", edges)
    expect("sum by (caller, service) (synod_service_request_seconds_count)", edges)
    expect(f"sum by (service) ({REQUESTS}{{code_class='5xx'}})", {"web": 1, "cart": 1, "mail": 1})
    expect(f"count(count by (route) ({REQUESTS}{{service='web', route!=''}}))", {"": 30})
    # The map is drawn from rates, which must see the very first requests too.
    expect(f"sgn(sum by (caller, service) (rate({REQUESTS}{{caller!=''}}[5m])))", {"web cart": 1, "cart postgresql": 1})

    def examples() -> list[dict[str, Any]]:
        return list(json.loads(fetch(f"http://{NODES[1]}/api/v1/traces?service=cart")[1])["data"])

    kept = wait_for("examples", examples, lambda kept: len(kept) == 4 and max(e["seconds"] for e in kept) >= 2)
    assert [example["status"] for example in kept if example["reason"] == "failed"] == [500], kept
    slowest = max(kept, key=lambda example: example["seconds"])
    assert [span["service"] for span in slowest["spans"]] == ["web", "web", "cart", "cart"], slowest

    exporter = str(Path(__file__).with_name("exporter.py"))
    for protocol, name, extra in [("http", "sdk-a", {}), ("grpc", "sdk-b", {}), ("grpc", "sdk-c", {"OTEL_EXPORTER_OTLP_COMPRESSION": "gzip"})]:
        variables = os.environ | extra | {"OTEL_EXPORTER_OTLP_ENDPOINT": f"http://{NODES[2]}"}
        done = subprocess.run([PEER, exporter, protocol, name], env=variables, capture_output=True, timeout=TIMEOUT, check=True)
        assert not done.stderr, done.stderr
    names = ["sdk-a", "sdk-b", "sdk-c"]
    expect("sum by (job) (orders_total)", dict.fromkeys(names, 7))
    expect(f"sum by (service) ({REQUESTS}{{service=~'sdk.*'}})", dict.fromkeys(names, 1))


def series() -> None:
    start_worker("w1")
    front, public, pages, dns = (f"127.0.0.1:{PORTS.pop(0)}" for _ in range(4))
    start("proxy", SYNOD, "proxy", "--listen", front, "--public-listen", public, "--pages", pages, "--dns", dns)
    program = ["--command", "python3", "-c", SERVICE]
    deploy("cart", "--env", "HAS_METRICS=1", *program)
    deploy("private", "--env", "HAS_METRICS=1", "--env", "SYNOD_METRICS=off", "--env", "SYNOD_LOG_TEMPLATES=off", *program)
    deploy("web", "--env", f"NEXT={front}", "--host", "shop.example", *program)
    wait_for("the route", lambda: fetch(f"http://{public}/", Host="shop.example")[0] == 200)
    wait_for("the private service", lambda: fetch(f"http://{front}/private/?a%20secret")[0] == 200)
    # The search for a caller has a time budget, which a busy machine may use up at times.
    bought = 0

    def buy() -> dict[str, float]:
        nonlocal bought
        assert fetch(f"http://{public}/buy?order%20{bought}%20was%20paid", Host="shop.example")[0] == 200
        bought += 1
        return query(f"sum by (caller, service) ({REQUESTS}{{caller!=''}})")

    assert list(wait_for("the edge", buy)) == ["web cart"]
    expect(f"sum({REQUESTS}{{service='cart'}})", {"": bought})
    expect(f"count by (route) ({REQUESTS}{{service='web'}} > 0)", {"shop.example": 1})
    expect("sum by (service, template) (synod_service_log_lines_total)", {"web order * was paid": bought})
    top = json.loads(synod("job", "logs", "web", "--templates", "--output", "json"))
    assert top == {"template": "order * was paid", "lines": bought, "example": f"order {bought - 1} was paid"}, top

    # A balancer has counted this service, so a trace of the same request must not count again.
    span = {"traceId": "ab" * 16, "spanId": "cd" * 8, "kind": 2}
    for name, number in (("cart", "ab"), ("other", "ef")):
        resource = {"attributes": [{"key": "service.name", "value": {"stringValue": name}}]}
        spans = [{"resource": resource, "scopeSpans": [{"spans": [span | {"traceId": number * 16}]}]}]
        body = json.dumps({"resourceSpans": spans}).encode()
        assert fetch(f"http://{NODES[0]}/v1/traces", body, Content_Type="application/json")[0] == 200
    expect(f"sum by (service) ({REQUESTS}{{collector!=''}})", {"other": 1})

    requests = "count({__name__=~'synod_service_request.*', balancer!=''})"
    before, total = query(requests), query(f"sum({REQUESTS}{{service='web'}})")[""]
    for _ in range(200):
        line = urllib.parse.quote(f"{random_word()} {random_word()}")
        assert fetch(f"http://{public}/{random_word()}?{line}", Host="shop.example")[0] == 200
        assert fetch(f"http://{front}/{random_word()}/", Host=random_word())[0] == 503
    expect(f"sum({REQUESTS}{{service='web'}})", {"": total + 200})
    expect("sum(synod_service_log_lines_total)", {"": bought + 200})
    assert query(requests) == before
    assert query("count(last_over_time(synod_service_log_lines_total[1h]))") == {"": 31}

    expect("sum by (job, service, task) (orders_total)", {"deployed cart 0@w1": 7})
    assert list(query("count by (service) (up{job='deployed'})")) == ["cart"]
    assert not query("synod_task_threads == 999")
    assert len(query("{__name__=~'synod_worker_.*', node='w1'} > 0")) >= 6


def logs() -> None:
    start_worker("w1")
    # The leader deletes the first of these segments, and merges the other two.
    hour = int(time.time()) // 3600
    for offset, hours_ago in enumerate((8 * 24, 2, 2)):
        time_ms = (hour - hours_ago) * 3_600_000 + offset
        line = {"time_ms": time_ms, "run": "past.0.1", "stream": "stdout", "offset": offset, "text": str(offset)}
        segment = gzip.compress(json.dumps(line).encode() + b"\n")
        wait_for("an upload", partial(fetch, f"http://{NODES[0]}/synod/job/archive?job=past", segment), lambda answer: answer[0] == 204)
    assert fetch(f"http://{NODES[0]}/synod/job/archive?job=other", segment)[0] == 400
    gate = DIR / "gate"
    talk = f"echo one; echo two >&2; until [ -e {gate} ]; do sleep 0.1; done; echo three; sleep 600"
    deploy("talk", "--no-port", "--command", "sh", "-c", talk)

    def lines(*args: str) -> list[str]:
        return synod("job", "logs", *args).splitlines()

    wait_for("two lines", lambda: sorted(lines("talk", "--since", "1h")) == ["one", "two"])
    follower = subprocess.Popen([SYNOD, "job", "logs", "talk", "-f", "--grep", "e$"], stdout=subprocess.PIPE)
    started["follower"] = follower
    assert follower.stdout and follower.stdout.readline() == b"one\n"
    gate.touch()
    assert follower.stdout.readline() == b"three\n"
    last = json.loads(synod("job", "logs", "talk", "--tail", "1", "--output", "json"))
    assert (last["text"], last["stream"], last["task"]) == ("three", "stdout", 0), last
    assert lines("talk", "--since", last["time"], "--timestamps") == [f"{last['time']} three"]
    assert lines("talk", "--until", last["time"], "--stderr") == ["two"]
    for bad in (["talk", "--grep", "("], ["talk", "--since", "soon"], ["unknown", "--tail", "1"]):
        assert run("job", "logs", *bad).returncode != 0, bad

    # Only the first run says why. The record keeps the last eight.
    mark = DIR / "crashed"
    crash = f"if [ -e {mark} ]; then echo stale lock >&2; else touch {mark}; echo no space >&2; fi; exit 3"
    run("deploy", "crash", "--no-port", "--detach", "--cores", "0.01", "--command", "sh", "-c", crash)
    expect("synod_task_last_exit_code and synod_task_restarts_total >= 3", {"synod_task_last_exit_code w1 crash 0@w1": 3})
    assert lines("crash", "--first-failure") == ["no space"]
    synod("job", "run", "--name", "nightly", "--cores", "0.01", "--command", "printf", "a\\nb")

    def archived(job: str) -> list[str]:
        status, body = fetch(f"http://{NODES[2]}/synod/job/archive?job={job}")
        assert status == 200, body
        return [line["text"] for line in json.loads(body)["lines"]]

    wait_for("the archive", lambda: archived("nightly") == ["a", "b"] and "three" in archived("talk"))
    assert lines("talk", "--grep", "three") == ["three"], "a line in both places is printed once"
    assert fetch(f"http://{NODES[0]}/synod/job/archive?job=talk", b"no gzip")[0] == 400

    started["w1"].kill()
    started["w1"].wait()
    shutil.rmtree(DIR / "w1")
    assert sorted(lines("talk", "--since", "1h")) == ["one", "three", "two"]
    assert lines("nightly") == ["a", "b"]
    assert lines("crash", "--first-failure") == ["no space"]

    def segments() -> list[str]:
        keys = [PEER, "--endpoints", NODES[0], "get", "synod/s3/object/synod-logs/past/", "--prefix", "--keys-only"]
        return subprocess.run(keys, check=True, capture_output=True, text=True).stdout.split()

    # The leader merges segments once a minute.
    wait_for("one merged segment", segments, lambda keys: len(keys) == 1, 60 + TIMEOUT)
    assert lines("past") == ["0| 1", "0| 2"], "the archive outlives its job"


def shell() -> None:
    start_worker("w1")
    deploy("box", "--no-port", "--env", "COLOR=red", "--command", "sleep", "600")
    done = run("job", "exec", "box", "--", "sh", "-c", "echo $COLOR $SYNOD_JOB; pwd >&2; exit 7")
    assert (done.returncode, done.stdout) == (7, b"red box\n") and done.stderr.endswith(b"/work\n"), done
    data = random.randbytes(1 << 20)
    assert run("job", "exec", "box", "--", "cat", stdin=data).stdout == data
    assert run("job", "exec", "box", "--", "no-such-program").returncode == 127
    assert b"not running" in run("job", "exec", "box", "--task", "5").stderr

    master, slave = pty.openpty()
    termios.tcsetwinsize(slave, (30, 100))
    client = started["shell"] = subprocess.Popen([SYNOD, "job", "exec", "box"], stdin=slave, stdout=slave, stderr=slave)
    screen = ""

    def type_and_read(keys: str, pattern: str) -> str:
        def read() -> str:
            nonlocal screen
            while select.select([master], [], [], 0)[0]:
                screen += os.read(master, 4096).decode()
            return screen

        os.write(master, keys.encode())
        return str(re.findall(pattern, wait_for(pattern, read, lambda text: re.search(pattern, text)))[0])

    type_and_read("", r"[$#] $")
    type_and_read("stty size\n", "30 100")
    termios.tcsetwinsize(slave, (40, 120))
    client.send_signal(signal.SIGWINCH)
    type_and_read("sh -c 'until stty size | grep 120; do sleep 0.1; done; exec sleep 600'\n", "40 120")
    process = Path("/proc", type_and_read("\x03", r"\^C") and type_and_read("echo pid=$$.\n", r"pid=(\d+)\."))
    client.kill()
    wait_for("the hangup", lambda: not process.exists())
    synod("job", "stop", "box")
    started["w1"].send_signal(signal.SIGINT)

    def etcdctl(*args: str) -> None:
        subprocess.run([PEER, "--endpoints", NODES[0], *args], check=True, capture_output=True)

    for user, right in (("writer", "readwrite"), ("reader", "read")):
        etcdctl("user", "add", f"{user}:{user}")
        etcdctl("role", "add", user)
        etcdctl("role", "grant-permission", user, right, "synod/job/", "--prefix")
        etcdctl("user", "grant-role", user, user)
    etcdctl("user", "add", "root:root")
    etcdctl("auth", "enable")
    writer, worker = ["--user", "writer:writer"], f"127.0.0.1:{PORTS[0]}"
    start_worker("w2", *writer)
    synod("job", "run", "--name", "safe", "--detach", *writer, "--cores", "0.01", "--command", "sleep", "600")
    wait_for("a command", lambda: run("job", "exec", "safe", *writer, "--", "echo", "hi").stdout == b"hi\n")
    denied = run("job", "exec", "safe", "--user", "reader:reader", "--", "echo", "hi")
    assert denied.returncode != 0 and b"permission denied" in denied.stderr and not denied.stdout, denied
    audit = "".join(log.read_text() for log in DIR.glob("*.log"))
    assert re.search(r'event="?exec"? .*user="?writer.*echo', audit), audit[-3000:]
    assert "exec_started" in (DIR / "w2.out").read_text()

    # A team reaches neither another application's job, nor one that it could not deploy itself.
    root, team = ["--user", "root:root"], ["--user", "team:team"]
    etcdctl(*root, "user", "add", "team:team")
    etcdctl(*root, "role", "add", "team")
    etcdctl(*root, "user", "grant-role", "team", "team")
    synod("role", "grant-application", "team", "shop", *root)
    deploy("shop-own", "--application", "shop", "--no-port", *root, "--command", "sleep", "600")
    for job in ("safe", "shop-own"):
        assert run("job", "exec", job, *team, "--", "true").returncode != 0, job
    as_team = {"Authorization": "Basic dGVhbTp0ZWFt"}
    statuses = [fetch(f"http://{NODES[0]}/synod/job/archive?job={job}", None, **as_team)[0] for job in ("safe", "shop-own")]
    assert statuses == [403, 200], statuses
    synod("role", "grant-application", "team", "shop", "--unconfined", *root)
    wait_for("the team's command", lambda: run("job", "exec", "shop-own", *team, "--", "true").returncode == 0)

    # A ticket starts one command once, and a ticket for output starts none.
    [name] = (path.name for path in (DIR / "w2/jobs").glob("safe.*"))
    request = json.dumps({"run": name, "command": ["true"]})
    basic = {"Authorization": "Basic d3JpdGVyOndyaXRlcg=="}
    ticket = fetch(f"http://{NODES[0]}/synod/job/exec-ticket", request.encode(), **basic)[1]
    for_output = fetch(f"http://{NODES[0]}/synod/job/ticket?" + urllib.parse.urlencode({"task": request}), None, **basic)[1]

    def use(request: str, ticket: bytes) -> int:
        return fetch(f"http://{worker}/synod/job/exec?" + urllib.parse.urlencode({"request": request, "ticket": ticket}), b"")[0]

    assert fetch(f"http://{NODES[0]}/synod/job/exec-ticket", request.encode(), **as_team)[0] == 403
    attempts = [(request, b""), (request, for_output), (request.replace("true", "id"), ticket), (request, ticket), (request, ticket)]
    assert (statuses := [use(*attempt) for attempt in attempts]) == [401, 401, 401, 200, 401], statuses


try:
    {"traces": traces, "series": series, "logs": logs, "shell": shell}[scenario]()
except BaseException:
    for path in sorted(DIR.glob("*.out")):
        print(f"{path.name}:\n{path.read_text()[-3000:]}")
    raise
finally:
    # A worker stops its tasks when it is interrupted.
    for process in started.values():
        process.send_signal(signal.SIGINT)
    for process in started.values():
        try:
            process.wait(15)
        except subprocess.TimeoutExpired:
            process.kill()

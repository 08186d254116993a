"""remedies.py SYNOD PEERS [PHASE...]: leaks, a deadlock, a slow database and a long queue, with nobody watching.

The applications run side by side, because a leak takes ten minutes.
"""

## needs: nft peers/deb/runc
## test: leaks_are_announced_and_remedied_and_workers_follow_their_queue

import http.client
import json
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

from scenarios.harness.base import SYNOD, main, run, start, start_cluster, synod, wait_for
from scenarios.harness.judge import REFERENCE, build_images
from scenarios.incidents.site import Chat

BALANCER = "198.18.0.1:8080"

#: With LEAK, it fills its 128 MiB in ten minutes. With DATABASE, each request asks Redis. `/lock` deadlocks it.
SITE = r"""
import http.server, os, signal, socket, threading, time
lock, heap = threading.Lock(), []
def leak():
    while True:
        heap.append(b"x" * 200_000)
        time.sleep(1)
class Page(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        if self.path == "/lock":
            lock.acquire()
        with lock:
            pass
        if "DATABASE" in os.environ:
            with socket.create_connection(("redis", 6379)) as database:
                database.sendall(b"*1\r\n$4\r\nPING\r\n")
                database.recv(99)
        self.send_response(200)
        self.send_header("Content-Length", "0")
        self.end_headers()
    def log_message(self, *args):
        pass
if "LEAK" in os.environ:
    threading.Thread(target=leak, daemon=True).start()
signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
http.server.ThreadingHTTPServer(("", 8000), Page).serve_forever()
"""
CELERY = """
import os, sys, time
os.environ.pop("DJANGO_SETTINGS_MODULE")
from celery import Celery
app = Celery("work", broker="redis://redis:6379/0")
app.conf.worker_prefetch_multiplier = 100
@app.task(name="nap")
def nap():
    time.sleep(1.5)
if len(sys.argv) > 1:
    for _ in range(int(sys.argv[1])):
        nap.delay()
else:
    app.worker_main(["worker", "--pool=threads", "--concurrency=1", "--without-gossip", "--without-mingle", "--without-heartbeat"])
"""
REDIS = {"image": "reference/redis:1", "command": ["redis-server", "--protected-mode", "no"]}


def web(name: str, variables: list[str], **extension: Any) -> dict[str, Any]:
    return {
        "image": "reference/app:1",
        "command": ["python3", "-c", SITE],
        "environment": dict.fromkeys(variables, "1"),
        "mem_limit": "128m",
        "x-synod": {"hosts": [f"{name}.example"], "port": 8000, **extension},
    }


SCALING = {"min": 1, "max": 3, "queue": {"service": "redis", "name": "celery"}, "target": 20}
PROJECTS: dict[str, dict[str, dict[str, Any]]] = {
    "doomed": {"web": web("doomed", ["LEAK"])},
    "leaky": {"web": web("leaky", ["LEAK"], remedies=["leak"], sticky=True) | {"deploy": {"replicas": 2}}},
    "single": {"web": web("single", ["LEAK"], remedies=["leak"]) | {"deploy": {"update_config": {"order": "start-first"}}}},
    "locked": {"web": web("locked", [], remedies=["hang"])},
    "slow": {"web": web("slow", ["DATABASE"], remedies=["hang", "leak"]) | {"mem_limit": "1g"}, "redis": REDIS},
    "queue": {"worker": {"image": "reference/app:1", "command": ["python3", "-c", CELERY], "x-synod": {"scaling": SCALING}}, "redis": REDIS},
}


class Visitor:
    """Sends a request in each second, whatever became of the last one."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.successes: list[float] = []
        self.failures: list[str] = []
        wait_for(f"the site {name}", lambda: self.ask("/") == "200", 60)
        self.visit()

    def ask(self, path: str) -> str:
        connection = http.client.HTTPConnection(BALANCER, timeout=5)
        try:
            # The balancer never repeats a request with a body, so it cannot hide a failure.
            connection.request("GET", path, b"x", {"Host": f"{self.name}.example"})
            return str(connection.getresponse().status)
        except (OSError, http.client.HTTPException) as error:
            return repr(error)
        finally:
            connection.close()

    def visit(self) -> None:
        following = threading.Timer(1, self.visit)
        following.daemon = True
        following.start()

        status = self.ask("/")
        if status == "200":
            self.successes.append(time.monotonic())
        else:
            self.failures.append(status)


def deploy(name: str) -> None:
    common = {"pull_policy": "never", "restart": "always"}
    project = {"name": name, "services": {key: common | service for key, service in PROJECTS[name].items()}}
    Path(name).mkdir()
    Path(name, "compose.yaml").write_text(json.dumps(project).replace("$", "$$"))
    synod("deploy", "compose.yaml", "--min-healthy-time=1s", cwd=name)


def objects(*command: str) -> list[Any]:
    return [json.loads(line) for line in synod(*command, "--output=json").splitlines()]


def outcomes(name: str) -> list[str]:
    return [remedy["outcome"] for remedy in objects("application", "remedies", name)]


def await_slowly(what: str, probe: Callable[[], object], seconds: float) -> None:
    def look() -> object:
        time.sleep(5)
        return probe()

    wait_for(what, look, seconds)


def leak_is_announced(chat: Chat) -> None:
    chat.wait("forecast/memory/doomed-web", "will reach its memory limit", 400)
    [forecast] = objects("application", "forecasts", "doomed")
    assert forecast["release"] == 1 and forecast["began_with_release"] and forecast["left_ms"] > 120_000, forecast
    assert "doomed-web will reach its memory limit" in synod("doctor", check=False)
    assert not chat.about("oom/")

    chat.wait("oom/doomed-web", "ran out of memory", 600)
    assert len(chat.about("forecast/memory/doomed-web")) == 1
    assert outcomes("doomed") == []


def leak_fails_no_request(name: str, count: int, chat: Chat) -> None:
    visitor = Visitor(name)
    time.sleep(300)
    await_slowly(f"the restarts of {name}", lambda: outcomes(name) == ["helped"] * count, 300)
    chat.wait(f"remedy/{name}-web", "has room again", 30)

    time.sleep(20)
    assert visitor.failures == [] and not chat.about(f"oom/{name}"), visitor.failures
    assert "remedy: it was about to run out of memory" in synod("history", name)
    print(f"{name}: {len(visitor.successes)} requests, and none has failed")


def deadlock_ends(chat: Chat) -> None:
    visitor = Visitor("locked")
    time.sleep(120)

    locked = time.monotonic()
    visitor.ask("/lock")
    wait_for("an answer", lambda: visitor.successes[-1] > locked + 5, 120)
    seconds = visitor.successes[-1] - locked
    print(f"locked: serves again after {seconds:.0f} s")

    chat.wait("remedy/locked-web", "answers again", 60)
    assert seconds < 120 and outcomes("locked") == ["helped"]


def slow_database_restarts_nothing() -> None:
    visitor = Visitor("slow")
    time.sleep(120)

    synod("job", "exec", "slow-redis", "--", "redis-cli", "CLIENT", "PAUSE", "180000", input="")
    time.sleep(200)

    assert len(visitor.failures) > 100 and outcomes("slow") == [], (len(visitor.failures), outcomes("slow"))
    print(f"slow: {len(visitor.failures)} requests have timed out, and nothing was restarted")


def workers_follow_their_queue() -> None:
    def scalings() -> list[str]:
        return [detail for entry in objects("history", "queue") if entry["verb"] == "scaled" for detail in entry["details"]]

    # The one worker prefetches all of these, so the list itself is empty.
    time.sleep(20)
    synod("job", "exec", "queue-worker", "--", "python3", "-c", CELERY, "70", input="")
    time.sleep(5)
    assert synod("job", "exec", "queue-redis", "--", "redis-cli", "LLEN", "celery", input="").strip() == "0"

    await_slowly("three workers", lambda: any(line.endswith("-> 3") for line in scalings()), 60)
    time.sleep(280)
    await_slowly("one worker", lambda: scalings()[-1].endswith("-> 1"), 200)
    print("queue:", *scalings())


def test(archives: list[str]) -> None:
    [machine] = start_cluster(1, "--jobs", "--job-offer=cores=16,memory=32GiB", is_apart=True)
    start("balancer", *machine.enter, SYNOD, "proxy", f"--listen={BALANCER}")
    run(sys.executable, REFERENCE / "push.py", f"{machine.address}:9000", *archives, input=synod("object", "key", "--output=json"))
    chat = Chat()
    chat.add("chat")

    phases: dict[str, Callable[[], None]] = {
        "doomed": lambda: leak_is_announced(chat),
        "leaky": lambda: leak_fails_no_request("leaky", 2, chat),
        "single": lambda: leak_fails_no_request("single", 1, chat),
        "locked": lambda: deadlock_ends(chat),
        "slow": slow_database_restarts_nothing,
        "queue": workers_follow_their_queue,
    }

    def play(name: str) -> None:
        try:
            deploy(name)
            phases[name]()
        except Exception as error:
            print(f"{name}: failed: {error!r}", synod("explain", check=False), synod("application", "remedies", check=False), sep="\n")
            raise
        print(f"{name}: passed")

    with ThreadPoolExecutor(len(phases)) as pool:
        list(pool.map(play, sys.argv[3:] or phases))

    print(synod("application", "remedies"), *(f"{message.subject}: {message.title}" for message in chat.about("")), sep="\n")
    synod("application", "remedies", "--pause")
    assert "remedies were paused" in synod("application", "remedies", check=False)


if __name__ == "__main__":
    main(partial(test, build_images("app", "redis")))

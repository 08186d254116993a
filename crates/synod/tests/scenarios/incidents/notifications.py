"""notifications.py SYNOD PEERS: three nodes tell chats and pagers about a crash loop, once, although
the sender is killed. The mocks refuse what the services' documentation says that they refuse."""

## test: crash_loop_is_notified_once_although_the_sender_dies

import json
import os
import re
import signal
import subprocess
import threading
import time
from collections import defaultdict
from collections.abc import Callable
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

from scenarios.harness.base import SYNOD, Machine, get, main, start, start_cluster, synod, wait_for

SECRET = "hunter2" + "x" * 25
MOCK = "http://127.0.0.1:8099"
CRASH = "\x1b[31mKeyError: DB_URL\x1b[0m <!channel> @everyone ``` </pre>"
RULES = """
groups:
  - name: own
    interval: 1s
    rules:
      - alert: QueueIsLong
        expr: vector(1)
        labels: {service: blog-web}
"""
Response = tuple[int, str]


def slack(_: str, body: Any) -> Response:
    return (200, "ok") if body.get("text") or body.get("blocks") else (400, "no_text")


def discord(_: str, body: Any) -> Response:
    if not body.get("content") and not body.get("embeds"):
        return 400, '{"message": "Cannot send an empty message", "code": 50006}'
    if len(body["content"]) > 2000:
        return 400, '{"message": "Invalid Form Body", "code": 50035}'
    return 200, "{}"


def teams(_: str, body: Any) -> Response:
    cards = [one["content"]["type"] for one in body.get("attachments", [])]
    return (202, "") if body.get("type") == "message" and cards == ["AdaptiveCard"] else (400, "")


def telegram(_: str, body: Any) -> Response:
    tags = re.findall("<[^>]*>?", body.get("text", ""))
    if not body.get("chat_id") or tags not in (["<b>", "</b>"], ["<b>", "</b>", "<pre>", "</pre>"]):
        return 400, '{"ok": false, "description": "Bad Request: can\'t parse entities"}'
    if body["chat_id"] != "-1005":
        return 400, '{"ok": false, "parameters": {"migrate_to_chat_id": -1005}}'
    return 200, '{"ok": true}'


def ntfy(path: str, body: Any) -> Response:
    return (200, "{}") if path == "/ntfy/" and body.get("topic") == SECRET else (400, '{"code": 40009}')


def pagerduty(_: str, body: Any) -> Response:
    needed = {"summary", "source", "severity"} if body.get("event_action") == "trigger" else set()
    is_valid = len(body.get("routing_key", "")) == 32 and needed <= set(body.get("payload", {}))
    return (202, '{"status": "success"}') if is_valid else (400, '{"status": "invalid event"}')


def webhook(_: str, body: Any) -> Response:
    return (200, "") if body.get("version") == "4" else (400, "")


SERVICES: dict[str, tuple[Callable[[str, Any], Response], str]] = {
    "slack": (slack, SECRET),
    "discord": (discord, SECRET),
    "teams": (teams, f"invoke?sig={SECRET}"),
    "telegram": (telegram, f"bot1:{SECRET}/sendMessage?chat_id=-5"),
    "ntfy": (ntfy, SECRET),
    "pagerduty": (pagerduty, f"v2/enqueue?routing_key={SECRET}"),
    "webhook": (webhook, SECRET),
    "shop": (slack, SECRET),
    "blog": (slack, SECRET),
}
ACCEPTED: dict[str, list[str]] = defaultdict(list)
ATTEMPT_TIMES: dict[str, list[float]] = defaultdict(list)
#: The responses that a service gives before it works again.
OUTAGES: dict[str, list[Response]] = defaultdict(list)


class Mock(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        name = self.path.split("/")[1]
        ATTEMPT_TIMES[name].append(time.monotonic())
        if name == "silent":
            time.sleep(60)
            return
        if name not in SERVICES:
            status, text = 404, f"Cannot POST {self.path}"
        elif OUTAGES[name]:
            status, text = OUTAGES[name].pop()
        else:
            status, text = SERVICES[name][0](self.path, body)
        if status < 300:
            ACCEPTED[name].append(json.dumps(body, ensure_ascii=False))
        self.send_response(status)
        if status == 429:
            self.send_header("Retry-After", "5")
        self.end_headers()
        self.wfile.write(text.encode())

    def log_message(self, *_: Any) -> None:
        pass


def url(name: str) -> str:
    return f"{MOCK}/{name}/{SERVICES[name][1]}"


def about(name: str, words: str) -> list[str]:
    return [message for message in ACCEPTED[name] if words in message]


def refused(reason: str, *args: str) -> None:
    done = subprocess.run([SYNOD, *args], input="", capture_output=True, text=True, check=False)
    assert done.returncode == 1 and reason in done.stderr and SECRET not in done.stderr, done


def receivers(*options: str) -> dict[str, Any]:
    listing = synod("notify", "list", "--output=json", *options)
    assert SECRET not in listing + synod("notify", "list", *options)
    return {one["name"]: one for one in map(json.loads, listing.splitlines())}


def deploy(application: str, script: str, check: bool = True) -> None:
    options = [f"--application={application}", "--no-port", "--min-healthy-time=1s", f"--env=CRASH={CRASH}"]
    synod("deploy", "web", *options, "--command", "sh", "-c", script, check=check)


def add_receivers() -> None:
    refused("400 no_text", "notify", "add", "slack", url("slack"))
    refused("404 Cannot POST", "notify", "add", "gone", f"{MOCK}/gone/{SECRET}")
    refused("refused", "notify", "add", "closed", f"http://127.0.0.1:8098/{SECRET}")
    refused("receiver's name", "notify", "add", url("slack"), "slack")
    refused("chat_id=CHAT", "notify", "add", "telegram", url("slack"), "--format=telegram")
    waiting = subprocess.Popen([SYNOD, "notify", "add", "silent", f"{MOCK}/silent/{SECRET}"])
    wait_for("the test message", lambda: ATTEMPT_TIMES["silent"])
    waiting.send_signal(signal.SIGINT)
    assert waiting.wait() != 0 and not receivers()

    for name, (service, _) in SERVICES.items():
        options = [f"--format={service.__name__}"]
        options += [f"--application={name}"] if name in ("shop", "blog") else []
        assert "delivered" in synod("notify", "add", name, *options, input=url(name) + "\n")
        assert "unchanged" in synod("notify", "add", name, url(name), *options)
        assert len(about(name, "Synod is connected")) == 1
    refused("remove it first", "notify", "add", "slack", url("shop"), "--format=slack")
    synod("notify", "test", "slack")
    assert len(about("slack", "Synod is connected")) == 2

    synod("notify", "add", "gone", f"{MOCK}/gone/{SECRET}", "--no-test")
    refused("404", "notify", "test", "gone")
    for args in (["list"], ["add", "mine", url("shop")], ["test", "shop"], ["remove", "shop"]):
        refused("root role", "notify", *args, "--user=team:team")
    refused("nothing was written", "put", "synod/keyring/notify/receiver/mine", "{}")


def crash(machines: list[Machine]) -> Machine:
    """Starts the crash loop, and returns the node that has reported it."""
    for name in SERVICES.keys() - {"shop"}:
        wait_for(f"the alert at {name}", lambda: about(name, "QueueIsLong"), 60)  # noqa: B023
    OUTAGES["shop"] += [(429, "rate_limited")]
    OUTAGES["discord"] += [(502, ""), (500, "")]
    Path("broken").touch()
    started = time.monotonic()
    wait_for("the messages", lambda: all(about(name, "keeps crashing") for name in SERVICES.keys() - {"blog"}), 60)
    print(f"the crash loop was reported everywhere after {time.monotonic() - started:.0f} s")
    for name in SERVICES.keys() - {"blog"}:
        [message] = about(name, "shop/web keeps crashing")
        assert "KeyError: DB_URL" in message and "exit code 7" in message and "31m" not in message, message
    [message] = about("shop", "keeps crashing")
    assert "<!" not in message and "@everyone" not in message and message.count("```") == 2, message
    assert ATTEMPT_TIMES["shop"][-1] - ATTEMPT_TIMES["shop"][-2] >= 5 and not OUTAGES["shop"]

    def is_recorded() -> bool:
        told = [name for name, one in receivers().items() if "shop/web keeps crashing" in one["firing"]]
        return len(told) == len(SERVICES) - 1

    wait_for("the ledgers", is_recorded)
    assert "404" in receivers()["gone"]["error"]
    synod("notify", "remove", "gone")
    refused("no receiver", "notify", "remove", "gone")
    [sender] = [one for one in machines if f"//{one.address}:2379/console#incidents/" in message]
    metrics = get(f"{sender.address}:2379", "/metrics")
    assert 'synod_notifications_failed_total{receiver="shop",format="slack"} 1\n' in metrics
    assert 'synod_notifications_sent_total{receiver="shop",format="slack"} ' in metrics
    return sender


def survive(sender: Machine) -> None:
    sender.node.kill()
    wait_for("a new leader", receivers)
    schedule = ["--name=report", "--application=blog", "--schedule=0 0 1 1 *", "--memory=32MiB"]
    synod("job", "run", *schedule, "--command", "sh", "-c", "echo no rows >&2; exit 3")
    synod("job", "trigger", "blog-report", check=False)
    deploy("blog", "echo bad release >&2; exit 1", check=False)
    # This takes longer than a repeated message or a false resolution would.
    wait_for("the dead node", lambda: about("webhook", f'"node/{sender.name}"'), 90)
    assert len(about("slack", "keeps crashing")) == 1, ACCEPTED["slack"]

    deploy("shop", "exec sleep 3600")
    wait_for("the resolutions", lambda: all(len(about(name, "keeps crashing")) > 1 for name in SERVICES.keys() - {"blog", "pagerduty"}), 90)
    [trigger] = map(json.loads, about("pagerduty", "keeps crashing"))
    wait_for("the pager", lambda: len(about("pagerduty", trigger["dedup_key"])) == 2)
    time.sleep(3)
    for name in SERVICES.keys() - {"blog", "pagerduty"}:
        _, resolution = about(name, "shop/web")
        assert "Resolved after" in resolution and len(about(name, "QueueIsLong")) <= 1, ACCEPTED[name]
    assert len(ACCEPTED["shop"]) == 3, ACCEPTED["shop"]
    [rollback], [run] = about("blog", "was rolled back"), about("blog", "scheduled run")
    assert "bad release" in rollback and "no rows" in run and len(ACCEPTED["blog"]) == 4, ACCEPTED["blog"]
    assert len(about("webhook", f'"node/{sender.name}"')) == 1


def restore() -> None:
    synod("silence", "add", "--application=shop", "--comment=in the backup")
    synod("backup", "key", "backup.key")
    synod("backup", "create", "--to=backups", "--key-file=backup.key")
    member = ["--name=copy", "--data-dir=copy", "--initial-cluster=copy=http://127.0.0.9:2380"]
    synod("backup", "restore", "--from=backups", "--key-file=backup.key", *member)
    urls = ["--listen-client-urls=http://127.0.0.9:2379", "--listen-peer-urls=http://127.0.0.9:2380"]
    start("copy", SYNOD, "server", *member, *urls, "--listen-http-urls=", "--sealing-key-file=sealing.key")
    assert wait_for("the copy", lambda: receivers("--endpoints=127.0.0.9:2379")).keys() == SERVICES.keys()
    synod("notify", "test", "shop", "--endpoints=127.0.0.9:2379")
    assert "in the backup" in synod("silence", "list", "--endpoints=127.0.0.9:2379")


def test() -> None:
    threading.Thread(target=ThreadingHTTPServer(("127.0.0.1", 8099), Mock).serve_forever, daemon=True).start()
    Path("sealing.key").write_text(os.urandom(32).hex())
    Path("sealing.key").chmod(0o600)
    Path("rules.yml").write_text(RULES)
    options = ["--jobs", "--task-user=root", "--sealing-key-file=sealing.key", "--monitor-rules=rules.yml", "--open-metrics"]
    # A busy machine must not move the leadership, which would change the sender.
    machines = start_cluster(3, *options, "--heal=false", "--bcrypt-cost=4", "--job-offer=cores=4,memory=4GiB")
    synod("secrets", "rotate")
    deploy("shop", f'until [ -e {Path.cwd()}/broken ]; do sleep 0.5; done; echo "$CRASH" >&2; exit 7')
    # The blog's team must get an alert that is older than its service.
    wait_for("the alert's incident", lambda: "QueueIsLong" in synod("incidents"), 60)
    deploy("blog", "exec sleep 3600")
    for name in ("root", "team"):
        synod("user", "add", name, input=f"{name}\n")
    synod("role", "grant-application", "shop", "shop")
    synod("user", "grant-role", "team", "shop")
    synod("auth", "enable")
    os.environ["SYNOD_USER"] = "root:root"

    add_receivers()
    sender = crash(machines)
    survive(sender)
    restore()
    files = [path for path in Path().rglob("*") if path.is_file()]
    assert len(files) > 20 and not [path for path in files if SECRET.encode() in path.read_bytes()]


main(test)

"""Sends to mocks of the group robots of DingTalk, Feishu and WeCom, which answer every request with the status 200.

The mocks check what the services' documents describe: the signature and its age, the keyword, the size and the rate."""

import base64
import hmac
import json
import threading
import time
from collections import defaultdict
from collections.abc import Callable
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from itertools import pairwise
from typing import Any
from urllib.parse import parse_qsl, urlsplit

from browser import synod, wait_for

SECRET, KEYWORD, FORBIDDEN = "SEChunter22", "Synod", "gamble.example"
OUTPUT = f'{"订单" * 700} <at user_id="all"></at> <@all> {FORBIDDEN} 失败'
Answer = tuple[int, str]


def signature(key: str, message: str) -> str:
    return base64.b64encode(hmac.digest(key.encode(), message.encode(), "sha256")).decode()


def dingtalk(query: dict[str, str], body: Any, size: int) -> Answer:
    stamp = query.get("timestamp", "0")
    if abs(time.time() - int(stamp) / 1000) > 3600 or query.get("sign") != signature(SECRET, f"{stamp}\n{SECRET}"):
        return 310000, "sign not match"
    if body["msgtype"] != "text" or size > 20_000:
        return 400105, "unsupported message"
    if FORBIDDEN in body["text"]["content"]:
        return 430101, "含有不安全的外链"
    return (0, "ok") if KEYWORD in body["text"]["content"] else (310000, "keywords not in content")


def feishu(_: dict[str, str], body: Any, size: int) -> Answer:
    stamp = body.get("timestamp", "0")
    if abs(time.time() - int(stamp)) > 3600 or body.get("sign") != signature(f"{stamp}\n{SECRET}", ""):
        return 19021, "sign match fail or timestamp is not within one hour from current time"
    if body["msg_type"] != "text" or size > 20_000:
        return 9499, "Bad Request"
    return (0, "success") if KEYWORD in body["content"]["text"] else (19024, "Key Words Not Found")


def wecom(query: dict[str, str], body: Any, _: int) -> Answer:
    if query.get("key") != "hunter23":
        return 93000, "invalid webhook url"
    return (0, "ok") if body["msgtype"] == "text" and len(body["text"]["content"].encode()) <= 2048 else (40058, "text.content exceed max length")


#: Each robot's check, the end of its URL, and its limit in a minute with the code for exceeding that.
ROBOTS: dict[str, tuple[Callable[[dict[str, str], Any, int], Answer], str, int, int]] = {
    "dingtalk": (dingtalk, f"robot/send?access_token=t0ken&secret={SECRET}", 20, 410100),
    "feishu": (feishu, f"open-apis/bot/v2/hook/t0ken?secret={SECRET}", 100, 11232),
    "wecom": (wecom, "cgi-bin/webhook/send?key=hunter23", 20, 45009),
}
REQUESTS: list[str] = []
ACCEPTED: dict[str, list[tuple[float, str]]] = defaultdict(list)
#: The errors that a robot gives before it works again.
OUTAGES: dict[str, list[Answer]] = defaultdict(list)


class Mock(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        raw = self.rfile.read(int(self.headers["Content-Length"]))
        name = self.path.split("/")[1]
        check, _, limit, too_fast = ROBOTS[name]
        REQUESTS.append(self.path + raw.decode())

        if OUTAGES[name]:
            code, words = OUTAGES[name].pop()
        elif sum(at > time.monotonic() - 60 for at, _ in ACCEPTED[name]) >= limit:
            code, words = too_fast, "too fast"
        else:
            code, words = check(dict(parse_qsl(urlsplit(self.path).query)), json.loads(raw), len(raw))
        if not code:
            ACCEPTED[name].append((time.monotonic(), raw.decode()))

        self.send_response(200)
        self.end_headers()
        self.wfile.write(json.dumps({"code": code, "msg": words} if name == "feishu" else {"errcode": code, "errmsg": words}).encode())

    def log_message(self, *_: Any) -> None:
        pass


def crashes(name: str) -> list[tuple[float, str]]:
    return [(at, text) for at, text in ACCEPTED[name] if "keeps crashing" in text]


server = ThreadingHTTPServer(("127.0.0.1", 0), Mock)
threading.Thread(target=server.serve_forever, daemon=True).start()

for robot, (_, path, *_limits) in ROBOTS.items():
    url = f"http://127.0.0.1:{server.server_port}/{robot}/{path}"
    refusal = synod("notify", "add", robot, url.replace("hunter2", "hunter9"), f"--format={robot}", check=False)
    assert "was not delivered: error " in refusal and "hunter" not in refusal, refusal
    assert "delivered" in synod("notify", "add", robot, url, f"--format={robot}")

OUTAGES["feishu"] += [(11232, "frequency limited")]
for service in ("till", "cart"):
    options = ["--no-port", "--cores=0.05", "--memory=32MiB", "--detach", f"--application={service}"]
    synod("deploy", "web", *options, "--command", "sh", "-c", 'echo "$0" >&2; exit 7', OUTPUT)
wait_for("the messages", lambda: all(len(crashes(name)) >= 2 for name in ROBOTS), 120, lambda: str(ACCEPTED))

assert not OUTAGES["feishu"] and not any(word in request for request in REQUESTS for word in (SECRET, "<at", "<@")), REQUESTS
assert all("refused the details" in text for _, text in crashes("dingtalk")), ACCEPTED
assert all("失败" in text for name in ("feishu", "wecom") for _, text in crashes(name)), ACCEPTED
for robot in ("dingtalk", "wecom"):
    assert all(later - earlier > 3 for (earlier, _), (later, _) in pairwise(crashes(robot))), ACCEPTED[robot]

"""A small site whose faults a test switches on, and the chat that hears of them."""

import json
import sys
from dataclasses import dataclass
from pathlib import Path

from scenarios.harness.base import synod, wait_for
from scenarios.harness.laptop import WEBHOOK, start_webhook
from scenarios.harness.unserved import unserved

#: `/order` raises an exception while the file `BROKEN` exists. With `LOOP`, the first page redirects to itself.
SERVER = """
import os, traceback
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        status = 302 if self.path == "/" and ("LOOP" in os.environ or "Cookie" not in self.headers) else 200
        try:
            if self.path == "/order" and os.path.exists(os.environ["BROKEN"]):
                raise KeyError("PRICE")
        except KeyError:
            traceback.print_exc()
            status = 500
        self.send_response(status)
        self.send_header("Set-Cookie", "seen=1; Path=/")
        self.send_header("Location", "/")
        self.send_header("Content-Length", "0")
        self.end_headers()

    def log_message(self, *_):
        pass

ThreadingHTTPServer(("", int(os.environ["PORT"])), Handler).serve_forever()
"""
SMALL = ("--cores=0.1", "--min-healthy-time=1s")


def deploy_site(application: str, *options: str) -> None:
    settings = [f"--application={application}", f"--host={application}.example", f"--env=BROKEN={Path.cwd()}/{application}.broken"]
    unserved("deploy", "web", *SMALL, *settings, *options, "--command", sys.executable, "-c", SERVER)


@dataclass(frozen=True)
class Message:
    subject: str
    title: str
    text: str


class Chat:
    def __init__(self) -> None:
        self.inbox = start_webhook()

    def add(self, name: str, *options: str) -> None:
        synod("notify", "add", name, WEBHOOK, "--no-test", *options)

    def about(self, subject: str) -> list[Message]:
        """Returns the messages whose subject begins like this."""
        alerts = (json.loads(body)["alerts"][0] for body in list(self.inbox))
        messages = (Message(one["labels"]["subject"], one["annotations"]["summary"], one["annotations"]["description"]) for one in alerts)
        return [one for one in messages if one.subject.startswith(subject)]

    def wait(self, subject: str, words: str, seconds: float) -> Message:
        def find() -> Message:
            found = [one for one in self.about(subject) if words in one.title + one.text]
            assert found, self.about("")
            return found[0]

        message = wait_for(f"a message about {subject} with {words!r}", find, seconds)
        print(message.title, message.text, sep="\n")
        return message

"""notify_faults.py SYNOD PEERS CASE: what a webhook is told while nodes are killed or cut off."""

## test: twenty_incidents_are_notified_and_resolved_through_five_kills kills
## test: lost_quorum_is_notified_once_and_resolved quorum
## test: cut_off_node_repeats_no_notification_of_the_majority partition

import json
import os
import signal
import sys
import threading
import time
from collections import Counter
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import NamedTuple

from scenarios.harness.base import Machine, main, run, start_cluster, synod, wait_for


class Message(NamedTuple):
    name: str
    subject: str
    status: str
    summary: str
    #: The address of the node that has sent it.
    sender: str


MESSAGES: list[Message] = []
BEATS: list[float] = []
MACHINES: list[Machine] = []
#: While it is set, the sender of the next message about an incident is killed before it gets a response.
ARMED = threading.Event()
KILLS: list[Message] = []


def is_incident(message: Message) -> bool:
    return message.name.startswith("Own") or message.name == "failed schedule"


class Hook(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        [alert] = json.loads(self.rfile.read(int(self.headers["Content-Length"])))["alerts"]
        labels, sender = alert["labels"], alert["generatorURL"].split("/")[2].split(":")[0]
        message = Message(labels["alertname"], labels["subject"], alert["status"], alert["annotations"]["summary"], sender)
        MESSAGES.append(message)
        if ARMED.is_set() and is_incident(message):
            ARMED.clear()
            machine_at(sender).node.kill()
            KILLS.append(message)
        self.accept()

    def do_GET(self) -> None:
        BEATS.append(time.time())
        self.accept()

    def accept(self) -> None:
        with suppress(OSError):
            self.send_response(200)
            self.end_headers()

    def log_message(self, *_: object) -> None:
        pass


def machine_at(address: str) -> Machine:
    return next(one for one in MACHINES if one.address == address)


def statuses(name: str) -> list[str]:
    return [one.status for one in MESSAGES if one.name == name]


def fire(*names: str) -> None:
    """Makes these alerts fire on every node, and no others."""
    rules = [{"alert": name, "expr": "vector(1)"} for name in names] + [{"record": "one", "expr": "vector(1)"}]
    Path("rules.new").write_text(json.dumps({"groups": [{"name": "own", "interval": "1s", "rules": rules}]}))
    Path("rules.new").rename("rules.yml")
    for machine in MACHINES:
        if machine.node.poll() is None:
            machine.node.send_signal(signal.SIGHUP)


def restart(machine: Machine) -> None:
    machine.node.kill()
    machine.node.wait()
    machine.boot()
    wait_for("its port", lambda: "nodes answer" in synod("explain", f"--endpoints={machine.address}:2379", check=False), 60)


def start(*options: str, is_apart: bool = False) -> None:
    """Starts a sealed cluster with users, a webhook and a heartbeat."""
    Path("sealing.key").write_text(os.urandom(32).hex())
    Path("sealing.key").chmod(0o600)
    fire()
    common = ["--sealing-key-file=sealing.key", "--monitor-rules=rules.yml", "--heal=false", "--bcrypt-cost=4", "--allow-everybody=true", "--task-user=root"]
    MACHINES.extend(start_cluster(3, *common, *options, is_apart=is_apart))
    host = "198.18.0.100" if is_apart else "127.0.0.1"
    threading.Thread(target=ThreadingHTTPServer((host, 8099), Hook).serve_forever, daemon=True).start()
    synod("secrets", "rotate")
    synod("notify", "add", "hook", f"http://{host}:8099/hook")
    synod("notify", "add", "beat", f"http://{host}:8099/beat", "--format=heartbeat", "--every=5s", "--no-test")


def enable_users() -> None:
    synod("user", "add", "root", input="root\n")
    synod("auth", "enable")
    os.environ["SYNOD_USER"] = "root:root"


def count(status: str) -> int:
    return len({one.subject for one in MESSAGES if is_incident(one) and one.status == status})


def kill_sender(status: str, after: int) -> None:
    wait_for(f"{after} messages", lambda: count(status) >= after, 120)
    kills = len(KILLS)
    ARMED.set()
    wait_for("the kill", lambda: len(KILLS) > kills, 120)
    restart(machine_at(KILLS[-1].sender))


def kills() -> None:
    """Twenty incidents, and five kills at the worst moment: between sending and recording."""
    start("--jobs", "--job-offer=cores=4,memory=4GiB")
    jobs, alerts = [f"report{n}" for n in range(10)], [f"Own{n}" for n in range(10)]
    for job in jobs:
        synod("job", "run", f"--name={job}", "--schedule=0 0 1 1 *", "--memory=32MiB", "--command", "test", "-e", f"{Path.cwd()}/fixed")
    started = time.monotonic()
    fire(*alerts[:5])
    kill_sender("firing", 2)
    # These end before a successor has sent the message that was in flight, and the ones behind it.
    fire(*alerts[5:])
    for job in jobs:
        synod("job", "trigger", job, "--detach")
    kill_sender("firing", 6)
    kill_sender("firing", 10)
    wait_for("all runs", lambda: len({one.subject for one in MESSAGES if one.name == "failed schedule"}) == len(jobs), 90)
    wait_for("all alerts", lambda: all(statuses(name) for name in alerts[5:]), 90)
    Path("fixed").touch()
    fire()
    for job in jobs:
        synod("job", "trigger", job, "--detach")
    kill_sender("resolved", 7)
    kill_sender("resolved", 12)
    wait_for("all resolutions", lambda: count("resolved") == 20, 120)
    wait_for("an empty ledger", lambda: "report" not in synod("notify", "list", "--output=json"))
    time.sleep(3)
    received = [(one.subject, one.status) for one in MESSAGES if is_incident(one)]
    repeats = Counter(received) - Counter(set(received))
    print(f"{count('firing')} messages, {count('resolved')} resolutions, {len(KILLS)} kills, {repeats.total()} repeats", end="")
    print(f" in {time.monotonic() - started:.0f} s")
    assert count("firing") == 20 and not repeats - Counter((one.subject, one.status) for one in KILLS), (repeats, KILLS)
    assert all(status == "resolved" for status in dict(received).values()), received
    # The alerts have ended with their rules. A sender that was killed may not have stored its incidents.
    ends = [one.summary for one in MESSAGES if one.name in alerts and one.status == "resolved"]
    assert all(end.startswith("Closed") for end in ends) and any("stopped or removed" in end for end in ends), ends
    assert not statuses("no quorum"), MESSAGES


def quorum() -> None:
    """Two of three nodes are killed, and the third restarts while they are down."""
    start()
    enable_users()
    fire("OwnBefore")
    wait_for("the leader's message", lambda: statuses("OwnBefore"), 60)
    wait_for("the heartbeats", lambda: len(BEATS) > 3)
    assert (BEATS[-1] - BEATS[1]) / (len(BEATS) - 2) > 3.5, BEATS
    leader = machine_at(MESSAGES[-1].sender)
    survivor, other = (one for one in MACHINES if one is not leader)
    for machine in (leader, other):
        machine.node.kill()
    wait_for("the message about the quorum", lambda: statuses("no quorum"), 60)
    beats, [lost] = len(BEATS), [one for one in MESSAGES if one.name == "no quorum"]
    assert leader.name in lost.summary and other.name in lost.summary and lost.sender == survivor.address, lost
    time.sleep(2)
    fire("OwnBefore", "OwnDuring")
    restart(survivor)
    wait_for("the survivor's own problem", lambda: statuses("OwnDuring"), 90)
    time.sleep(2)
    assert len(BEATS) == beats
    for machine in (leader, other):
        machine.boot()
    wait_for("the resolution", lambda: "resolved" in statuses("no quorum"), 120)
    time.sleep(5)
    assert [statuses(name) for name in ("no quorum", "OwnBefore", "OwnDuring")] == [["firing", "resolved"], ["firing"], ["firing"]], MESSAGES
    assert len(BEATS) > beats and not [one for one in MESSAGES if one.subject.startswith("node/")], MESSAGES


def partition() -> None:
    """The leader loses its peers, but still reaches the webhook. The other two elect a new one."""
    start(is_apart=True)
    fire("OwnBefore")
    wait_for("the leader's message", lambda: statuses("OwnBefore"), 60)
    wait_for("its record", lambda: "OwnBefore" in synod("notify", "list", "--output=json"))
    lone = machine_at(MESSAGES[-1].sender)
    peers = [one.address for one in MACHINES if one is not lone]
    for peer in peers:
        run(*lone.enter, "ip", "route", "add", "blackhole", peer)
    fire("OwnBefore", "OwnDuring")
    wait_for("both sides", lambda: statuses("no quorum") and statuses("OwnDuring"), 90)
    time.sleep(10)
    for peer in peers:
        run(*lone.enter, "ip", "route", "del", "blackhole", peer)
    wait_for("the resolution", lambda: "resolved" in statuses("no quorum"), 120)
    assert [statuses(name) for name in ("no quorum", "OwnBefore", "OwnDuring")] == [["firing", "resolved"], ["firing"], ["firing"]], MESSAGES
    [lost] = [one for one in MESSAGES if one.name == "no quorum" and one.status == "firing"]
    assert lost.sender == lone.address and f"lost on {lone.name}" in lost.summary, lost


main({"kills": kills, "quorum": quorum, "partition": partition}[sys.argv[3]])

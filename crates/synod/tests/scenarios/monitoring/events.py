"""Asks questions of log lines and requests, also while nodes are down."""

## test: lines_of_any_size_and_encoding_are_kept_and_found lines
## test: requests_are_filtered_by_their_fields requests
## test: counts_and_lists_have_the_same_bounds bounds
## test: a_team_reads_only_its_own_files files
## test: events_count_once_while_nodes_die failures

import json
import os
import shutil
import signal
import sys
import time
from pathlib import Path
from typing import Any

from scenarios.harness.base import STOP_AT_EXIT, SYNOD, Machine, main, start, start_cluster, synod
from scenarios.harness.objects import pair_in, s3
from scenarios.harness.users import add_team, enable_passwords
from scenarios.monitoring.client import NODES, deploy, fetch, start_worker, try_synod, wait_until

SECRET = "hunter2-hunter2"
WRITER = r"""
import json, os, sys, time
write = sys.stdout.buffer.write
write(b"ERROR the first line\n")
write(json.dumps({"msg": "\u6263\u6b3e\u5931\u8d25", "customer": "ann", "pad": "x" * 40_000, "end": 1}).encode() + b"\n")
write(b"payment \x1b[31mdeclined\x1b[0m customer=bob\n")
write("gbk \u4f59\u989d\n".encode("gbk"))
write(f"login with {os.environ['DB_PASSWORD']} customer=bob\n".encode())
for number in range(135_000):
    write(b"filler %0192d\n" % number)
write(b"the end\n")
sys.stdout.flush()
time.sleep(600)
"""
COUNTER = """
import itertools, os, sys, time
for number in itertools.count():
    if os.path.exists(sys.argv[1]):
        print("total", number, flush=True)
        time.sleep(600)
    print("line", number, flush=True)
    time.sleep(0.005)
"""


def rows(*args: str) -> list[Any]:
    return [json.loads(line) for line in synod("events", *args, "--output", "json").splitlines()]


def counts(field: str, *args: str) -> dict[str, float]:
    return {row["labels"].get(field, ""): row["value"] for row in rows(*args, "--by", field)}


def lines(_: list[Machine]) -> None:
    deploy("app", "--no-port", "--env", f"DB_PASSWORD={SECRET}", "--command", sys.executable, "-c", WRITER)
    wait_until("the last line", lambda: try_synod("logs", "app", "--grep", "the end").stdout)

    # The 27 MB that follow the first lines are more than the machine keeps.
    assert counts("service", "app") == {"app": 135_006}
    assert "the first line" in synod("errors", "app")
    assert try_synod("logs", "app", "--since", "1h").stdout.count(b"\n") == 135_006

    def grep(pattern: str) -> bytes:
        return try_synod("logs", "app", "--no-log-prefix", "--grep", pattern).stdout

    assert json.loads(grep("扣款失败"))["end"] == 1
    assert grep("payment declined") == b"payment \x1b[31mdeclined\x1b[0m customer=bob\n"
    assert grep("^gbk") == "gbk 余额\n".encode("gbk")
    assert (grep("^login"), grep(SECRET)) == (b"login with *** customer=bob\n", b"")

    assert counts("customer", "app", "--where", "customer!=") == {"ann": 1, "bob": 2}
    early = try_synod("logs", "app", "--since", "40d", "--grep", "nothing")
    assert early.returncode == 1 and b"retention" in early.stderr, early

    for flags in (["--by", "custmer"], ["--where", "custmer=bob", "--delete", "--yes"], ["--percentile", "99", "--of", "custmer"]):
        assert b"has the field custmer" in try_synod("events", "app", "--grep", "bob", *flags).stderr, flags
    assert b"has the field" not in try_synod("events", "app", "--where", "customer=nobody").stderr
    assert set(counts("kind", "app", "--kind", "all")) == {"log", "error"}

    assert try_synod("events", "app", "--where", "customer=bob", "--delete").returncode == 1
    assert rows("app", "--where", "customer=bob", "--delete", "--yes")[0]["deleted"] == 2
    assert counts("service", "app") == {"app": 135_004}


def requests(_: list[Machine]) -> None:
    Path("500").write_text("a page with an unlucky name")
    deploy("web", "--command", "sh", "-c", f"exec {sys.executable} -m http.server -d {Path.cwd()} $PORT")
    synod("route", "set", "127.0.0.1", "web")
    STOP_AT_EXIT.append(start("proxy", SYNOD, "proxy", "--listen", "127.0.0.1:8080"))
    wait_until("the balancer", lambda: fetch("http://127.0.0.1:8080/")[0] == 200)

    for path in ("/500", "/500", "/%E4%BD%99=1"):
        fetch(f"http://127.0.0.1:8080{path}?token=private")
    seen = ("web", "--kind", "request", "--where", "path!=/")
    wait_until("the requests", lambda: counts("status", *seen), lambda found: found == {"200": 2, "404": 1})

    (missing,) = rows(*seen, "--where", "status>=400")
    assert rows(*seen, "--where", f"path={missing['fields']['path']}") == [missing]
    assert not rows(*seen, "--where", "status=500") and not rows(*seen, "--grep", "private")
    assert counts("endpoint", *seen) == {"/*": 3}
    assert list(counts("release", *seen)) == ["1"]
    assert rows(*seen, "--percentile", "100")[0]["value"] == max(row["fields"]["ms"] for row in rows(*seen))

    last = json.loads(synod("logs", "web", "--access", "--tail", "1", "--output", "json"))
    assert last["status"] == 404 and " status=404 instance=0@w1 " in last["text"], last

    trace = "4bf92f3577b34da6a3ce929d0e0e4736"
    fetch("http://127.0.0.1:8080/500", traceparent=f"00-{trace}-00f067aa0ba902b7-01")
    wait_until("the request of a trace", lambda: counts("path", "--trace", trace.upper()), lambda found: found == {"/500": 1})


def bounds(_: list[Machine]) -> None:
    start = (int(time.time()) // 60 - 10) * 60
    values = [[f"{start + 10 * number}000000000", f"number={number}"] for number in range(13)]
    body = json.dumps({"streams": [{"stream": {"application": "shop", "job": "web"}, "values": values}]}).encode()
    assert fetch(f"http://{NODES[0]}/loki/api/v1/push", body, Content_Type="application/json")[0] == 204

    def between(first: int, last: int) -> list[str]:
        since, until = (time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(start + seconds)) for seconds in (first, last))
        return ["shop", "--since", since, "--until", until]

    assert len(rows(*between(0, 30))) == 3 and sorted(counts("number", *between(0, 30))) == ["0", "1", "2"]
    assert [row["value"] for row in rows(*between(0, 120), "--step=1m")] == [6, 6]
    assert [row["value"] for row in rows(*between(20, 70), "--step=1m")] == [4, 1]


def files(_: list[Machine]) -> None:
    now = str(time.time_ns())
    streams = [{"stream": {"application": name, "job": "web"}, "values": [[now, "paid"]]} for name in ("shop", "shop-admin")]
    assert fetch(f"http://{NODES[0]}/loki/api/v1/push", json.dumps({"streams": streams}).encode(), Content_Type="application/json")[0] == 204

    stored = "synod/s3/object/synod-logs/"
    keys = wait_until("the files", lambda: synod("get", "--prefix", "--keys-only", stored).split(), lambda found: len(found) == 2, 90)
    foreign, own = sorted("/synod-logs/" + key.removeprefix(stored) for key in keys)

    enable_passwords()
    team = add_team("ann")
    synod("role", "grant-application", "ann", "shop", "--inherit")
    pair = pair_in(synod("object", "key", "-ojson", team, env=os.environ | {"SYNOD_USER": ""}))

    def status(method: str, path: str) -> int:
        return s3(pair, method, path, url="http://127.0.0.2:9000")

    listing = "/synod-logs?list-type=2&prefix="
    wait_until("the team's file", lambda: status("GET", own) == 200)
    assert status("GET", listing + "shop%2F") == 200
    refused = [("GET", foreign), ("GET", listing + "shop"), ("GET", listing), ("PUT", own), ("DELETE", own), ("GET", "/synod-logs/shop/other")]
    assert [status(*request) for request in refused] == [403] * len(refused)


def failures(machines: list[Machine]) -> None:
    stop = Path("stop").resolve()
    deploy("app", "--no-port", "--command", sys.executable, "-c", COUNTER, str(stop))

    def stored_by(machine: Machine) -> int:
        page = fetch(f"http://{machine.address}:2379/metrics")[1].decode()
        return int(page.split('synod_events_stored_total{kind="log"} ')[1].split()[0])

    def receiver() -> Machine:
        before = [stored_by(machine) for machine in machines]
        found: list[Machine] = wait_until("a batch", lambda: [m for m, count in zip(machines, before, strict=True) if stored_by(m) > count])
        return found[0]

    # A paused node leaves a batch in doubt, and then dies without having read it.
    for is_paused in (False, True):
        victim = receiver()
        other = next(machine for machine in machines if machine is not victim)
        victim.node.send_signal(signal.SIGSTOP if is_paused else signal.SIGKILL)

        before = sum(stored_by(machine) for machine in machines if machine is not victim)
        wait_until("another node to take over", lambda gone=victim, count=before: sum(stored_by(m) for m in machines if m is not gone) > count)  # type: ignore[misc]
        partial = try_synod("logs", "app", "--tail", "1", "--endpoints", f"{other.address}:2379")
        assert partial.stdout and f"{victim.name} does not answer".encode() in partial.stderr, partial
        refused = try_synod("events", "app", "--delete", "--yes", "--endpoints", f"{other.address}:2379")
        assert refused.returncode == 1 and b"nothing was deleted" in refused.stderr, refused

        victim.node.kill()
        victim.node.wait()
        victim.boot()
        wait_until("its return", lambda: not try_synod("logs", "app", "--tail", "1").stderr)

    stop.touch()
    total = int(wait_until("the total", lambda: synod("logs", "app", "--grep", "total")).split()[-1])
    expected = [f"line {number}" for number in range(total)]

    def all_lines() -> list[str]:
        return synod("logs", "app", "--no-log-prefix", "--grep", "^line").splitlines()

    wait_until("each line once", lambda: all_lines() == expected)

    # Within 30 s, the object store has them.
    def is_uploaded(machine: Machine) -> bool:
        page = fetch(f"http://{machine.address}:2379/metrics")[1].decode()
        return all(f'synod_events_bytes{{state="{state}"}} 0\n' in page for state in ("unsealed", "sealed"))

    wait_until("the uploads", lambda: all(map(is_uploaded, machines)), seconds=30)
    machines[0].node.kill()
    machines[0].node.wait()
    shutil.rmtree(Path("n1.synod"))
    wait_until("the lines of a lost disk", lambda: all_lines() == expected)

    machines[1].node.kill()
    status, body = fetch(f"http://{NODES[2]}/synod/event/query?query=%7B%7D&limit=5")
    answer = json.loads(body)
    assert status == 200 and answer["page"]["events"] and {"n1", "n2"} <= {gap.get("node") for gap in answer["gaps"]}, answer

    for command in (("logs", "app", "--tail=1"), ("logs", "--tail=1"), ("events", "app", "--count")):
        alone = try_synod(*command, "--endpoints", NODES[2])
        assert alone.returncode == 0 and alone.stdout and b"quorum" in alone.stderr, alone


def test() -> None:
    machines = start_cluster(3)
    start_worker("w1")
    {"lines": lines, "requests": requests, "bounds": bounds, "files": files, "failures": failures}[sys.argv[3]](machines)


main(test)

"""Runs commands and a terminal in tasks with `synod job exec`, as users with different rights."""

## needs: peers/deb/etcd-client
## test: exec_needs_the_right_to_change_the_job_and_is_audited

import json
import os
import pty
import random
import re
import select
import signal
import subprocess
import termios
import urllib.parse
from pathlib import Path

from scenarios.harness.base import SYNOD, main, start_cluster, synod
from scenarios.monitoring.client import NODES, deploy, etcdctl, fetch, start_worker, try_synod, wait_until


def test() -> None:
    start_cluster(3)
    first_worker = start_worker("w1")
    deploy("box", "--no-port", "--env", "COLOR=red", "--command", "sleep", "600")
    done = try_synod("job", "exec", "box", "--", "sh", "-c", "echo $COLOR $SYNOD_JOB; pwd >&2; exit 7")
    assert (done.returncode, done.stdout) == (7, b"red box\n") and done.stderr.endswith(b"/work\n"), done
    data = random.randbytes(1 << 20)
    assert try_synod("job", "exec", "box", "--", "cat", stdin=data).stdout == data
    assert try_synod("job", "exec", "box", "--", "no-such-program").returncode == 127
    assert b"not running" in try_synod("job", "exec", "box", "--task", "5").stderr

    master, slave = pty.openpty()
    termios.tcsetwinsize(slave, (30, 100))
    client = subprocess.Popen([SYNOD, "job", "exec", "box"], stdin=slave, stdout=slave, stderr=slave)
    screen = ""

    def type_and_read(keys: str, pattern: str) -> str:
        def read() -> str:
            nonlocal screen
            while select.select([master], [], [], 0)[0]:
                screen += os.read(master, 4096).decode()
            return screen

        os.write(master, keys.encode())
        return str(re.findall(pattern, wait_until(pattern, read, lambda text: re.search(pattern, text)))[0])

    type_and_read("", r"[$#] $")
    type_and_read("stty size\n", "30 100")
    termios.tcsetwinsize(slave, (40, 120))
    client.send_signal(signal.SIGWINCH)
    type_and_read("sh -c 'until stty size | grep 120; do sleep 0.1; done; exec sleep 600'\n", "40 120")
    process = Path("/proc", type_and_read("\x03", r"\^C") and type_and_read("echo pid=$$.\n", r"pid=(\d+)\."))
    client.kill()
    wait_until("the hangup", lambda: not process.exists())
    synod("job", "stop", "box")
    first_worker.send_signal(signal.SIGINT)

    for user, right in (("writer", "readwrite"), ("reader", "read")):
        etcdctl("user", "add", f"{user}:{user}")
        etcdctl("role", "add", user)
        etcdctl("role", "grant-permission", user, right, "synod/job/", "--prefix")
        etcdctl("user", "grant-role", user, user)
    etcdctl("user", "add", "root:root")
    etcdctl("auth", "enable")
    writer, worker = ["--user", "writer:writer"], "127.0.0.1:2391"
    start_worker("w2", *writer, port=2391)
    synod("job", "run", "--name", "safe", "--detach", *writer, "--cores", "0.01", "--command", "sleep", "600")
    wait_until("a command", lambda: try_synod("job", "exec", "safe", *writer, "--", "echo", "hi").stdout == b"hi\n")
    denied = try_synod("job", "exec", "safe", "--user", "reader:reader", "--", "echo", "hi")
    assert denied.returncode != 0 and b"permission denied" in denied.stderr and not denied.stdout, denied
    audit = "".join(log.read_text() for log in Path().glob("n?.log"))
    assert re.search(r'event="?exec"? .*user="?writer.*echo', audit), audit[-3000:]
    assert "exec_started" in Path("w2.log").read_text()

    # A team reaches neither another application's job, nor one that it could not deploy itself.
    root, team = ["--user", "root:root"], ["--user", "team:team"]
    etcdctl(*root, "user", "add", "team:team")
    etcdctl(*root, "role", "add", "team")
    etcdctl(*root, "user", "grant-role", "team", "team")
    synod("role", "grant-application", "team", "shop", *root)
    deploy("shop-own", "--application", "shop", "--no-port", *root, "--command", "sleep", "600")
    for job in ("safe", "shop-own"):
        assert try_synod("job", "exec", job, *team, "--", "true").returncode != 0, job
    as_team = {"Authorization": "Basic dGVhbTp0ZWFt"}
    statuses = [fetch(f"http://{NODES[0]}/synod/job/archive?job={job}", None, **as_team)[0] for job in ("safe", "shop-own")]
    assert statuses == [403, 200], statuses
    synod("role", "grant-application", "team", "shop", "--unconfined", *root)
    wait_until("the team's command", lambda: try_synod("job", "exec", "shop-own", *team, "--", "true").returncode == 0)

    # A ticket starts one command once, and a ticket for output starts none.
    [name] = (path.name for path in Path("w2/jobs").glob("safe.*"))
    request = json.dumps({"run": name, "command": ["true"]})
    basic = {"Authorization": "Basic d3JpdGVyOndyaXRlcg=="}
    ticket = fetch(f"http://{NODES[0]}/synod/job/exec-ticket", request.encode(), **basic)[1]
    for_output = fetch(f"http://{NODES[0]}/synod/job/ticket?" + urllib.parse.urlencode({"task": request}), None, **basic)[1]

    def use(request: str, ticket: bytes) -> int:
        return fetch(f"http://{worker}/synod/job/exec?" + urllib.parse.urlencode({"request": request, "ticket": ticket}), b"")[0]

    assert fetch(f"http://{NODES[0]}/synod/job/exec-ticket", request.encode(), **as_team)[0] == 403
    attempts = [(request, b""), (request, for_output), (request.replace("true", "id"), ticket), (request, ticket), (request, ticket)]
    assert (statuses := [use(*attempt) for attempt in attempts]) == [401, 401, 401, 200, 401], statuses


main(test)

"""first_lines.py SYNOD PEERS: a starved queue and a missing standby, whose causes must be the first lines of a chat and of `synod explain`."""

## needs: nft peers/deb/runc
## test: chat_and_explain_begin_with_the_cause

import contextlib
import http.client
import json
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

from scenarios.harness.base import SYNOD, get, main, run, start, start_cluster, synod, wait_for
from scenarios.harness.judge import REFERENCE, build_images
from scenarios.incidents.silent_site import SITE
from scenarios.incidents.site import Chat

ARCHIVES = build_images("app", "postgres", "redis")
BALANCER = "198.18.0.1:8080"
PASSWORD = "not-a-secret"

WORKER = """
import redis, time
broker = redis.Redis("redis")
while True:
    broker.brpop("celery", 1)
    time.sleep(1)
"""
ORDER = f"""import psycopg
with psycopg.connect('host=db user=postgres password={PASSWORD}') as db:
    db.execute('CREATE TABLE IF NOT EXISTS orders (id int); INSERT INTO orders VALUES (1)')"""
PROJECTS: dict[str, dict[str, dict[str, Any]]] = {
    "mail": {
        "worker": {"image": "reference/app:1", "command": ["python3", "-c", WORKER]},
        "redis": {"image": "reference/redis:1", "command": ["redis-server", "--protected-mode", "no"]},
    },
    "shop": {
        "web": {
            "image": "reference/app:1",
            "command": ["python3", "-c", SITE],
            "environment": {"WORK": ORDER},
            "x-synod": {"hosts": ["shop.example"], "port": 8000},
        },
        "db": {"image": "reference/postgres:1", "environment": {"POSTGRES_PASSWORD": PASSWORD}, "volumes": ["data:/var/lib/postgresql/data"]},
    },
}


def shell(service: str, command: str) -> str:
    return synod("job", "exec", service, "--", "sh", "-c", command, input="")


def visit() -> None:
    following = threading.Timer(0.7, visit)
    following.daemon = True
    following.start()

    connection = http.client.HTTPConnection(BALANCER, timeout=5)
    with contextlib.suppress(OSError, http.client.HTTPException), contextlib.closing(connection):
        connection.request("GET", "/buy", headers={"Host": "shop.example"})
        connection.getresponse().read()


def deploy(name: str) -> None:
    common = {"pull_policy": "never", "restart": "always"}
    project = {"name": name, "services": {key: common | service for key, service in PROJECTS[name].items()}, "volumes": {"data": {}}}
    Path(name).mkdir()
    Path(name, "compose.yaml").write_text(json.dumps(project))
    synod("deploy", "compose.yaml", "--min-healthy-time=1s", cwd=name)


def test() -> None:
    [machine] = start_cluster(1, "--jobs", "--job-offer=cores=16,memory=32GiB", is_apart=True)
    start("balancer", *machine.enter, SYNOD, "proxy", f"--listen={BALANCER}")
    run(sys.executable, REFERENCE / "push.py", f"{machine.address}:9000", *ARCHIVES, input=synod("object", "key", "--output=json"))
    with ThreadPoolExecutor(len(PROJECTS)) as pool:
        list(pool.map(deploy, PROJECTS))

    wait_for("the shop", lambda: [get(BALANCER, "/buy", "shop.example")], 90)
    visit()

    # The diagnosis needs to know the usual requests.
    time.sleep(100)
    chat = Chat()
    chat.add("chat", "--format=slack")

    def first_lines(words: str) -> list[str]:
        lines = (json.loads(body)["text"].splitlines()[0] for body in list(chat.inbox))
        return [line for line in lines if words in line]

    shell("mail-redis", "redis-cli RPUSH celery $(seq 900)")
    shell("shop-db", "psql -U postgres -c \"ALTER SYSTEM SET synchronous_standby_names = 'absent'\" -c 'SELECT pg_reload_conf()'")
    began = time.monotonic()

    try:
        for cause in ("commits wait for a synchronous standby", "a queue of mail-redis (celery) has a backlog"):
            [line, *_] = wait_for(cause, partial(first_lines, cause), 180)
            assert "Suspected cause: " in line, line
            print(f"after {time.monotonic() - began:.0f} s: {line}")
    finally:
        report = synod("explain", check=False)
        print(report, *(json.loads(body)["text"] for body in chat.inbox), sep="\n")

    assert report.startswith("Suspected cause: ") and "synod scale mail/worker 2" in report, report

    shell("mail-redis", "redis-cli DEL celery")
    wait_for("the end of the backlog", lambda: [line for line in first_lines("Resolved") if "mail-worker" in line], 120)


main(test)

"""scenarios.incidents.night SYNOD PEERS: faults and errors that hardly any request shows. They run side by side, because each takes minutes."""

## test: failing_orders_a_hung_worker_a_full_disk_and_a_new_exception_are_reported_at_night

import contextlib
import json
import threading
import time
from pathlib import Path
from typing import Any

from scenarios.harness.base import SYNOD, get, main, run, start, start_cluster, synod, wait_for
from scenarios.harness.cases import attempt, paste
from scenarios.harness.users import add_team, enable_passwords
from scenarios.incidents.site import SMALL, Chat, deploy_site

ORDER_SECONDS = 70
#: A worker's baseline takes nine rounds of 10 s.
BASELINE_SECONDS = 110
HANG_SECONDS = 60


def visit(application: str, path: str) -> None:
    with contextlib.suppress(AssertionError):
        get("127.0.0.1:8080", path, f"{application}.example")


def place_orders() -> None:
    while True:
        visit("shop", "/order")
        time.sleep(ORDER_SECONDS)


def errors(application: str, *options: str) -> list[Any]:
    return [json.loads(line) for line in synod("errors", application, "--output=json", *options).splitlines()]


def check_hung_worker(began: float) -> None:
    time.sleep(max(0, began + BASELINE_SECONDS - time.monotonic()))
    Path("hang").touch()
    said = wait_for("the doubt", lambda: "mail-worker logs 0.0 lines" in (text := synod("explain")) and text, HANG_SECONDS)
    assert "All is well" not in str(said), said
    Path("hang").unlink()
    wait_for("the worker's return", lambda: "mail-worker" not in synod("explain"))


def check_disk_of_volumes(chat: Chat, volumes: Path) -> None:
    run("fallocate", "-l", "15M", volumes / "filler")
    assert "of 16 MiB are free" in chat.wait("volume disk full/", "volumes is nearly full", 120).text
    (volumes / "filler").unlink()
    chat.wait("volume disk full/", "Resolved", 120)


def check_life_of_an_error(chat: Chat, team: str) -> None:
    notice = chat.wait("error/blog-web/", "KeyError", 300)
    [error] = errors("blog")
    assert error["state"] == "new", error
    assert not attempt("errors", "blog", "--ignore", error["id"], team)[0]
    assert not attempt("errors", "blog", "--ignore", "0badcafe")[0]
    assert paste(notice.text, "errors") == 2
    assert errors("blog")[0]["state"] == "ignored"
    synod("errors", "blog", "--unignore", error["id"])
    assert errors("blog")[0]["state"] == "new"
    synod("errors", "shop", "--ignore", errors("shop", team)[0]["id"], team)


def test() -> None:
    volumes = Path("n1.synod/jobs/volumes").resolve()
    volumes.mkdir(parents=True)
    run("mount", "-t", "tmpfs", "-o", "size=16M", "volumes", volumes)
    start_cluster(1, "--jobs", "--bcrypt-cost=4", "--open-metrics", "--job-offer=cores=4,memory=4GiB", is_apart=True)
    work = f"while sleep 0.3; do test -e {Path.cwd()}/hang || echo sent a mail; done"
    synod("deploy", "worker", *SMALL, "--application=mail", "--no-port", "--volume=spool:data", "--command", "sh", "-c", work)
    began, chat = time.monotonic(), Chat()
    chat.add("ops")
    for application in ("shop", "blog"):
        deploy_site(application)
        Path(f"{application}.broken").touch()
    team = add_team("team")
    synod("role", "grant-application", "team", "shop")
    enable_passwords()
    start("balancer", SYNOD, "proxy", "--public-listen=127.0.0.1:80")
    wait_for("the probes", lambda: "Probed 2 routes" in synod("explain"))
    visit("blog", "/order")
    threading.Thread(target=place_orders, daemon=True).start()

    check_hung_worker(began)
    check_disk_of_volumes(chat, volumes)
    assert "KeyError" in chat.wait("job/shop-web", "the 5xx share of shop-web", 400).text
    assert "All is well" not in synod("explain")
    check_life_of_an_error(chat, team)
    subjects = [one.subject.rsplit("/", one.subject.count("/") - 1)[0] for one in chat.about("job/") + chat.about("error/")]
    assert subjects == ["job/shop-web", "error/blog-web"], chat.about("")


main(test)

"""scenarios.incidents.records SYNOD PEERS: two harms overlap while a web server logs 404s and the leader dies. Each
makes one message, one resolution after its end, and one record."""

## test: each_harm_is_notified_once_and_recorded_through_a_change_of_leader

import contextlib
import http.client
import json
import threading
import time
from pathlib import Path
from typing import Any

from scenarios.harness.base import SYNOD, get, main, start, start_cluster, synod, wait_for
from scenarios.harness.cases import attempt
from scenarios.harness.users import add_team, enable_passwords
from scenarios.incidents.site import SMALL, Chat, deploy_site

NOT_FOUND = '[error] 29#29: *7 open() "/srv/.env" failed (2: No such file or directory), client: 10.0.0.1'
#: Logged errors are new only after a service has been observed for a minute.
OBSERVED_SECONDS = 70


def deploy_logger(application: str, line: str) -> None:
    """Deploys a worker that logs every 3 s: `line` while its application's file exists, and otherwise a success."""
    script = f'while sleep 3; do if [ -e {Path.cwd()}/{application}.broken ]; then echo "$LINE" >&2; else echo sent; fi; done'
    synod("deploy", "worker", *SMALL, f"--application={application}", "--no-port", f"--env=LINE={line}", "--command", "sh", "-c", script)


def visit() -> None:
    while True:
        with contextlib.suppress(OSError, AssertionError, http.client.HTTPException):
            get("127.0.0.1:8080", "/order", "shop.example")
        time.sleep(0.5)


def records(*options: str) -> dict[str, Any]:
    """Returns the incidents of applications. A busy host may cause others."""
    listed = [one for one in map(json.loads, synod("incidents", "--output=json", *options).splitlines()) if one["application"]]
    by_application = {one["application"]: one for one in listed}
    assert len(by_application) == len(listed), listed
    return by_application


def check_the_morning_after(team: str, reader: str) -> None:
    shop = wait_for("the record's end", lambda: records()["shop"]["until_ms"] and records()["shop"])
    assert (shop["state"], shop["origin"], shop["harms"]) == ("resolved", "shop-web", ["job/shop-web"]), shop
    assert records()["mail"]["state"] == "open" and records().keys() == {"shop", "mail"}, records()
    print(synod("incidents"), synod("incidents", shop["id"]), synod("explain"), sep="\n")
    assert "KeyError" in synod("incidents", shop["id"]) and shop["title"] in synod("explain").split("In the last day")[1]
    assert records("--since=0s").keys() == {"mail"} and records("-p", "shop").keys() == {"shop"}

    own = synod("incidents", team) + synod("incidents", shop["id"], team) + synod("explain", team)
    assert "KeyError" in own and "mail" not in own and "TIME" not in own, own
    is_shown, said = attempt("incidents", records()["mail"]["id"], team)
    assert not is_shown and "no incident" in said, said
    assert records(reader).keys() == {"shop", "mail"} and "KeyError" not in json.dumps(records(reader))

    Path("compose.yaml").write_text(json.dumps({"name": "mail", "services": {"worker": {"image": "mail"}}}))
    for command in (["explain", "service"], ["status"]):
        assert "mail-worker has an incident" in synod(*command, "worker")
    Path("compose.yaml").write_text(json.dumps({"name": "shop", "services": {"web": {"image": "shop"}}}))
    assert json.loads(synod("top", "web", "--output=json", team))["instances"]


def test() -> None:
    machines = start_cluster(3, "--jobs", "--heal=false", "--bcrypt-cost=4", "--open-metrics", "--job-offer=cores=4,memory=4GiB", is_apart=True)
    deploy_logger("mail", "ERROR cannot send the receipt")
    deploy_logger("static", NOT_FOUND)
    deploy_site("shop")
    began, chat = time.monotonic(), Chat()
    chat.add("ops")
    team, reader = add_team("team"), add_team("reader")
    synod("role", "grant-application", "team", "shop")
    synod("role", "grant-permission", "reader", "read", "synod/api/metrics")
    enable_passwords()
    start("balancer", SYNOD, "proxy")
    threading.Thread(target=visit, daemon=True).start()
    time.sleep(max(0, began + OBSERVED_SECONDS - time.monotonic()))

    for application in ("mail", "static", "shop"):
        Path(f"{application}.broken").touch()
    chat.wait("job/shop-web", "KeyError", 120)
    chat.wait("job/mail-worker", "cannot send the receipt", 120)
    wait_for("the ledger", lambda: "mail-worker" in synod("notify", "list", "--output=json"))
    before = wait_for("the records", lambda: records() if len(records()) == 2 else None)

    [leader] = [one for one in machines if f"{one.name} leads" in synod("explain")]
    leader.crash()
    time.sleep(20)
    assert not [one for one in chat.about("job/") if one.title.startswith(("Resolved", "Closed"))], chat.about("")
    Path("shop.broken").unlink()
    chat.wait("job/shop-web", "Resolved", 150)
    assert {name: one["id"] for name, one in records().items()} == {name: one["id"] for name, one in before.items()}
    check_the_morning_after(team, reader)

    assert len(chat.about("job/mail-worker")) == 1, chat.about("")
    Path("mail.broken").unlink()
    # A worker's error must stay away for 150 s.
    chat.wait("job/mail-worker", "Resolved", 240)
    news = sorted(one.subject for one in chat.about("job/") if not one.title.startswith(("Update", "Resolved")))
    assert news == ["job/mail-worker", "job/shop-web"] and len(chat.about("job/")) <= 5, chat.about("")

    for machine in machines[1:]:
        machine.node.kill()
    assert records().keys() == {"shop", "mail"}
    wait_for("the diagnosis", lambda: "quorum" in synod("explain"))
    for machine in machines[1:]:
        machine.boot()


main(test)

"""scenarios.teams.history SYNOD PEERS [CASE...]: two users change an application, and each change has its author."""

## needs: peers/deb/busybox-static peers/deb/runc
## test: each_change_of_an_application_has_its_author

import json
import os
from pathlib import Path
from typing import Any

from scenarios.harness.base import SYNOD, key_pair, main, start, start_cluster, synod, wait_for
from scenarios.harness.boxes import box, check, push_box, serve
from scenarios.harness.cases import attempt, run_cases
from scenarios.harness.users import add_team, enable_passwords
from scenarios.teams.routes import USER

SECRET = "hunter2"


def say(user: str, line: str) -> str:
    has_succeeded, said = attempt(*line.split(), stdin=SECRET, SYNOD_USER=f"{user}:{user}")
    assert has_succeeded, (line, said)
    return " ".join(said.split())


def objects(user: str, *args: str) -> list[Any]:
    printed = synod(*args, "--output=json", env=os.environ | {"SYNOD_USER": f"{user}:{user}"})
    return [json.loads(line) for line in printed.splitlines()]


def history(user: str = "ann") -> list[Any]:
    return objects(user, "history", "--tail=1000")


def deploy(user: str, *hosts: str, **options: object) -> str:
    script = 'test -z "$BROKEN" || exit 1; mkdir -p /tmp/www; echo hello > /tmp/www/index.html; ' + serve("/tmp/www")
    web = box(script, image="box:1", pull_policy="never", healthcheck=check("true"))
    site = {"port": 80, "hosts": ["shop.test", *hosts]} | options
    Path("compose.yaml").write_text(json.dumps({"name": "shop", "services": {"web": web | {"x-synod": site}}}))
    return say(user, "deploy compose.yaml --min-healthy-time=1s")


def recorded(user: str, line: str, summary: str) -> None:
    known = len(history())
    say(user, line)
    wait_for(f"the entry for {line}", lambda: any(summary in entry["summary"] for entry in history()[known:]))
    assert {entry["by"] for entry in history()[known:]} == {user}, history()[known:]


def authors() -> None:
    recorded("bob", "scale web=2", "shop-web was scaled")
    assert history()[-1]["details"] == ["instances: 1 -> 2"]
    recorded("ann", f"env web DB_PASSWORD={SECRET}", "shop-web was changed")
    recorded("bob", "restart web", "shop-web was restarted")
    recorded("ann", "exec web true", "a command in shop-web/")
    recorded("bob", "secret set token", "secret token was added")
    recorded("ann", "secret remove token", "secret token was removed")
    recorded("bob", "stop web", "shop-web was stopped")

    assert "shop/web was stopped by bob" in say("ann", "releases web")
    said = deploy("ann")
    assert "although it was stopped by bob" in said and "replaces a change by bob" in said, said

    assert any("SecretWrite" in line and "bob" in line for line in Path("n1.log").read_text().splitlines())
    assert SECRET not in synod("get", "--prefix", "synod/keyring/history/")
    assert not attempt("put", "synod/keyring/history/entry/shop/change/0-0", "{}")[0]
    assert not history("eve")
    print(synod("history"))


def routes() -> None:
    logged = len(Path("n1.log").read_text())
    recorded("bob", "route set old.test shop-web --rate-limit=10/h --strip --probe=off", "route old.test was added")
    recorded("root", "route set old.test shop-web --rate-limit=20/h", "route old.test was changed")
    assert history()[-1]["details"] == ["rate_limit: 10/h -> 20/h"]
    recorded("bob", "route set old.test shop-web --unset=strip,probe", "route old.test was changed")
    assert history()[-1]["details"] == ["probe: removed (was off)", "strip: removed (was true)"]
    say("bob", "route list")
    recorded("ann", "route remove old.test", "route old.test was removed")

    log = Path("n1.log").read_text()[logged:]
    assert "PermissionDenied" not in log, log


def widening() -> None:
    deploy("ann", "old.test")
    deploy("ann", basic_auth=[USER.replace("$", "$$")])
    said = say("bob", "release diff")
    assert "ann:(hidden)" in said and USER not in said, said

    said = say("bob", "rollback")
    assert "--widen-access" in said and "old.test" not in synod("route", "list"), said
    recorded("bob", said.split("narrower access; `synod ")[1].split("`")[0], "route old.test was added")


def next_owner() -> None:
    def incidents(user: str) -> list[Any]:
        return [incident for incident in objects(user, "incidents") if incident["application"] == "shop"]

    assert not attempt("env", "web", "BROKEN=1")[0]
    wait_for("the incident", lambda: incidents("ann"), 90)

    say("bob", "application remove shop --volumes --yes")
    assert [entry["by"] for entry in history("root")] == ["bob"]

    synod("role", "grant-application", "eve", "shop", "--image=box", "--host=shop.test")
    deploy("eve")
    assert {entry["by"] for entry in history("eve")} == {"eve"}
    assert incidents("root") and not incidents("eve")
    assert "by ann" not in say("eve", "explain --changes")


def forget() -> None:
    assert "stop it first" in attempt("application", "forget", "shop")[1]
    say("root", "stop shop")
    assert not attempt("application", "forget", "shop", SYNOD_USER="ann:ann")[0]

    wait_for("the deletion", lambda: attempt("application", "forget", "shop")[0])
    assert "shop" not in synod("get", "--prefix", "synod/release/shop/")
    assert [entry["summary"] for entry in history("root")] == ["application shop was removed"]


def test() -> None:
    [node] = start_cluster(1, "--jobs", "--job-offer=cores=4,memory=8GiB", "--bcrypt-cost=4", is_apart=True)
    push_box(f"{node.address}:9000", key_pair())
    enable_passwords()
    shop = ["shop", "--image=box", "--host=shop.test", "--host=old.test"]
    for user, grant in (("ann", shop), ("bob", shop), ("eve", ["blog"])):
        add_team(user)
        synod("role", "grant-application", user, *grant)

    start("balancer", SYNOD, "proxy", "--public-listen=127.0.0.1:80")
    deploy("ann")
    run_cases(authors, routes, widening, next_owner, forget)


if __name__ == "__main__":
    main(test)

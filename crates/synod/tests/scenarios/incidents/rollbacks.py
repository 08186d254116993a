"""rollbacks.py SYNOD PEERS: two releases are worse. Synod rolls back the one without a migration, while its leader dies.

The verdicts take four minutes. Meanwhile, the advice of forecasts and of `doctor --what-if` is followed.
"""

## needs: nft peers/deb/runc
## test: worse_release_is_rolled_back_once_unless_it_has_migrated

import http.client
import json
import re
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

from scenarios.harness.base import SYNOD, Machine, get, key_pair, main, run, start, start_cluster, synod, wait_for
from scenarios.harness.boxes import IDLE, Service, after, box, check, push_box, serve
from scenarios.harness.cases import attempt, paste, run_cases
from scenarios.harness.users import add_team, enable_passwords
from scenarios.incidents.remedies import await_slowly, objects, outcomes
from scenarios.incidents.site import Chat

BALANCER = "127.0.1.1"
BASELINE_SECONDS = 75
#: `sort` keeps all that it reads.
LEAK = "while :; do head -c 200000 /dev/zero | tr '\\0' x; echo; sleep 1; done | sort"
VOLUME_DISK = Path("n1.synod/jobs/volumes")
IS_OPEN = threading.Event()


def deploy(name: str, services: dict[str, Service], **rest: Any) -> None:
    common = {"image": "box:1", "pull_policy": "never", "stop_grace_period": "1s"}
    project = {"name": name, "services": {key: common | service for key, service in services.items()}, **rest}
    Path(name).mkdir(exist_ok=True)
    Path(name, "compose.yaml").write_text(json.dumps(project))
    synod("deploy", "--min-healthy-time=1s", cwd=name)


def deploy_sites(status: str) -> None:
    """`shop` changes only its code. `blog` also runs a migration."""
    program = rf'#!/bin/sh\nprintf "Status: {status}\\r\\nContent-Length: 0\\r\\n\\r\\n"\n'
    # A slow start leaves time to kill the leader during the rollback.
    script = f"sleep 3; mkdir -p /www/cgi-bin; printf '{program}' >/www/cgi-bin/page; chmod +x /www/cgi-bin/page; {serve('/www')}"

    def web(name: str) -> Service:
        extension = {"hosts": [f"{name}.example"], "port": 80, "remedies": ["worse_release"]}
        return box(script, healthcheck=check("test -x /www/cgi-bin/page")) | {"x-synod": extension}

    migrate = box(f"echo {status}", restart="no")
    blog = {"migrate": migrate, "web": web("blog") | {"depends_on": after(migrate="completed_successfully")}}
    with ThreadPoolExecutor(2) as pool:
        list(pool.map(deploy, ["blog", "shop"], [blog, {"web": web("shop")}]))


def deploy_store(volume: dict[str, Any]) -> None:
    services = {"files": box(f"date >/data/started; {IDLE}", "data:/data"), "leak": box(LEAK, mem_limit="96m")}
    deploy("store", services, volumes={"data": volume})


def ask(name: str) -> bool:
    return get(f"{BALANCER}:80", "/cgi-bin/page", f"{name}.example") == ""


def visit(name: str) -> None:
    while IS_OPEN.wait():
        with suppress(AssertionError, OSError, http.client.HTTPException):
            ask(name)
        time.sleep(0.2)


def releases(name: str) -> list[Any]:
    return objects("release", "list", "-p", name)


def is_worse(name: str) -> bool:
    verdict = releases(name)[0]["verdict"]
    return bool(verdict and verdict["result"] == "worse")


def what_if_advice_works() -> None:
    def fixes() -> str:
        [report] = objects("doctor", "--what-if")
        return "\n".join(fix for machine in report["machines"] for fix in machine["fixes"])

    print(synod("doctor", "--what-if"))
    assert "`synod backup create`" in fixes()

    # This cluster has no bucket of its own, so the command asks for a target.
    assert "add `--to TARGET --key-file FILE`" in attempt("backup", "create")[1]
    synod("backup", "key", "backup.key")
    synod("backup", "create", "--to", "backups", "--key-file", "backup.key")
    wait_for("the backup to count", lambda: "backup create" not in fixes())

    setting = re.search(r"add `x-synod: (\{[^`]*)` to the volume store_data/0", fixes())
    assert setting, fixes()
    deploy_store({"x-synod": json.loads(re.sub(r"\w+", r'"\g<0>"', setting[1]))})
    await_slowly("a standby that takes over", lambda: "store_data" not in fixes(), 90)

    assert paste(fixes(), "scale store/leak") == 1
    await_slowly("a second instance", lambda: "store-leak" not in fixes(), 30)
    print(synod("doctor", "--what-if"))


def forecast_advice_works() -> None:
    def first_instance() -> list[Any]:
        return [found for found in objects("application", "forecasts", "store") if found["name"].startswith("0@")]

    await_slowly("a forecast", first_instance, 300)
    [forecast] = first_instance()
    print(synod("application", "forecasts"))
    assert objects("application", "forecasts", "--user=ann:ann") == []

    assert paste(forecast["advice"]) == 1
    await_slowly("the forecast's end", lambda: not first_instance(), 30)


def filling_disk_of_volumes_is_announced() -> None:
    await_slowly("its forecast", lambda: "The disk of the volumes on n1 will be full" in synod("application", "forecasts"), 120)
    [forecast] = [found for found in objects("application", "forecasts") if found["resource"] == "volume_disk"]
    print(forecast["summary"])
    assert paste(forecast["advice"]) == 1

    # `SynodDiskFillsUp` joins this series with the members' own.
    watched = 'synod_host_disk_bytes and on (cluster, node) label_replace(synod_forecast_watched_disk, "node", "$1", "name", "(.*)")'
    said = synod("monitor", "query", watched)
    assert all(f'node="{node}"' in said for node in ("n1", "n2", "n3")), said


def team_cannot_pause() -> None:
    for option in ("--pause", "--resume"):
        has_succeeded, said = attempt("application", "remedies", option, SYNOD_USER="ann:ann")
        assert not has_succeeded and "applies to all applications" in said, said

    said = attempt("application", "remedies", SYNOD_USER="ann:ann")[1]
    assert "remedies were paused at" in said and "root" not in said, said

    [report] = objects("doctor", "--what-if", "--user=ann:ann")
    assert "shop-web" in str(report) and "blog" not in str(report) and "store" not in str(report), report


def pause_holds_the_rollback() -> None:
    await_slowly("both verdicts", lambda: is_worse("shop") and is_worse("blog"), 330)
    time.sleep(10)
    assert outcomes("shop") == [] and len(releases("shop")) == 2


def rollback_outlives_its_leader(machines: list[Machine], chat: Chat) -> None:
    said = synod("explain", "--output=json", check=False)
    [leader] = [machine for machine in machines if f" {machine.name} leads" in said]

    synod("application", "remedies", "--resume")
    wait_for("the remedy", lambda: outcomes("shop") == ["running"])
    print("at the kill:", synod("release", "list", "-p", "shop"), sep="\n")
    leader.crash()
    wait_for("the repaired page", partial(ask, "shop"), 60)

    await_slowly("the outcome", lambda: outcomes("shop") != ["running"], 330)
    assert outcomes("shop") == ["helped"] and len(releases("shop")) == 3, releases("shop")
    chat.wait("remedy/shop-web", "it is as good as before", 40)
    assert len(chat.about("remedy/")) == 1
    print(synod("history", "shop"), synod("application", "remedies"), sep="\n")


def team_sees_only_its_remedies() -> None:
    assert len(objects("application", "remedies", "shop", "--user=ann:ann")) == 1
    assert objects("application", "remedies", "blog", "--user=bob:bob") == []
    assert "Release 2" not in attempt("application", "remedies", "shop", "--user=bob:bob")[1]

    assert len(objects("application", "remedies", "--user=ann:ann")) == 1
    assert objects("application", "remedies", "--user=bob:bob") == []


def test() -> None:
    VOLUME_DISK.mkdir(parents=True)
    run("mount", "-t", "tmpfs", "-o", "size=512m", "tmpfs", VOLUME_DISK)
    machines = start_cluster(3, "--jobs", "--job-offer=cores=8,memory=2GiB", "--bcrypt-cost=4", is_apart=True, has_ids=True)
    push_box(f"{machines[0].address}:9000", key_pair())
    enable_passwords()
    for user, application in (("ann", "shop"), ("bob", "blog")):
        add_team(user)
        synod("role", "grant-application", user, application)

    start("balancer", SYNOD, "proxy", f"--listen={BALANCER}:8080", f"--public-listen={BALANCER}:80", f"--pages={BALANCER}:8404", f"--dns={BALANCER}:8600")
    chat = Chat()
    chat.add("chat")

    deploy_sites("200 OK")
    IS_OPEN.set()
    for name in ("shop", "blog"):
        wait_for(name, partial(ask, name))
        threading.Thread(target=visit, args=[name], daemon=True).start()
    baseline_end = time.monotonic() + BASELINE_SECONDS
    deploy_store({})
    start("filler", "sh", "-c", f"for _ in $(seq 480); do head -c 700000 /dev/zero; sleep 1; done >{VOLUME_DISK}/filler")
    time.sleep(max(0, baseline_end - time.monotonic()))

    # As on a quiet site, no request shows the defect while the update could still be rolled back.
    IS_OPEN.clear()
    deploy_sites("500 Internal Server Error")
    IS_OPEN.set()
    synod("application", "remedies", "--pause")

    def rollback() -> None:
        rollback_outlives_its_leader(machines, chat)

    def migration_stays() -> None:
        assert is_worse("blog") and outcomes("blog") == [] and len(releases("blog")) == 2

    meanwhile = [team_cannot_pause, what_if_advice_works, forecast_advice_works, filling_disk_of_volumes_is_announced]
    run_cases(*meanwhile, pause_holds_the_rollback, rollback, migration_stays, team_sees_only_its_remedies)
    print(*(f"{message.subject}: {message.title}" for message in chat.about("")), sep="\n")


main(test)

"""plans.py SYNOD PEERS [CASE...]: a plan says what then happens, and the advice after a failure works."""

## needs: peers/deb/busybox-static peers/deb/docker-registry
## test: plans_and_their_advice_come_true

import json
import os
import re
from pathlib import Path

from scenarios.harness.base import get, key_pair, main, packaged, start, start_cluster, synod, wait_for
from scenarios.harness.boxes import IDLE, Service, after, box, check, push_box, serve
from scenarios.harness.cases import attempt, paste, run_cases

ORIGIN = "127.0.0.1:5000"
BOX = {"image": "box:1", "pull_policy": "never"}


def write(name: str, **services: Service) -> None:
    services = {key: BOX | service for key, service in services.items()}
    Path("compose.yaml").write_text(json.dumps({"name": name, "services": services, "volumes": {"data": None}}))


def fails(*args: str) -> str:
    has_succeeded, said = attempt(*args)
    assert not has_succeeded, said
    return said


def rollbacks(said: str) -> list[str]:
    return re.findall(r"`(synod rollback [^`]*)`", said)


def stopped() -> None:
    for replicas in (1, 2):
        write("rested", api=box(serve("/www"), scale=replicas, ports=["80"]), db=box(serve("/www"), "data:/data", ports=["80"]))
        synod("deploy", "--dry-run")
        synod("deploy")
        assert len(synod("ps", "--quiet").split()) == replicas + 1
        synod("stop")

    # The machine has room for one of them.
    write("rested", db=box(serve("/www"), "data:/data", ports=["80"], scale=2, mem_reservation="5g"))
    assert "no room" in fails("deploy", "--dry-run")


def escapes(name: str, said: str) -> None:
    """Checks the advice after a release whose data the first one's code cannot read."""
    with_data = f"synod rollback -p {name} --to 1 --with-data"
    assert rollbacks(said)[0] == with_data, said

    for command in (["rollback", "web"], ["rollback", "--to=1"], ["release", "follow"]):
        said = fails(*command)
        assert set(rollbacks(said)) == {with_data} and "keeps running" not in said, said
    assert set(rollbacks(attempt("ps")[1])) == {with_data}

    assert paste(said.replace("--with-data`", "--with-data --yes`"), "--with-data") > 0
    assert synod("exec", "-T", "web", "cat", "/schema", input="") == "1\n"


def migration_job() -> None:
    def release(schema: int, work: str) -> None:
        read = f"wget -qO /schema db/schema && grep {schema} /schema"
        write(
            "ledger",
            db=box(serve("/data"), "data:/data", healthcheck=check("true")),
            migrate=box(f"echo {schema} >/data/schema", "data:/data", depends_on=after(db="healthy"), restart="no"),
            web=box(f"{read} && {work} || exit 1; {IDLE}", depends_on=after(migrate="completed_successfully"), restart="always", healthcheck=check("test -s /schema && sleep 1"), deploy={"update_config": {"order": "stop-first"}}),
        )

    release(1, "true")
    synod("deploy")
    release(2, "false")
    escapes("ledger", fails("deploy"))


def migrating_service() -> None:
    def release(script: str) -> None:
        write("wiki", web=box(f"{script} || exit 1; cp /data/schema /schema; {IDLE}", "data:/data", restart="always", healthcheck=check("test -e /schema")))

    release("test -e /data/schema || echo 1 >/data/schema; grep 1 /data/schema")
    synod("deploy")
    release("echo 2 >/data/schema; false")
    escapes("wiki", fails("deploy"))

    # The failure also advises a stop, which the rollback does not undo.
    fails("deploy")
    synod("stop", "wiki/web")
    succeeded, said = attempt("rollback", "--with-data", "--yes")
    assert succeeded and "stays stopped" in said and "runs the code" not in said, said
    assert paste(said, "start") > 0
    assert synod("exec", "-T", "web", "cat", "/schema", input="") == "1\n"


def moved_tag() -> None:
    storage = {"filesystem": {"rootdirectory": os.path.abspath("origin")}}
    Path("origin.yml").write_text(json.dumps({"version": "0.1", "storage": storage, "http": {"addr": ORIGIN}}))
    start("origin", packaged("docker-registry", "usr/bin/docker-registry"), "serve", "origin.yml")
    wait_for("the registry", lambda: get(ORIGIN, "/v2/"))
    write("pulled", web=box(IDLE, image=f"{ORIGIN}/box:1", pull_policy="always"))

    for release, step in (("1", "start"), ("1", "unchanged"), ("2", "update (image)")):
        push_box(ORIGIN, release=release)
        images = synod("image", "list", "--output=json")
        assert f"pulled-web: {step}" in synod("deploy", "--dry-run")
        assert synod("image", "list", "--output=json") == images
        assert f"pulled-web: {step}" in synod("deploy")


def test() -> None:
    [machine] = start_cluster(1, "--jobs", "--job-offer=cores=8,memory=8GiB")
    push_box(f"{machine.address}:9000", key_pair())
    os.environ["SYNOD_MIN_HEALTHY_TIME"] = "0s"
    run_cases(stopped, migration_job, migrating_service, moved_tag)


main(test)

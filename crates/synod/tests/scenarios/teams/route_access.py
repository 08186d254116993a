"""scenarios.teams.route_access SYNOD PEERS: only a deployed file lets a removed user back in, and it says so first."""

## needs: curl peers/deb/busybox-static peers/deb/runc
## test: only_a_deployed_file_lets_a_removed_user_back_in

import json
from pathlib import Path

from scenarios.harness.base import SCALE, SYNOD, key_pair, main, run, start, start_cluster, synod, wait_for
from scenarios.harness.boxes import box, check, push_box, serve
from scenarios.teams.routes import USER

ANN = USER
BOB = USER.replace("ann:", "bob:")


def say(*args: str) -> str:
    """Returns the output and the notes of a command, in the order in which a terminal shows them."""
    said = run("sh", "-c", 'exec "$0" "$@" 2>&1', SYNOD, *args, input="", timeout=90 * SCALE)
    return " ".join(said.split())


def gets(user: str, text: str) -> None:
    curl = ["curl", "-q", "-si", "--noproxy", "*", "--max-time", "10", "--user", f"{user}:pw", "--header", "Host: shop.test"]
    wait_for(f"{text} for {user}", lambda: text in run(*curl, "http://127.0.0.1", check=False))


def deploy(*users: str) -> str:
    script = f"mkdir -p /tmp/www; echo welcome > /tmp/www/index.html; {serve('/tmp/www')}"
    worker = box(script, image="box:1", pull_policy="never", healthcheck=check("true"))
    options: dict[str, object] = {"port": 80, "hosts": ["shop.test", "old.test"]}
    if users:
        options["basic_auth"] = [user.replace("$", "$$") for user in users]

    services = {"web": worker | {"x-synod": options}, "worker": worker}
    Path("compose.yaml").write_text(json.dumps({"name": "shop", "services": services}))
    return say("deploy", "compose.yaml", "--min-healthy-time=1s")


def test() -> None:
    [node] = start_cluster(1, "--jobs", "--job-offer=cores=4,memory=8GiB", is_apart=True)
    push_box(f"{node.address}:9000", key_pair())
    start("balancer", SYNOD, "proxy", "--public-listen=127.0.0.1:80")
    deploy()
    deploy(ANN, BOB)

    synod("route", "set", "shop.test", "shop-web", f"--basic-auth={ANN}")
    synod("route", "remove", "old.test")
    routes = synod("route", "list")
    for command in (["env", "worker", "DEBUG=1"], ["rollback"], ["rollback", "--to=1"]):
        say(*command)
        assert synod("route", "list") == routes, (command, synod("route", "list"))
    gets("bob", "401 Unauthorized")
    gets("ann", "welcome")

    said = deploy(ANN, BOB)
    assert said.index("widens access: route shop.test: lets in user bob") < said.index("unchanged"), said
    gets("bob", "welcome")

    assert "shop-worker: update" in say("rollback", "--to=3", "--dry-run")
    assert "DEBUG" not in synod("env", "worker")

    routes = synod("route", "list")
    assert "stays restricted" in say("rollback", "--to=1")
    assert synod("route", "list") == routes


if __name__ == "__main__":
    main(test)

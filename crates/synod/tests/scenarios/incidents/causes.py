"""causes.py SYNOD PEERS: breaks the reference application's databases and its provider after a
release, and reads what `synod explain` says."""

## needs: nft peers/deb/runc
## test: verdict_names_the_database_and_quotes_the_exception_and_the_release

import contextlib
import http.client
import json
import threading
import time
from typing import Any

from scenarios.harness.base import main, start_cluster, synod, wait_for
from scenarios.harness.judge import Site, Synod, build_images

ARCHIVES = build_images()
# A value that reaches PostgreSQL in a statement.
PLANTED = "31415926"


def visit(site: Site) -> None:
    while True:
        with contextlib.suppress(OSError, http.client.HTTPException):
            site.request("/orders", b"")
            site.request(f"/orders/{PLANTED}")
        time.sleep(0.3)


def set_read_only(site: Site, value: str) -> None:
    statement = f"ALTER SYSTEM SET default_transaction_read_only = {value}"
    site.exec("db", f"psql -U postgres -c '{statement}' -c 'SELECT pg_reload_conf()'")


def verdict(origin: str, *quotes: tuple[str, str]) -> Any:
    """Waits for an incident that begins at `origin`, and quotes these texts of these services."""

    def probe() -> Any:
        incidents = json.loads(synod("explain", "--output=json"))["incidents"]
        found = [one for one in incidents if (one["cause"], one["node"]) == ("clients suffer", origin)]
        assert found, incidents
        for service, text in quotes:
            errors = found[0].get("errors", [])
            assert any(one["service"] == service and text in one["message"] for one in errors), found
        return found[0]

    incident = wait_for(f"a verdict on {origin}", probe, 120)
    print(synod("explain"))
    return incident


def test() -> None:
    [machine] = start_cluster(1, "--jobs", "--job-offer=cores=4,memory=8GiB", is_apart=True)
    site = Synod(machine.address, ARCHIVES)
    site.deploy()
    site.deploy(RELEASE="2")
    threading.Thread(target=visit, args=[site], daemon=True).start()
    wait_for("a shipment", site.shipments)

    set_read_only(site, "on")
    message = "cannot execute INSERT in a read-only transaction"
    incident = verdict("shop-db", ("shop-db", f"ERROR: {message}"), ("shop-web", f"InternalError: {message}"))
    [exception] = [one for one in incident["errors"] if f"InternalError: {message}" in one["message"]]
    assert exception["is_new"] and exception["location"].startswith("orders/views.py:"), exception
    changes = [one["what"] for one in incident["changes"]]
    assert any(what.startswith("Deployment shop-web: release 2") for what in changes), changes
    assert "Job shop-migrate was submitted" in changes, changes
    assert PLANTED not in json.dumps(incident)

    listed = [json.loads(line) for line in synod("errors", "shop/web", "--output=json").splitlines()]
    assert exception["id"] in [one["id"] for one in listed], listed
    trace = synod("errors", "shop-web", "--id", exception["id"])
    assert trace.count("Traceback") == 2 and "Order.objects.create()" in trace, trace
    assert message in synod(*incident["remedy"].split("`")[-2].split()[1:])

    set_read_only(site, "off")
    site.exec("redis", "redis-cli config set maxmemory 1")
    verdict("shop-redis", ("shop-web", "command not allowed when used memory"))
    print(synod("errors", "shop"))

    site.exec("redis", "redis-cli config set maxmemory 0")
    wait_for("the repair", lambda: not json.loads(synod("explain", "--output=json"))["incidents"], 180)
    site.provider_process.kill()
    verdict(site.provider, ("shop-worker", "Connection refused"))


main(test)

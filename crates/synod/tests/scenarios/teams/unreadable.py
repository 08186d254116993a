"""scenarios.teams.unreadable SYNOD PEERS [CASE...]: a damaged record keeps its place until root discards it."""

## test: unreadable_records_keep_their_place_until_root_discards_them

import json

from scenarios.harness.base import main, start_cluster, synod, wait_for
from scenarios.harness.cases import run_cases
from scenarios.harness.users import add_team, enable_passwords
from scenarios.teams.routes import refuses

SHOP = "--user=shop:shop"


def is_reported(key: str) -> bool:
    return f"unreadable records: {key}" in json.dumps(json.loads(synod("explain", "--output=json", check=False))["incidents"])


def route() -> None:
    key = "synod/route/tls:shop.test"
    synod("put", key, "{")

    refuses("cannot be read", "route", "set", "shop.test", "shop-web", SHOP)
    refuses("cannot be read", "route", "set", "shop.test", "shop-web")
    synod("route", "set", "other.test", "shop-web", SHOP)
    assert "cannot be read" in synod("route", "list")
    wait_for("the diagnosis", lambda: is_reported(key))

    refuses("only root", "application", "discard", key, SHOP)
    refuses("can read it", "application", "discard", "synod/route/other.test")
    synod("application", "discard", key)
    refuses("does not exist", "application", "discard", key)

    synod("route", "set", "shop.test", "shop-web", SHOP)
    wait_for("the end of the report", lambda: not is_reported(key))


def certificate() -> None:
    key = "synod/acme/host/newer.test"
    synod("put", key, "v9999:{}")

    assert "finish the upgrade" in synod("route", "certificates", "--output=json")
    refuses("newer version", "route", "set", "newer.test", "web", "--certificate=auto")
    assert "v9999:{}" in synod("get", key)

    synod("application", "discard", key)
    assert "newer.test" not in synod("route", "certificates")


def test() -> None:
    start_cluster(1, "--jobs")
    enable_passwords()
    add_team("shop")
    synod("role", "grant-application", "shop", "shop", "--host=shop.test", "--host=other.test")

    run_cases(route, certificate)


if __name__ == "__main__":
    main(test)

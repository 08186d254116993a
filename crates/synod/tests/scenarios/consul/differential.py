"""differential.py SYNOD PEERS catalog|blocking|export: compares Synod with a real Consul."""

## needs: peers/conda/bin/consul
## test: random_catalog_operations_match_a_real_consul catalog
## test: blocking_queries_return_when_consuls_do blocking
## test: consul_kv_export_and_import_work_in_both_directions export

import json
import os
import random
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from urllib.parse import quote

from scenarios.consul.servers import CONSUL, Server, expect, start_consul, start_synod
from scenarios.harness.base import SCALE, main, run

STEPS = int(os.environ.get("SYNOD_STEPS", "300"))
SEED = int(os.environ.get("SYNOD_SEED", "1"))
STATUSES = ["passing", "passing", "warning", "critical"]
Request = tuple[str, Any]

#: The reads that are compared after each step.
READS = [
    "agent/services",
    "agent/checks",
    "agent/health/service/name/web",
    "catalog/nodes",
    "catalog/nodes?node-meta=rack:1",
    "catalog/services",
    "catalog/service/web",
    "catalog/service/db?tag=a",
    "catalog/node/x",
    "catalog/node-services/n1",
    "health/service/web",
    "health/service/db?passing",
    "health/service/web?tag=a&tag=b",
    "health/service/web?filter=" + quote('Service.Meta.v == 1 or ("a" in Service.Tags and not Node.Node == x)'),
    "health/checks/db",
    "health/node/y",
    "health/state/any",
    "health/state/critical",
    "session/list",
    "kv/?recurse",
]
#: Fields that differ between two servers, or that one of them has for features that Synod lacks.
IGNORED = {"CreateIndex", "ModifyIndex", "Definition", "Proxy", "ServiceProxy", "Connect", "ServiceConnect"}


def random_write(rng: random.Random) -> Request:
    pick = rng.choice
    (service, name), node = pick([("s1", "web"), ("s2", "web"), ("s/3", "db")]), pick(["x", "y"])
    check = pick([f"service:{service}", f"service:{service}", f"service:{service}:2", "c1", "c2"])
    fields = {
        "ID": service,
        "Tags": rng.sample(["a", "b"], rng.randrange(3)),
        "Port": pick([0, 80]),
        "Address": pick(["", "127.0.0.2"]),
        "Meta": pick([None, {"v": "1"}, {"v": "2"}]),
        "Weights": pick([None, {"Passing": 3, "Warning": 0}]),
    }
    ttl = {"TTL": "1h", "Status": pick(["", *STATUSES])}
    external = {"CheckID": pick(["c1", "c2"]), "Name": "probe", "Status": pick(STATUSES), "Output": pick(["", "text"])}
    host = {"Node": node, "Address": pick(["127.0.0.3", "127.0.0.4"]), "NodeMeta": {"rack": pick("12")}}
    enable = pick(["true", "false", "false"])
    writes: list[Request] = [
        ("agent/service/register", {"Name": name, **fields, "Check": ttl}),
        ("agent/service/register", {"Name": name, **fields, "Checks": [ttl] * rng.randrange(3)}),
        ("agent/service/register?replace-existing-checks", {"Name": name, **fields, "Check": ttl}),
        (f"agent/service/deregister/{service}", None),
        (f"agent/service/maintenance/{service}?enable={enable}&reason=work", None),
        (f"agent/maintenance?enable={enable}&reason=work", None),
        ("agent/check/register", {"Name": pick(["c1", "c2"]), "ServiceID": pick(["", service]), "Notes": "n", **ttl}),
        (f"agent/check/deregister/{check}", None),
        (f"agent/check/{pick(['pass', 'pass', 'warn', 'fail'])}/{check}?note={pick(['', 'note'])}", None),
        (f"agent/check/update/{check}", {"Status": pick(STATUSES), "Output": "output"}),
        ("catalog/register", {**host, "Service": {"Service": name, **fields}, "Check": {**external, "ServiceID": service}}),
        ("catalog/register", {**host, "SkipNodeUpdate": pick([True, False]), "Checks": [external]}),
        ("catalog/deregister", {"Node": node, **pick([{}, {"ServiceID": service}, {"CheckID": "c1"}])}),
        ("session/create", {"NodeChecks": [check], "LockDelay": "0s"}),
        ("session/create", {"Node": node, "NodeChecks": pick([[], ["c1"], ["c2"]]), "LockDelay": "0s", "Behavior": "delete"}),
    ]
    return pick(writes)


class Side:
    """One server. Its sessions are compared by their numbers."""

    def __init__(self, api: Server) -> None:
        self.api = api
        expect("the server is in its catalog", lambda: len(api.get("catalog/service/consul")), 1)
        own = api.get("catalog/service/consul")[0]
        self.aliases: dict[str, str] = {own["ID"]: "own ID"}

    def write(self, path: str, body: Any) -> bool:
        reply = self.api.call("PUT", path, body)
        if path == "session/create" and reply.status == 200:
            session = reply.json["ID"]
            self.aliases[session] = f"session {len(self.aliases)}"
            assert self.api.put(f"kv/lock{len(self.aliases)}?acquire={session}")
        # Consul 1.7 accepts the removal of what does not exist, and later releases answer 404.
        return reply.status == 200 or reply.status == 404 and "/deregister/" in path

    def normalize(self, value: Any) -> Any:
        """Drops empty and ignored fields, and sorts lists."""
        if isinstance(value, list):
            return sorted((self.normalize(item) for item in value), key=lambda item: json.dumps(item, sort_keys=True))
        if isinstance(value, dict):
            if value.get("ID") == "consul":
                return "the server's own service"
            fields = {key: self.normalize(item) for key, item in value.items() if key not in IGNORED}
            if "CheckID" in fields:
                # Consul does not update this copy when the service's tags change.
                fields.pop("ServiceTags", None)
            if "AggregatedStatus" in fields:
                # Only here, Consul 1.7 leaves out the type of a check.
                fields["Checks"] = self.normalize([{**check, "Type": ""} for check in fields["Checks"]])
            return {key: item for key, item in fields.items() if item or key in ("web", "db")}
        return self.aliases.get(value, value) if isinstance(value, str) else value

    def read(self, path: str) -> tuple[Any, int]:
        reply = self.api.call("GET", path)
        body = self.normalize(reply.json) if reply.status != 404 else None
        return (reply.status, body), reply.index


def catalog(synod: Server, consul: Server) -> None:
    """Random writes have the same effects, and an index rises whenever its result changes."""
    rng, ours, theirs = random.Random(SEED), Side(synod), Side(consul)
    before = {path: ours.read(path) for path in READS}
    for step in range(STEPS):
        request = random_write(rng)
        accepted = ours.write(*request), theirs.write(*request)
        assert accepted[0] == accepted[1], f"step {step}: {request}: accepted by Synod and by Consul: {accepted}"
        for path in READS:
            result, index = ours.read(path)
            # Consul's agent copies its state to the catalog in the background.
            deadline = time.monotonic() + 5 * SCALE
            while (expected := theirs.read(path)[0]) != result:
                assert time.monotonic() < deadline, f"step {step}: {request}\n{path}\nSynod:  {result}\nConsul: {expected}"
                time.sleep(0.02)
            old_result, old_index = before[path]
            if result != old_result and not path.startswith("agent/"):
                assert index > old_index, f"step {step}: {request}: {path} changed, but its index did not rise"
            before[path] = result, index


def blocking(synod: Server, consul: Server) -> None:
    """A blocking query waits while other things change, and returns when its own result does."""
    web = {"Name": "web", "Check": {"TTL": "1h"}}
    other: Request = ("agent/service/register", {"Name": "other", "Tags": ["new"]})
    key: Request = ("kv/elsewhere", b"1")
    cases: list[tuple[str, Request, Request]] = [
        ("kv/a/b", key, ("kv/a/b", b"1")),
        ("kv/a/?recurse", ("kv/elsewhere", b"2"), ("kv/a/c", b"1")),
        ("catalog/services?stale", ("kv/elsewhere", b"3"), ("agent/service/register", web)),
        ("health/service/web?passing", other, ("agent/check/pass/service:web", None)),
        ("health/state/any", ("agent/check/pass/service:web", None), ("agent/check/warn/service:web", None)),
        ("catalog/nodes", ("agent/check/fail/service:web", None), ("catalog/register", {"Node": "x", "Address": "127.0.0.3"})),
        ("catalog/service/web", ("agent/service/deregister/other", None), ("agent/service/deregister/web", None)),
    ]
    with ThreadPoolExecutor() as pool:
        for api in (consul, synod):
            api.put("kv/a/first")
            for path, unrelated, related in cases:
                old = api.call("GET", path)
                query = pool.submit(api.call, "GET", f"{path}{'&' if '?' in path else '?'}index={old.index}")
                time.sleep(0.3 * SCALE)
                api.put(*unrelated)
                time.sleep(0.3 * SCALE)
                assert not query.done(), f"{api}: {path} returned after {unrelated}"
                api.put(*related)
                new = query.result()
                assert new.index > old.index and new.text != old.text, (api, path, old, new)
                again = api.call("GET", f"{path}{'&' if '?' in path else '?'}index={old.index}")
                assert again.text == new.text, (api, path, new, again)


def export(synod: Server, consul: Server) -> None:
    """`consul kv export` and `import` move keys from Consul to Synod, and back."""

    def kv(api: Server, verb: str, argument: str, text: str = "") -> str:
        return run(CONSUL, "kv", verb, f"-http-addr={api.address}", argument, input=text, env={})

    values = {"a": b"text", "dir/": b"", "dir/größe & more?": bytes(range(256)), "large": b"x" * (512 << 10)}
    for flags, (key, value) in enumerate(values.items()):
        consul.put(f"kv/{quote(key)}?flags={2**64 - 1 - flags}", value)
    original = kv(consul, "export", "")
    assert len(json.loads(original)) == len(values)
    kv(synod, "import", "-", original)
    copied = kv(synod, "export", "")
    assert copied == original, "Synod exports something else than it has imported"
    consul.call("DELETE", "kv/?recurse")
    expect("Consul is empty", lambda: consul.call("GET", "kv/?recurse").status, 404)
    kv(consul, "import", "-", copied)
    assert kv(consul, "export", "") == original


def test() -> None:
    cases = {case.__name__: case for case in (catalog, blocking, export)}
    [synod] = start_synod(1).values()
    cases[sys.argv[3]](synod, start_consul())


main(test)

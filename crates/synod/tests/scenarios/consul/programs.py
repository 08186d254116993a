"""programs.py SYNOD PEERS PROGRAM: runs a program against three nodes, and kills the leader."""

## test: lock_never_has_two_holders_while_the_leader_is_killed locks
## test: vault_fails_over_when_its_node_is_killed vault
##   needs: peers/consul-clients/bin/vault
## test: traefik_watches_the_catalog_while_a_node_is_killed traefik
##   needs: peers/consul-clients/bin/traefik
## test: prometheus_discovers_targets_while_a_node_is_killed prometheus
##   needs: peers/consul-clients/bin/prometheus
## test: nomad_registers_services_and_renders_templates_while_a_node_is_killed nomad
##   needs: peers/consul-clients/bin/nomad

import http.client
import http.server
import sys
import threading
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from scenarios.consul.servers import Server, expect, start_program, start_synod, write_config
from scenarios.harness.base import PEERS, Machine, main

PROGRAMS = PEERS / "consul-clients/bin"


@dataclass
class Cluster:
    leader_machine: Machine
    leader: Server
    survivors: list[Server]

    def kill_leader(self) -> None:
        self.leader_machine.node.kill()
        for api in self.survivors:
            expect("a survivor takes writes", lambda api=api: api.put("kv/probe", time.time()))  # type: ignore[misc]


def start_three() -> Cluster:
    apis = start_synod(3)
    host, port = next(iter(apis.values())).get("status/leader").rsplit(":", 1)
    [machine] = (one for one in apis if one.address == host)
    leader = apis.pop(machine)
    assert leader.get("agent/self")["Member"]["Port"] == int(port)
    return Cluster(machine, leader, list(apis.values()))


def register_backend(api: Server, name: str, **fields: Any) -> None:
    """Starts a web server that answers with `name`, and registers it as an instance of `web`."""

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response(200)
            self.end_headers()
            self.wfile.write(b"" if self.path == "/metrics" else name.encode())

        def log_message(self, *_: Any) -> None:
            pass

    # An instance without an address has that of its node.
    server = http.server.ThreadingHTTPServer((api.host, 0), Handler)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    check = {"HTTP": f"http://{api.host}:{server.server_port}/", "Interval": "1s"}
    api.put("agent/service/register", {"Name": "web", "ID": name, "Port": server.server_port, "Check": check, **fields})


def traefik(cluster: Cluster) -> None:
    api = cluster.survivors[0]
    front = Server(8080, "/")
    # With this interval, only the watch can bring news.
    catalog = {"endpoint": {"address": api.address}, "watch": True, "refreshInterval": "1h", "exposedByDefault": False}
    config = {
        "global": {"checkNewVersion": False, "sendAnonymousUsage": False},
        "entryPoints": {"web": {"address": front.address}},
        "providers": {"consulCatalog": catalog, "providersThrottleDuration": "100ms"},
    }
    start_program("traefik", PROGRAMS / "traefik", "--configFile", write_config("traefik.yml", config))
    tags = ["traefik.enable=true", "traefik.http.routers.web.rule=PathPrefix(`/`)"]

    def backends() -> set[str]:
        return {front.call("GET", "").text for _ in range(6)}

    register_backend(cluster.leader, "a", Tags=tags)
    register_backend(api, "b", Tags=tags)
    expect("Traefik uses both instances", backends, {"a", "b"})
    cluster.kill_leader()
    assert backends() <= {"a", "b"}
    register_backend(cluster.survivors[1], "c", Tags=tags)
    expect("Traefik drops the lost node's instance and adds a new one", backends, {"b", "c"})
    api.put("agent/service/maintenance/b?enable=true")
    expect("Traefik drops an instance in maintenance", backends, {"c"})


def prometheus(cluster: Cluster) -> None:
    api = cluster.survivors[0]
    server = Server(9090, "/api/v1/")
    discovery = {"server": api.address, "refresh_interval": "1s"}
    keep = {"source_labels": ["__meta_consul_service"], "regex": "web", "action": "keep"}
    job = {"job_name": "web", "scrape_interval": "1s", "consul_sd_configs": [discovery], "relabel_configs": [keep]}
    config = write_config("prometheus.yml", {"scrape_configs": [job]})
    start_program("prometheus", PROGRAMS / "prometheus", "--config.file", config, "--web.listen-address", server.address)

    def targets() -> dict[str, str]:
        scraped = (one["discoveredLabels"] for one in server.get("targets")["data"]["activeTargets"] if one["health"] == "up")
        return {labels["__meta_consul_service_metadata_team"]: labels["__meta_consul_health"] for labels in scraped}

    register_backend(cluster.leader, "a", Meta={"team": "red"})
    expect("Prometheus scrapes the instance", targets, {"red": "passing"})
    cluster.kill_leader()
    register_backend(cluster.survivors[1], "b", Meta={"team": "blue"})
    expect("Prometheus sees the lost node and a new instance", targets, {"red": "critical", "blue": "passing"})


def vault(cluster: Cluster) -> None:
    api = cluster.survivors[0]
    first, second = Server(8200), Server(8210)
    for name, server, storage in (("first", first, cluster.leader), ("second", second, api)):
        cluster_address = f"127.0.0.1:{server.port + 1}"
        config = {
            "storage": {"consul": {"address": storage.address, "path": "vault/"}},
            "listener": {"tcp": {"address": server.address, "cluster_address": cluster_address, "tls_disable": True}},
            "api_addr": f"http://{server.address}",
            "cluster_addr": f"https://{cluster_address}",
            "disable_mlock": True,
        }
        start_program(name, PROGRAMS / "vault", "server", "-config", write_config(f"{name}.json", config))

    def is_active(server: Server) -> bool:
        return server.call("GET", "sys/health").status == 200

    def registered(tag: str) -> list[int]:
        return [one["Service"]["Port"] for one in api.get(f"health/service/vault?passing&tag={tag}")]

    expect("Vault starts", lambda: [server.get("sys/init")["initialized"] for server in (first, second)], [False, False])
    keys = first.put("sys/init", {"secret_shares": 1, "secret_threshold": 1})
    token = {"X-Vault-Token": keys["root_token"]}
    first.put("sys/unseal", {"key": keys["keys"][0]})
    expect("the first Vault is active", lambda: is_active(first))
    second.put("sys/unseal", {"key": keys["keys"][0]})
    assert first.call("POST", "sys/mounts/secret", {"type": "kv"}, token).status == 204
    assert first.call("PUT", "secret/a", {"value": "kept"}, token).status == 204
    expect("both are registered", lambda: registered("active") + registered("standby"), [first.port, second.port])

    def has_taken_over() -> bool:
        taken = is_active(second)
        if taken and is_active(first):
            raise RuntimeError("both Vaults are active")
        return taken

    cluster.kill_leader()
    expect("the second Vault takes over", has_taken_over, seconds=90)
    expect("it has the secret", lambda: second.call("GET", "secret/a", None, token).json["data"], {"value": "kept"})
    expect("it is registered as active", lambda: registered("active"), [second.port])


def nomad(cluster: Cluster) -> None:
    api = cluster.survivors[0]
    server, port = Server(4646), 8080
    # No fingerprint looks for a cloud, and no driver for a container runtime.
    options = {"fingerprint.allowlist": "arch,cgroup,consul,cpu,host,memory,network,nomad,signal,storage", "driver.allowlist": "raw_exec"}
    config = {
        "data_dir": str(Path("nomad").resolve()),
        "bind_addr": "127.0.0.1",
        "advertise": dict.fromkeys(("http", "rpc", "serf"), "127.0.0.1"),
        "ports": {"http": server.port, "rpc": 4647, "serf": 4648},
        "disable_update_check": True,
        "server": {"enabled": True, "bootstrap_expect": 1},
        "client": {"enabled": True, "network_interface": "lo", "cpu_total_compute": 1000, "options": options},
        "plugin": [{"raw_exec": [{"config": [{"enabled": True}]}]}],
        "consul": {"address": api.address, "server_auto_join": False},
    }
    start_program("nomad", PROGRAMS / "nomad", "agent", "-config", write_config("nomad.json", config))
    page = '{{ key "greeting" }}{{ range service "web" }} {{ .ID }}{{ end }}'
    check = {"Type": "http", "Path": "/", "Interval": 10**9, "Timeout": 10**9}
    task = {
        "Name": "site",
        "Driver": "raw_exec",
        "Config": {"command": sys.executable, "args": ["-m", "http.server", "-b", "127.0.0.1", "-d", "local", str(port)]},
        "Templates": [{"EmbeddedTmpl": page, "DestPath": "local/index.html", "ChangeMode": "noop"}],
        "Services": [{"Name": "site", "PortLabel": "http", "Tags": ["blue"], "Meta": {"team": "red"}, "Checks": [check]}],
    }
    group = {"Name": "site", "Networks": [{"ReservedPorts": [{"Label": "http", "Value": port}]}], "Tasks": [task]}
    site = Server(port, "/")

    def passing(name: str) -> list[int]:
        return [one["Service"]["Port"] for one in cluster.survivors[1].get(f"health/service/{name}?passing")]

    api.put("kv/greeting", b"hello")
    register_backend(cluster.leader, "a")
    expect("Nomad registers itself", lambda: passing("nomad-client"), [server.port])
    server.put("jobs", {"Job": {"ID": "site", "TaskGroups": [group]}})
    try:
        expect("the job's service passes its check", lambda: passing("site"), [port])
        expect("its template has the key and the service", lambda: site.call("GET", "").text, "hello a")
        cluster.kill_leader()
        api.put("kv/greeting", b"again")
        register_backend(cluster.survivors[1], "b")
        expect("its template follows both", lambda: site.call("GET", "").text, "again b")
        expect("its deployment is healthy", lambda: server.get("job/site/deployment")["Status"], "successful")
    finally:
        # A task outlives its agent.
        server.call("DELETE", "job/site")
        expect("the task ends", lambda: {one["ClientStatus"] for one in server.get("allocations")} & {"running"}, set())
    expect("Nomad deregisters the service", lambda: api.get("catalog/service/site"), [])


def locks(cluster: Cluster) -> None:
    """Six clients take turns with one lock, and move on to another node when theirs fails."""
    apis = [cluster.leader, *cluster.survivors]
    held, stop = threading.Lock(), threading.Event()
    turns, overlaps = [0] * 6, list[int]()

    def contend(number: int, session: str) -> None:
        node = number

        def put(parameter: str) -> bool:
            nonlocal node
            while True:
                try:
                    return bool(apis[node % 3].put(f"kv/lock?{parameter}={session}"))
                except (OSError, AssertionError, http.client.HTTPException):
                    node += 1

        while not stop.is_set():
            if put("acquire"):
                if held.acquire(blocking=False):
                    time.sleep(0.005)
                    held.release()
                else:
                    overlaps.append(number)
                turns[number] += 1
                put("release")
            time.sleep(0.005)

    for number in range(6):
        session = apis[0].put("session/create", {"Checks": []})["ID"]
        threading.Thread(target=contend, args=(number, session), daemon=True).start()
    expect("every client has had the lock", lambda: [min(count, 5) for count in turns], [5] * 6)
    cluster.kill_leader()
    before = list(turns)
    expect("every client has had it again", lambda: [min(now - then, 5) for now, then in zip(turns, before)], [5] * 6)
    stop.set()
    assert not overlaps, f"these clients got the lock while another held it: {overlaps}"


def test() -> None:
    cases = {case.__name__: case for case in (traefik, prometheus, vault, nomad, locks)}
    cases[sys.argv[3]](start_three())


main(test)

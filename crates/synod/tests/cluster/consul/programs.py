"""Runs a program against three nodes, and kills the leader: programs.py SYNOD PEERS PROGRAM."""

from __future__ import annotations

import http.client
import http.server
import sys
import threading
import time
from dataclasses import dataclass
from typing import Any

from harness import Machine, Server, wait_for


@dataclass
class Cluster:
    machine: Machine
    leader_name: str
    leader: Server
    survivors: list[Server]

    def program(self, name: str) -> object:
        return self.machine.peers / "consul-clients/bin" / name

    def kill_leader(self) -> None:
        self.machine.processes[self.leader_name].kill()
        for api in self.survivors:
            wait_for("a survivor takes writes", lambda api=api: api.put("kv/probe", time.time()))  # type: ignore[misc]


def start_cluster(machine: Machine) -> Cluster:
    apis = machine.start_synod(3)
    port = int(apis[0].get("status/leader").rsplit(":", 1)[1])
    leader = next(i for i, api in enumerate(apis) if api.get("agent/self")["Member"]["Port"] == port)
    return Cluster(machine, f"n{leader}", apis[leader], apis[:leader] + apis[leader + 1 :])


def register_backend(api: Server, name: str, **fields: Any) -> None:
    """Starts a web server that answers with `name`, and registers it as an instance of `web`."""

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response(200)
            self.end_headers()
            self.wfile.write(b"" if self.path == "/metrics" else name.encode())

        def log_message(self, *_: Any) -> None:
            pass

    server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    check = {"HTTP": f"http://127.0.0.1:{server.server_port}/", "Interval": "1s"}
    api.put("agent/service/register", {"Name": "web", "ID": name, "Port": server.server_port, "Check": check, **fields})


def traefik(cluster: Cluster) -> None:
    machine, api = cluster.machine, cluster.survivors[0]
    front = Server(machine.port(), "/")
    # With this interval, only the watch can bring news.
    catalog = {"endpoint": {"address": api.address}, "watch": True, "refreshInterval": "1h", "exposedByDefault": False}
    config = {
        "global": {"checkNewVersion": False, "sendAnonymousUsage": False},
        "entryPoints": {"web": {"address": front.address}},
        "providers": {"consulCatalog": catalog, "providersThrottleDuration": "100ms"},
    }
    machine.start("traefik", cluster.program("traefik"), "--configFile", machine.write("traefik.yml", config))
    tags = ["traefik.enable=true", "traefik.http.routers.web.rule=PathPrefix(`/`)"]

    def backends() -> set[str]:
        return {front.call("GET", "").text for _ in range(6)}

    register_backend(cluster.leader, "a", Tags=tags)
    register_backend(api, "b", Tags=tags)
    wait_for("Traefik uses both instances", backends, {"a", "b"})
    cluster.kill_leader()
    assert backends() <= {"a", "b"}
    register_backend(cluster.survivors[1], "c", Tags=tags)
    wait_for("Traefik drops the lost node's instance and adds a new one", backends, {"b", "c"})
    api.put("agent/service/maintenance/b?enable=true")
    wait_for("Traefik drops an instance in maintenance", backends, {"c"})


def prometheus(cluster: Cluster) -> None:
    machine, api = cluster.machine, cluster.survivors[0]
    server = Server(machine.port(), "/api/v1/")
    discovery = {"server": api.address, "refresh_interval": "1s"}
    keep = {"source_labels": ["__meta_consul_service"], "regex": "web", "action": "keep"}
    job = {"job_name": "web", "scrape_interval": "1s", "consul_sd_configs": [discovery], "relabel_configs": [keep]}
    config = machine.write("prometheus.yml", {"scrape_configs": [job]})
    machine.start("prometheus", cluster.program("prometheus"), "--config.file", config, "--web.listen-address", server.address)

    def targets() -> dict[str, str]:
        scraped = (one["discoveredLabels"] for one in server.get("targets")["data"]["activeTargets"] if one["health"] == "up")
        return {labels["__meta_consul_service_metadata_team"]: labels["__meta_consul_health"] for labels in scraped}

    register_backend(cluster.leader, "a", Meta={"team": "red"})
    wait_for("Prometheus scrapes the instance", targets, {"red": "passing"})
    cluster.kill_leader()
    register_backend(cluster.survivors[1], "b", Meta={"team": "blue"})
    wait_for("Prometheus sees the lost node and a new instance", targets, {"red": "critical", "blue": "passing"})


def vault(cluster: Cluster) -> None:
    machine, api = cluster.machine, cluster.survivors[0]
    first, second = Server(machine.port()), Server(machine.port())
    for name, server, storage in (("first", first, cluster.leader), ("second", second, api)):
        cluster_address = f"127.0.0.1:{machine.port()}"
        config = {
            "storage": {"consul": {"address": storage.address, "path": "vault/"}},
            "listener": {"tcp": {"address": server.address, "cluster_address": cluster_address, "tls_disable": True}},
            "api_addr": f"http://{server.address}",
            "cluster_addr": f"https://{cluster_address}",
            "disable_mlock": True,
        }
        machine.start(name, cluster.program("vault"), "server", "-config", machine.write(f"{name}.json", config))

    def is_active(server: Server) -> bool:
        return server.call("GET", "sys/health").status == 200

    def registered(tag: str) -> list[int]:
        return [one["Service"]["Port"] for one in api.get(f"health/service/vault?passing&tag={tag}")]

    wait_for("Vault starts", lambda: [server.get("sys/init")["initialized"] for server in (first, second)], [False, False])
    keys = first.put("sys/init", {"secret_shares": 1, "secret_threshold": 1})
    token = {"X-Vault-Token": keys["root_token"]}
    first.put("sys/unseal", {"key": keys["keys"][0]})
    wait_for("the first Vault is active", lambda: is_active(first))
    second.put("sys/unseal", {"key": keys["keys"][0]})
    assert first.call("POST", "sys/mounts/secret", {"type": "kv"}, token).status == 204
    assert first.call("PUT", "secret/a", {"value": "kept"}, token).status == 204
    wait_for("both are registered", lambda: registered("active") + registered("standby"), [first.port, second.port])

    def has_taken_over() -> bool:
        taken = is_active(second)
        if taken and is_active(first):
            raise RuntimeError("both Vaults are active")
        return taken

    cluster.kill_leader()
    wait_for("the second Vault takes over", has_taken_over, seconds=90)
    wait_for("it has the secret", lambda: second.call("GET", "secret/a", None, token).json["data"], {"value": "kept"})
    wait_for("it is registered as active", lambda: registered("active"), [second.port])


def nomad(cluster: Cluster) -> None:
    machine, api = cluster.machine, cluster.survivors[0]
    server, port = Server(machine.port()), machine.port()
    # No fingerprint looks for a cloud, and no driver for a container runtime.
    options = {"fingerprint.allowlist": "arch,cgroup,consul,cpu,host,memory,network,nomad,signal,storage", "driver.allowlist": "raw_exec"}
    config = {
        "data_dir": str(machine.dir / "nomad"),
        "bind_addr": "127.0.0.1",
        "advertise": dict.fromkeys(("http", "rpc", "serf"), "127.0.0.1"),
        "ports": {"http": server.port, "rpc": machine.port(), "serf": machine.port()},
        "disable_update_check": True,
        "server": {"enabled": True, "bootstrap_expect": 1},
        "client": {"enabled": True, "network_interface": "lo", "cpu_total_compute": 1000, "options": options},
        "plugin": [{"raw_exec": [{"config": [{"enabled": True}]}]}],
        "consul": {"address": api.address, "server_auto_join": False},
    }
    machine.start("nomad", cluster.program("nomad"), "agent", "-config", machine.write("nomad.json", config))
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
    wait_for("Nomad registers itself", lambda: passing("nomad-client"), [server.port])
    server.put("jobs", {"Job": {"ID": "site", "TaskGroups": [group]}})
    try:
        wait_for("the job's service passes its check", lambda: passing("site"), [port])
        wait_for("its template has the key and the service", lambda: site.call("GET", "").text, "hello a")
        cluster.kill_leader()
        api.put("kv/greeting", b"again")
        register_backend(cluster.survivors[1], "b")
        wait_for("its template follows both", lambda: site.call("GET", "").text, "again b")
        wait_for("its deployment is healthy", lambda: server.get("job/site/deployment")["Status"], "successful")
    finally:
        # A task outlives its agent.
        server.call("DELETE", "job/site")
        wait_for("the task ends", lambda: {one["ClientStatus"] for one in server.get("allocations")} & {"running"}, set())
    wait_for("Nomad deregisters the service", lambda: api.get("catalog/service/site"), [])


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
    wait_for("every client has had the lock", lambda: [min(count, 5) for count in turns], [5] * 6)
    cluster.kill_leader()
    before = list(turns)
    wait_for("every client has had it again", lambda: [min(now - then, 5) for now, then in zip(turns, before)], [5] * 6)
    stop.set()
    assert not overlaps, f"these clients got the lock while another held it: {overlaps}"


if __name__ == "__main__":
    with Machine() as started:
        scenarios = {one.__name__: one for one in (traefik, prometheus, vault, nomad, locks)}
        scenarios[sys.argv[3]](start_cluster(started))

"""A small application with a volume, a migration and a host, in BusyBox."""

import json

from scenarios.harness.boxes import IDLE, Service, after, box, check, push_box
from scenarios.year.applications import Application, Versions
from scenarios.year.events.failover import MAX_LOSS_SECONDS
from scenarios.year.ledger import Store

STORE = 'if [ -n "$QUERY_STRING" ]; then touch "/data/$QUERY_STRING" && sync /data; fi; ls /data'
FORWARD = 'wget -qO- "http://db/cgi-bin/notes?$QUERY_STRING"'


def server(script: str, *volumes: str, **settings: object) -> Service:
    install = f"mkdir -p /www/cgi-bin; cd /www; echo Notes >index.html; cat >cgi-bin/notes <<'END'\n#!/bin/sh\necho\n{script}\nEND\n"
    health = check("wget -qO /dev/null http://127.0.0.1/")
    return box(f"{install}chmod +x cgi-bin/notes; httpd -p 80; {IDLE}", *volumes, restart="always", healthcheck=health, **settings)


class Notes(Application):
    """Each note is a file. The migration of release N adds the note `schema-N`."""

    name, title, migration = "notes", "Notes", "migrate"
    released, store, volume = ("web",), Store(("db",)), "notes_data"

    def prepare(self) -> None:
        release = {"RELEASE": "${RELEASE:-1}"}
        route = {"x-synod": {"hosts": ["notes.example"], "port": 80}}
        services = {
            "db": server(STORE, "data:/data", expose=[80]),
            "migrate": box("wget -qO /dev/null http://db/cgi-bin/notes?schema-$RELEASE", environment=release, depends_on=after(db="healthy")),
            "web": server(FORWARD, environment=release, depends_on=after(migrate="completed_successfully"), deploy={"replicas": 2}) | route,
        }
        standby = {"interval": "10s", "failover": {"max_loss": f"{MAX_LOSS_SECONDS}s"}}
        project = {
            "services": {name: {"image": "box:1", "pull_policy": "never"} | service for name, service in services.items()},
            "volumes": {"data": {"x-synod": {"standby": standby}}},
        }

        self.directory.mkdir()
        (self.directory / "compose.yaml").write_text(json.dumps(project))
        push_box(*self.cluster.registry_login())

    def write(self, number: int) -> tuple[str, Store]:
        key = f"note-{number}"
        assert key in self.fetch(f"/cgi-bin/notes?{key}").split()
        return key, self.store

    def read(self) -> set[str]:
        return set(self.exec("db", "ls /data").split())

    def versions(self) -> Versions:
        schemas = (int(name.removeprefix("schema-")) for name in self.read() if name.startswith("schema-"))
        return {"migrate": max(schemas)} | super().versions()

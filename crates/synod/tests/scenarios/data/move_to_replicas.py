"""scenarios.data.move_to_replicas SYNOD PEERS: the manual's steps take a site's PostgreSQL to `deploy/postgres.yaml`."""

## needs: peers/deb/busybox-static peers/deb/runc
## test: move_to_replicated_postgres_keeps_routes_and_sort_order

import json
import os
import re
import shutil
import textwrap
from pathlib import Path

from reference.push import Registry

from scenarios.data.volumes import refused
from scenarios.harness.base import ROOT, SYNOD, key_pair, main, run, start_cluster, synod
from scenarios.harness.boxes import IDLE, after, box, push_box, serve
from scenarios.harness.judge import build_images
from scenarios.harness.unserved import unserved

ARCHIVES = build_images("postgres", "patroni")
HOST = "shop.example"
SORTED = "SELECT string_agg(word, '' ORDER BY word) FROM words"
# The new image would sort by bytes.
SCHEMA = """
\\connect template1
DROP DATABASE postgres WITH (FORCE);
CREATE DATABASE postgres TEMPLATE template0 LOCALE_PROVIDER icu ICU_LOCALE 'sv';
\\connect postgres
CREATE TABLE words AS SELECT unnest('{ä,B,z,a}'::text[]) AS word;
"""
SINGLE = {
    "image": "reference/postgres:1",
    "pull_policy": "never",
    "environment": {"POSTGRES_PASSWORD": "secret"},
    "volumes": ["rows:/var/lib/postgresql/data"],
    "healthcheck": {"test": "pg_isready -h 127.0.0.1 -d template1", "interval": "1s", "retries": 60},
}


def write(is_replicated: bool, version: int = 1) -> None:
    common = {"image": "box:1", "pull_policy": "never", "stop_grace_period": "1s"}
    site = {"x-synod": {"hosts": [HOST], "port": 80, "certificate": "auto"}}
    services = {
        "migrate": common | box(f"echo {version}", depends_on=after(db="healthy")),
        "web": common | site | box(f"echo {version}; {serve('/www')}", depends_on=after(migrate="completed_successfully")),
        "worker": common | box(IDLE),
    }
    single = {"services": services | {"db": SINGLE}, "volumes": {"rows": {}}}
    project = {"services": services, "include": ["postgres.yaml"]} if is_replicated else single
    Path("compose.yaml").write_text(json.dumps({"name": "shop", **project}))


def deploy(*options: str) -> None:
    """No balancer orders the certificate, for which the command would wait."""
    synod("deploy", "--no-build", "--min-healthy-time=1s", "--detach", *options)
    unserved("release", "follow")


def sql(text: str) -> str:
    return synod("exec", "-T", "db", "psql", "-XAtq", "-U", "postgres", "-v", "ON_ERROR_STOP=1", "postgres", input=text).strip()


def published() -> list[str]:
    keys = synod("get", "--prefix", "--keys-only", "synod/acme/host/").split()
    return [*keys, *re.findall(HOST, synod("route", "list"))]


def manual_script() -> str:
    section = (ROOT / "docs/guides/databases.md").read_text().split("\n## Move existing data in")[1]
    return textwrap.dedent(section.split("```sh\n")[1].split("```")[0])


def test() -> None:
    machines = start_cluster(3, "--jobs", "--job-offer=cores=4,memory=8GiB", is_apart=True, has_ids=True)
    address = f"{machines[0].address}:9000"
    push_box(address, key_pair())
    for archive in ARCHIVES:
        Registry(address, *key_pair()).push(archive)

    Path("bin").mkdir()
    Path("bin/synod").symlink_to(SYNOD)
    os.environ["PATH"] = f"{Path.cwd()}/bin:{os.environ['PATH']}"
    shutil.copy(ROOT / "deploy/postgres.yaml", ".")
    Path(".env").write_text("POSTGRES_PASSWORD=secret")

    write(is_replicated=False)
    deploy()
    sql(SCHEMA)
    before = published()
    assert sql(SORTED) == "aBzä" and len(before) == 2, before

    synod("stop", "web", "worker")
    run("sh", "-ec", manual_script(), input="")
    write(is_replicated=True)
    deploy("--service=db")
    assert published() == before

    run("sh", "-ec", "synod exec -T db psql -v ON_ERROR_STOP=1 -1 < db.sql")
    deploy()
    assert sql(SORTED) == "aBzä"

    refused("lacks volume shop_db-replicas", "rollback")
    assert published() == before and synod("exec", "-T", "web", "echo", "up", input="") == "up\n"

    # A stopped database has no primary to copy, so a release that migrates starts it first.
    synod("deploy", "--down")
    write(is_replicated=True, version=2)
    deploy()
    sql("DELETE FROM words")
    unserved("rollback", "--with-data", "--yes")
    assert sql(SORTED) == "aBzä"


if __name__ == "__main__":
    main(test)

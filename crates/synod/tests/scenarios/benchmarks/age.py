"""age.py SYNOD PEERS [SCALE]: plays a year's work on one machine of `synod init`, and measures after each quarter.

SCALE multiplies the counts in `YEAR`, as in 0.1. The clock is real, so the year reaches no retention that goes by
time. The table marks the rows that this affects.
"""

import base64
import hashlib
import io
import json
import os
import statistics
import sys
import tarfile
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path
from typing import Any

from reference.push import MEDIA_TYPE, Registry

from scenarios.benchmarks.report import progress
from scenarios.harness.base import main, packaged, run, wait_for
from scenarios.harness.booted import DOWNLOAD, Booted, machines
from scenarios.harness.laptop import BUCKET, S3_URL, WEBHOOK, start_bucket, start_webhook

SCALE = float(sys.argv[3]) if sys.argv[3:] else 1.0
APPLICATIONS = ("shop", "blog", "wiki")
#: A release each working day, a nightly run in each application, an incident each week, and a nightly backup.
YEAR = {"releases": 264, "runs": 1092, "incidents": 52, "backups": 364}
#: The cluster keeps ten runs, so at this pace a look every `POLL_S` sees each run.
BUSY, RESTING = "@every 2s", "0 0 29 2 *"
POLL_S = 3
#: As many backups as `daily=7,weekly=4,monthly=6` can keep. Those rules, and `min-age`, need days to pass.
KEEP = "last=17,min-age=0s"
QUICK_SAMPLES, RELEASE_SAMPLES = 9, 3

BUSYBOX = "/bin/busybox"
DEPLOY = "synod deploy --min-healthy-time=0s"
JOBS = "synod/job/job/"
UNITS = {"node": "synod", "worker": "synod-container-worker", "balancer": "synod-proxy"}

#: The parts of the keyspace whose retention goes by time.
TIMED_KEYS = {"logs and images": "synod/s3/", "incidents": "synod/keyring/incident/"}
OTHER_KEYS = "the rest"
#: The directories whose retention goes by time, or that hold the history of keys.
TIMED_DIRECTORIES = {"objects", "series", "state"}
TIMED = " †"
NOTE = """† The retention goes by time, and this year of {minutes:.0f} minutes reaches none of these retentions. The row shows what
the whole year has added, of which a real cluster keeps only the last days or months. The node's memory caches these keys
too, and `explain` lists a day's incidents, which here are all of them. A compaction of the history, as the next day would
make it, leaves a keyspace of {compacted:,.0f} KiB."""

Row = dict[str, float]


def share(work: str, parts: int = 1) -> int:
    """Returns a quarter's count for each of `parts` applications."""
    return max(1, round(YEAR[work] * SCALE / 4 / parts))


def length(field: Any) -> int:
    """Returns the bytes of a key or a value in the output of `synod get`."""
    return len(field.encode() if isinstance(field, str) else base64.b64decode(field["base64"]))


def service(image: str, *command: str, **settings: object) -> dict[str, object]:
    return {"image": f"{image}:1", "pull_policy": "never", "stop_signal": "SIGKILL", "command": [BUSYBOX, *command], **settings}


def web(image: str, application: str, **settings: object) -> dict[str, object]:
    route: dict[str, object] = {"x-synod": {"hosts": [f"{application}.example.test"], "port": 8000}}
    return service(image, "httpd", "-f", "-p", "8000", "-h", "/www", restart="always", **settings) | route


def scheduled(image: str, script: str, schedule: str) -> dict[str, object]:
    return service(image, "sh", "-c", script) | {"x-synod": {"schedule": schedule}}


class Image:
    """BusyBox and a page. Each push gives the tag a new digest, with the same layer."""

    def __init__(self, registry: Registry, name: str) -> None:
        self.registry = registry
        self.name = name
        self.architecture = run("dpkg", "--print-architecture").strip()

        layer = io.BytesIO()
        with tarfile.open(fileobj=layer, mode="w") as archive:
            archive.add(packaged("busybox-static", "bin/busybox"), BUSYBOX.lstrip("/"))
            page = tarfile.TarInfo("www/index.html")
            page.size = len(name)
            archive.addfile(page, io.BytesIO(name.encode()))

        self.diff_id = f"sha256:{hashlib.sha256(layer.getvalue()).hexdigest()}"
        self.layer = registry.upload(name, layer.getvalue(), "layer.v1.tar")

    def push(self, version: int) -> None:
        config = {
            "os": "linux",
            "architecture": self.architecture,
            "config": {"Env": [f"VERSION={version}"]},
            "rootfs": {"type": "layers", "diff_ids": [self.diff_id]},
        }
        stored = self.registry.upload(self.name, json.dumps(config).encode(), "config.v1+json")

        media_type = f"{MEDIA_TYPE}.manifest.v1+json"
        manifest = {"schemaVersion": 2, "mediaType": media_type, "config": stored, "layers": [self.layer]}
        self.registry.send("PUT", f"/v2/{self.name}/manifests/1", json.dumps(manifest).encode(), media_type)


class Application:
    """A routed service with a secret, and a schedule. The first application also has a volume."""

    def __init__(self, machine: Booted, registry: Registry, name: str) -> None:
        self.machine = machine
        self.name = name
        self.image = Image(registry, name)
        self.releases = 0
        #: The names of the runs that the scheduler has submitted.
        self.runs: set[str] = set()

    def prepare(self, schedule: str) -> str:
        """Writes the next release, with a new image and a new secret. Returns the script that deploys it."""
        self.releases += 1
        self.image.push(self.releases)

        services = {"web": web(self.name, self.name, secrets=["token"]), "report": scheduled(self.name, "echo the report is sent", schedule)}
        project: dict[str, object] = {"name": self.name, "services": services, "secrets": {"token": {"file": "./token"}}}
        if self.name == APPLICATIONS[0]:
            script = f"echo an order >>/data/orders; exec {BUSYBOX} sleep 1d"
            services["store"] = service("base", "sh", "-c", script, restart="always", volumes=["data:/data"])
            project["volumes"] = {"data": {}}

        self.machine.write(f"/root/{self.name}/token", os.urandom(16).hex())
        self.machine.write(f"/root/{self.name}/compose.yaml", json.dumps(project))
        return f"cd /root/{self.name} && {DEPLOY}"

    def play_quarter(self) -> None:
        """Deploys a quarter's releases, and keeps the schedule busy until it has had a quarter's runs."""
        releases = share("releases", len(APPLICATIONS))
        runs_due = len(self.runs) + share("runs", len(APPLICATIONS))

        for _ in range(max(1, releases - 1)):
            self.machine.run(self.prepare(BUSY if len(self.runs) < runs_due else RESTING))

        wait_for(f"the runs of {self.name}", lambda: len(self.runs) >= runs_due, 60 + 10 * share("runs", len(APPLICATIONS)))
        self.machine.run(self.prepare(RESTING))


class Site:
    def __init__(self, machine: Booted) -> None:
        self.machine = machine
        self.backups = 0
        self.previews = 0

        start_webhook()
        key, secret = start_bucket()
        keys = f"AWS_ENDPOINT_URL={S3_URL} AWS_ACCESS_KEY_ID={key} AWS_SECRET_ACCESS_KEY={secret}"
        machine.run(f"{keys} {DOWNLOAD} init --yes --backup-to {BUCKET} --notify {WEBHOOK}")

        [pair] = self.query("object key")
        os.environ["SSL_CERT_FILE"] = str(machine.root / "etc/synod/cluster.pem")
        registry = Registry(f"https://{machine.address}:{machine.s3_port()}", pair["access_key"], pair["secret_key"])
        Image(registry, "base").push(1)

        self.applications = [Application(machine, registry, name) for name in APPLICATIONS]
        for application in self.applications:
            machine.run(application.prepare(RESTING))

    def query(self, arguments: str) -> list[Any]:
        return [json.loads(line) for line in self.machine.run(f"synod {arguments} --output json").split("\n") if line]

    def metric(self, name: str) -> float:
        [data] = self.query(f"monitor query 'max({name})'")
        return float(data["result"][0]["value"][1])

    def keyspace_kib(self) -> float:
        return self.metric("etcd_mvcc_db_total_size_in_use_in_bytes") / 1024

    def note_runs(self) -> None:
        jobs = self.machine.run(f"synod get --prefix --keys-only {JOBS}").split()
        for application in self.applications:
            application.runs.update(job for job in jobs if job.startswith(f"{JOBS}{application.name}-report."))

    def play_incident(self) -> None:
        """Deploys a short-lived application, lets its scheduled job fail, and removes it after the incident has opened."""
        self.previews += 1
        name = f"preview{self.previews}"
        services = {"web": web("base", name), "check": scheduled("base", "echo 'KeyError: price' >&2; exit 1", RESTING)}
        self.machine.write("/root/preview/compose.yaml", json.dumps({"name": name, "services": services}))

        self.machine.run(f"cd /root/preview && {DEPLOY} && synod job trigger {name}-check --detach")
        while_failing = f"sleep 1; synod incidents --application {name} --output json"
        wait_for(f"the incident of {name}", lambda: "failed schedule" in self.machine.run(while_failing), 120)
        self.machine.run(f"synod application remove {name} --volumes --yes")

    def play_incidents(self) -> None:
        for _ in range(share("incidents")):
            self.play_incident()

    def play_backups(self) -> None:
        for _ in range(share("backups")):
            self.machine.run("synod backup create")
            self.backups += 1

        # Pruning gives up while the backup after a release runs.
        wait_for("the pruning", lambda: self.machine.run(f"synod backup prune --keep {KEEP} && echo pruned"), 120)

    def play_quarter(self) -> None:
        works = [self.play_incidents, self.play_backups, *(application.play_quarter for application in self.applications)]
        with ThreadPoolExecutor(len(works)) as pool:
            futures = [pool.submit(work) for work in works]
            while wait(futures, POLL_S).not_done:
                self.note_runs()

        for future in futures:
            future.result()
        self.note_runs()

    def milliseconds(self, script: str) -> float:
        """Times a script on the machine, without the time to get there."""
        timed = f"began=$(date +%s%N) && {{ {script}; }} >/dev/null && echo $(($(date +%s%N) - began))"
        return int(self.machine.run(timed)) / 1e6

    def measure_commands(self) -> Row:
        shop = self.applications[0]
        scripts = {"ps": "synod ps", "explain": "synod explain", "deploy --dry-run": f"cd /root/{shop.name} && synod deploy --dry-run"}
        times = {name: [self.milliseconds(script) for _ in range(QUICK_SAMPLES)] for name, script in scripts.items()}
        times["deploy"] = [self.milliseconds(shop.prepare(RESTING)) for _ in range(RELEASE_SAMPLES)]

        return {f"`synod {name}`, ms": statistics.median(samples) for name, samples in times.items()}

    def measure_memory(self) -> Row:
        row: Row = {}
        for name, unit in UNITS.items():
            line = self.machine.run(f"grep RssAnon /proc/$(systemctl show -P MainPID {unit})/status")
            row[f"memory of the {name}, MiB"] = int(line.split()[1]) / 1024
        return row

    def measure_keys(self) -> Row:
        counts: Counter[str] = Counter()
        sizes: Counter[str] = Counter()
        for pair in self.query("get --prefix synod/"):
            part = next((name for name, prefix in TIMED_KEYS.items() if str(pair["key"]).startswith(prefix)), OTHER_KEYS)
            counts[part] += 1
            sizes[part] += length(pair["key"]) + length(pair["value"])

        row: Row = {f"keyspace with its history, KiB{TIMED}": self.keyspace_kib()}
        for part in (*TIMED_KEYS, OTHER_KEYS):
            mark = TIMED if part in TIMED_KEYS else ""
            row[f"current keys of {part}{mark}"] = counts[part]
            row[f"current keys of {part}, KiB{mark}"] = sizes[part] / 1024
        return row

    def measure_directories(self) -> Row:
        row: Row = {}
        # `du` fails if a file is deleted while it reads, and still prints the sums.
        for line in self.machine.run("du -skx /var/lib/synod/*/ /var/lib/synod-container-worker || true").splitlines():
            kib, path = line.split("\t")
            directory = Path(path).relative_to("/var/lib")
            mark = TIMED if directory.name in TIMED_DIRECTORIES else ""
            row[f"`{directory}`, KiB{mark}"] = int(kib)
        return row

    def count_work(self) -> Row:
        return {
            "releases": sum(application.releases for application in self.applications),
            "scheduled runs": sum(len(application.runs) for application in self.applications),
            "incidents": len(self.query("incidents")),
            "removed applications": self.previews,
            "backups": self.backups,
        }

    def measure(self) -> Row:
        # Memory comes first, because reading all keys adds to it.
        return self.count_work() | self.measure_memory() | self.measure_commands() | self.measure_keys() | self.measure_directories()

    def compact(self) -> float:
        """Discards the history of keys, and returns the keyspace's size in KiB."""
        before = self.keyspace_kib()
        revision = int(self.metric("etcd_debugging_mvcc_current_revision"))
        self.machine.run(f"synod keyspace compact {revision}")

        wait_for("the compaction", lambda: self.keyspace_kib() < before, 60)
        return self.keyspace_kib()


def print_table(quarters: list[Row]) -> None:
    print("| after quarter | 1 | 2 | 3 | 4 | fourth / first |\n|---|---|---|---|---|---|")
    for name in quarters[-1]:
        values = [quarter.get(name, 0) for quarter in quarters]
        ratio = f"**{values[-1] / values[0]:.2f}**" if values[0] else ""
        print("|", " | ".join([name, *(f"{value:,.0f}" for value in values), ratio]), "|")


def test() -> None:
    with machines("a") as (machine,):
        progress("init, and the first releases")
        site = Site(machine)

        began = time.monotonic()
        quarters: list[Row] = []
        for number in range(1, 5):
            progress(f"quarter {number}")
            site.play_quarter()
            quarters.append(site.measure())
            progress(json.dumps({name: round(value) for name, value in quarters[-1].items()}, ensure_ascii=False))

        minutes = (time.monotonic() - began) / 60
        print_table(quarters)
        print(f"\n{NOTE.format(minutes=minutes, compacted=site.compact())}")


main(test)

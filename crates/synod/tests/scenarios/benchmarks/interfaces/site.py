"""One machine with backups, a receiver, and a growing number of small applications."""

import http.client
import json
import os
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

from scenarios.harness.base import SYNOD, Machine, get, key_pair, run, synod, wait_for
from scenarios.harness.booted import GATEWAY
from scenarios.harness.boxes import box, push_box
from scenarios.harness.laptop import BUCKET, S3_URL, WEBHOOK, start_bucket, start_webhook
from scenarios.harness.name_servers import start_cloudflare
from scenarios.harness.one_machine import OneMachine, root_context

RELEASES, START_LINES, REQUESTS = 3, 200, 50
#: Every fifth application also has a volume and a schedule.
FULL_EVERY = 5
#: Each application has logged a line every minute for a week.
PAST_MINUTES = 7 * 24 * 60
DEPLOYS_AT_ONCE = 12
NEVER = "0 0 29 2 *"
CONSOLE_HOST, DNS_TOKEN = "console.example.test", "the-token"
WEB = """mkdir -p /www; echo ok >/www/index.html
seq $START_LINES | awk -v trace=TRACE '{print "level=info msg=ordered customer=c" $1 % 7 " order=" $1 ($1 < 3 ? " trace_id=" trace : "")}'
printf 'Traceback (most recent call last):\\n  File "/app/prices.py", line 12, in price_of\\nKeyError: price\\n' >&2
httpd -p 8000 -h /www
while sleep 10; do echo level=info msg=alive; done"""


def certify(name: str, subject: str) -> None:
    """Writes a self-signed certificate and its key."""
    key = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-keyout", f"{name}.key"]
    names = ["-subj", f"/CN={name}", "-addext", f"subjectAltName={subject}", "-addext", "basicConstraints=CA:false"]
    run("openssl", "req", "-x509", *key, *names, "-days", "90", "-out", f"{name}.pem")


def service(script: str, *volumes: str, **settings: object) -> dict[str, object]:
    return box(script, *volumes, image="box:1", pull_policy="never", mem_reservation="16m", stop_signal="SIGKILL", **settings)


def scheduled(script: str) -> dict[str, object]:
    return service(script) | {"x-synod": {"schedule": NEVER}}


@dataclass
class Application:
    number: int

    @property
    def name(self) -> str:
        return f"app{self.number}"

    @property
    def host(self) -> str:
        return f"{self.name}.example.test"

    @property
    def trace(self) -> str:
        return f"{self.number:a>32}"

    def write(self, version: object) -> None:
        variables = {"VERSION": str(version), "START_LINES": str(START_LINES)}
        # In a variable, the trace's ID would be masked as a secret.
        script = WEB.replace("TRACE", self.trace)
        services = {"web": service(script, restart="always", environment=variables) | {"x-synod": {"hosts": [self.host], "port": 8000}}}
        project: dict[str, object] = {"name": self.name, "services": services}
        if self.number % FULL_EVERY == 0:
            services["store"] = service("echo an order >>/data/orders; exec sleep 1d", "data:/data", restart="always")
            services["report"] = scheduled("echo the report is sent")
            project["volumes"] = {"data": {}}

        Path(self.name).mkdir(exist_ok=True)
        Path(self.name, "compose.yaml").write_text(json.dumps(project))


class Site:
    def __init__(self) -> None:
        # The Python package runs `synod`, and `synod login` writes to the home directory.
        Path("bin").mkdir()
        Path("bin/synod").symlink_to(SYNOD)
        os.environ.update(PATH=f"{Path.cwd()}/bin:{os.environ['PATH']}", XDG_CONFIG_HOME=f"{Path.cwd()}/config", SYNOD_MIN_HEALTHY_TIME="0s")

        # The first machine brings the bridge on which the outside services listen.
        machine = Machine(1, is_apart=True)
        self.machine = OneMachine(machine, Path.cwd(), *self.start_outside_services())
        self.spare = Machine(2, is_apart=True)
        self.tls = root_context()
        self.applications: list[Application] = []

        synod("notify", "add", "chat", WEBHOOK)
        self.incident = self.open_incident()

    def start_outside_services(self) -> list[str]:
        """Starts a bucket, a chat and a DNS provider. Returns the node's options."""
        start_webhook()
        key, secret = start_bucket()
        synod("backup", "key", "backup.key")
        key_file = str(Path("backup.key").resolve())
        os.environ.update(AWS_ENDPOINT_URL=S3_URL, AWS_ACCESS_KEY_ID=key, AWS_SECRET_ACCESS_KEY=secret, SYNOD_BACKUP_KEY_FILE=key_file)

        certify("console", f"DNS:{CONSOLE_HOST}")
        certify("pebble", f"IP:{GATEWAY}")
        os.environ["SSL_CERT_FILE"] = str(Path("pebble.pem").resolve())
        self.dns_url = start_cloudflare(DNS_TOKEN, [])

        # A backup that nobody has asked for would disturb the other measurements.
        return [f"--backup-to={BUCKET}", f"--backup-key-file={key_file}", f"--backup-schedule={NEVER}", "--backup-after-release-s=0"]

    def open_incident(self) -> str:
        Path("broken.yaml").write_text(json.dumps({"name": "broken", "services": {"check": scheduled("echo 'KeyError: price' >&2; exit 1")}}))
        synod("deploy", "broken.yaml")
        synod("job", "trigger", "broken-check", "--detach")

        found = wait_for("an incident", lambda: synod("incidents", "--application=broken", "--output=json").splitlines(), 120)
        return str(json.loads(found[0])["id"])

    def push_image(self, tag: str) -> None:
        push_box(f"https://{self.machine.address}:9000", key_pair(), volume=tag)

    def push_past(self, application: Application) -> None:
        now_ns = time.time_ns()
        lines = [[str(now_ns - age * 60 * 10**9), f"level=info msg=ordered customer=c{age % 7} order={age}"] for age in range(PAST_MINUTES, 0, -1)]
        job = f"{application.name}-web"
        body = json.dumps({"streams": [{"stream": {"application": application.name, "service": job, "job": job}, "values": lines}]})

        with closing(http.client.HTTPSConnection(self.machine.address, 2379, timeout=60, context=self.tls)) as connection:
            connection.request("POST", "/loki/api/v1/push", body, {"Content-Type": "application/json"})
            response = connection.getresponse()
            assert response.status == 204, response.read()

    def add(self, application: Application) -> None:
        for version in range(RELEASES):
            application.write(version)
            synod("deploy", cwd=application.name)
        self.push_past(application)

        address = f"{self.machine.address}:80"
        wait_for(application.host, lambda: get(address, "/", application.host))
        with closing(http.client.HTTPConnection(address)) as connection:
            for number in range(REQUESTS):
                connection.request("GET", "/" if number % 10 else "/missing", headers={"Host": application.host})
                connection.getresponse().read()

    def grow_to(self, count: int) -> None:
        added = [Application(number) for number in range(len(self.applications) + 1, count + 1)]
        with ThreadPoolExecutor(DEPLOYS_AT_ONCE) as pool:
            list(pool.map(self.add, added))
        self.applications += added

    # The subjects are new at each size, so that they have the same past.
    @property
    def observed(self) -> Application:
        return self.applications[-1]

    @property
    def changed(self) -> Application:
        return self.applications[-1 - FULL_EVERY]

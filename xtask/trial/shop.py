"""The reference application on one node, as containers or as processes, behind a balancer."""

import json
import os
import shlex
import shutil
import sys
import sysconfig
import threading
import time
from abc import ABC, abstractmethod
from http.server import ThreadingHTTPServer
from pathlib import Path

HERE = Path(__file__).resolve().parent
TESTS = HERE.parents[1] / "crates/synod/tests"
REFERENCE = TESTS / "reference"
sys.path += [str(TESTS), str(REFERENCE)]

from scenarios.harness import base as harness  # noqa: E402
from scenarios.harness import judge  # noqa: E402
import provider  # noqa: E402

NODE, HOST = "198.18.0.1", "shop.example.com"
BALANCER = f"{NODE}:80"
PROVIDER_PORT = 7002
PROVIDER_URL = f"http://{judge.OUTSIDE}:{PROVIDER_PORT}"
TABLES = """
CREATE TABLE reviews (id serial PRIMARY KEY, body text);
INSERT INTO reviews (body) VALUES ('Arrived on time. '), ('Good value.');
CREATE TABLE invoices AS SELECT id, 'Customer' || id % 200000 || '@example.com' AS email FROM generate_series(1, 1000000) id;
CREATE INDEX invoices_email ON invoices (lower(email));
ANALYZE;
"""
# A file of the package `orders`, a text in it, and the text's replacement.
Edit = tuple[str, str, str]
OVERLAY: tuple[Edit, ...] = (
    ("settings.py", '"orders.views"', '"orders.pages"'),
    ("settings.py", '"/uploads"', 'os.environ.get("MEDIA_ROOT", "/uploads")'),
    ("settings.py", "CELERY_TASK_ACKS_LATE", 'CELERY_IMPORTS = ["orders.batches"]\nCELERY_TASK_ACKS_LATE'),
)


class Provider(provider.Handler):  # type: ignore[misc]
    delay = 0.03
    is_booking = True

    def do_GET(self) -> None:
        time.sleep(self.delay)
        self.reply(b"4.90")

    def do_POST(self) -> None:
        time.sleep(self.delay)
        if self.is_booking:
            super().do_POST()
        else:
            self.rfile.read(int(self.headers["Content-Length"]))
            self.send_error(503)

    def log_message(self, *_: object) -> None:
        pass


def is_shipped(order: bytes) -> bool:
    return order in provider.SHIPMENTS


def synod(*args: str | Path, **options: object) -> str:
    return str(harness.synod(*args, input=options.pop("input", ""), timeout=150, **options))


def nginx_configuration(directives: str) -> str:
    return (REFERENCE / "nginx.conf").read_text().replace("http {", f"http {{ {directives}".rstrip())


class Shop(ABC):
    def __init__(self, archives: list[str]) -> None:
        """Starts the node, the balancer and the provider, and deploys. Needs the harness's namespaces."""
        self.work = Path.cwd()
        self.work.chmod(0o755)
        self.uploads = self.work / "uploads"
        self.version = 1
        harness.run("mount", "--mkdir", "-t", "tmpfs", "-o", "size=64m", "tmpfs", self.uploads)
        [self.machine] = harness.start_cluster(1, "--jobs", "--job-offer=cores=4,memory=8GiB", is_apart=True)
        harness.start("proxy", *self.machine.enter, harness.SYNOD, "proxy", "--listen=127.0.0.1:8081", f"--public-listen={BALANCER}")
        server = ThreadingHTTPServer((judge.OUTSIDE, PROVIDER_PORT), Provider)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        for service in ("web", "worker"):
            self.write_source(service, ())
        self.install(archives)
        self.sql(TABLES)
        self.redis("config", "set", "maxmemory", "32mb")
        synod("route", "set", HOST, "shop-nginx")
        harness.wait_for("the shop", lambda: harness.get(BALANCER, "/history/1", HOST))

    @abstractmethod
    def install(self, archives: list[str]) -> None:
        """Deploys all services."""

    @abstractmethod
    def update(self, service: str, variables: dict[str, str]) -> None:
        """Deploys `web` or `worker` from its copy of the source, with these further variables."""

    @abstractmethod
    def configure_nginx(self, directives: str) -> None:
        """Restarts nginx with its first configuration, and these further directives in `http`."""

    def write_source(self, service: str, edits: tuple[Edit, ...]) -> None:
        package = self.work / "shop" / service / "orders"
        shutil.rmtree(package, ignore_errors=True)
        for source in (REFERENCE / "app/orders", HERE / "overlay"):
            shutil.copytree(source, package, dirs_exist_ok=True)
        for name, old, new in OVERLAY + edits:
            text = (package / name).read_text()
            assert old in text, f"{name} lacks {old}"
            (package / name).write_text(text.replace(old, new))

    def release(self, service: str, *edits: Edit, **variables: str) -> None:
        """Deploys a new version, which differs from the first only by these edits and variables."""
        self.version += 1
        self.write_source(service, edits)
        self.update(service, {"RELEASE": str(self.version), **variables})

    def sql(self, statements: str) -> None:
        synod("job", "exec", "shop-db", "--", "psql", "-U", "postgres", "-v", "ON_ERROR_STOP=1", input=statements)

    def redis(self, *command: str) -> None:
        synod("job", "exec", "shop-redis", "--", "redis-cli", "-e", *command)

    def nft(self, rules: str) -> None:
        """Changes the firewall of the node's network namespace."""
        harness.run(*self.machine.enter, "nft", "--file", "-", input=f"{rules}\n")

    def restart(self, service: str) -> None:
        synod("job", "restart", f"shop-{service}")

    def start_chore(self, name: str) -> None:
        like = ["--application=shop", f"--name={name}", "--like=shop-worker", "--detach"]
        synod("job", "run", *like, "--command", "python3", "-m", "orders.chores", name)

    def stop_chore(self, name: str) -> None:
        synod("job", "stop", f"shop-{name}")


class Containers(Shop):
    def install(self, archives: list[str]) -> None:
        key = synod("object", "key", "--output=json")
        harness.run(sys.executable, REFERENCE / "push.py", f"{NODE}:9000", *archives, input=key)
        for name in ("compose.yaml", "nginx.conf"):
            shutil.copy(REFERENCE / name, self.work / "shop")
        self.services: dict[str, dict[str, object]] = {
            "web": {"volumes": ["./web/orders:/app/orders:ro", f"{self.uploads}:/uploads"]},
            # A process has this limit by default.
            "worker": {"volumes": ["./worker/orders:/app/orders:ro"], "mem_limit": "256m"},
        }
        self.update("web", {"RELEASE": "1"})

    def update(self, service: str, variables: dict[str, str]) -> None:
        self.services[service]["environment"] = variables
        (self.work / "shop/compose.override.yaml").write_text(json.dumps({"services": self.services}))
        self.deploy()

    def configure_nginx(self, directives: str) -> None:
        (self.work / "shop/nginx.conf").write_text(nginx_configuration(directives))
        self.deploy()

    def deploy(self) -> None:
        synod("deploy", "compose.yaml", cwd=self.work / "shop", env=os.environ | {"PROVIDER_URL": PROVIDER_URL})


class Processes(Shop):
    """Runs the images' programs, unpacked into one directory, on fixed ports."""

    def install(self, archives: list[str]) -> None:
        self.root = self.work / "programs"
        self.root.mkdir()
        for archive in archives:
            harness.run("sh", "-c", 'tar -xOf "$0" layer.tar.gz | tar -xz -C "$1"', archive, self.root)
        tcp = ["--tcp", "--stop-first", "--min-healthy-time=1s"]
        database = f"""export PGDATA=$SYNOD_VOLUME_DB/data
            if [ ! -d "$PGDATA" ]; then
                echo not-a-secret >password
                initdb -U postgres --no-sync --no-locale -E UTF8 --pwfile password --auth-local trust --auth-host scram-sha-256
                echo "host all all all scram-sha-256" >>"$PGDATA/pg_hba.conf"
            fi
            exec postgres -h {NODE} -k {self.root}/tmp -c shared_buffers=192MB"""
        limits = ["--port=db=5432", "--volume=db", "--memory=768MiB", "--stop-signal=SIGINT"]
        self.deploy("db", [*tcp, *limits], {"PGHOST": f"{self.root}/tmp"}, ["sh", "-c", database])
        queue = 'exec redis-server --appendonly yes --protected-mode no --dir "$SYNOD_VOLUME_QUEUE"'
        self.deploy("redis", [*tcp, "--port=redis=6379", "--volume=queue"], {}, ["sh", "-c", queue])
        self.update("web", {"RELEASE": "1"})
        self.update("worker", {"RELEASE": "1"})
        self.write_nginx("")
        nginx = ["nginx", "-e", "stderr", "-c", f"{self.work}/nginx.conf"]
        self.deploy("nginx", ["--port=http=8080", "--stop-first", "--min-healthy-time=1s"], {}, nginx)

    def configure_nginx(self, directives: str) -> None:
        self.write_nginx(directives)
        self.restart("nginx")

    def write_nginx(self, directives: str) -> None:
        temporary = "".join(f"{kind}_temp_path {self.root}/tmp/{kind}; " for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
        text = nginx_configuration(directives)
        for old, new in (
            ("user nginx;", f"daemon off; pid {self.root}/tmp/nginx.pid;"),
            ("/var/log/nginx/error.log", "stderr"),
            ("access_log /var/log/nginx/access.log;", f"access_log {self.root}/tmp/access.log; {temporary}"),
            ("listen 80;", "listen 8080;"),
            ("web:8000", f"{NODE}:8000"),
        ):
            text = text.replace(old, new)
        (self.work / "nginx.conf").write_text(text)

    def update(self, service: str, variables: dict[str, str]) -> None:
        settings = {
            "PYTHONPATH": f".:{self.root}/usr/local/lib/site-packages",
            "PYTHONUNBUFFERED": "1",
            "DJANGO_SETTINGS_MODULE": "orders.settings",
            "SCHEMA": "2",
            "DB_HOST": NODE,
            "DB_PASSWORD": "not-a-secret",
            "REDIS_HOST": NODE,
            "PROVIDER_URL": PROVIDER_URL,
            "MEDIA_ROOT": str(self.uploads),
        }
        if service == "web":
            options = ["--port=http=8000", "--stop-first", "--check-path=/up", "--memory=512MiB", "--cores=1.5"]
            command = "gunicorn --bind 0.0.0.0:8000 --threads 4 --timeout 300 django.core.wsgi:get_wsgi_application()"
            # Only the first release has migrations.
            options.append(f"--release-command={'python3 -m django migrate orders 0002' if self.version == 1 else ''}")
        else:
            options = ["--no-port"]
            command = "celery --app orders.tasks worker --pool solo --loglevel warning --without-gossip --without-mingle --without-heartbeat"
        self.deploy(service, [*options, "--upload"], settings | variables, ["python3", "-m", *shlex.split(command)])

    def deploy(self, service: str, options: list[str], variables: dict[str, str], command: list[str]) -> None:
        [postgres] = self.root.glob("usr/lib/postgresql/*/bin")
        libraries = f"/usr/lib/{sysconfig.get_config_var('MULTIARCH')}"
        paths = {
            "PATH": f"{postgres}:{self.root}/usr/sbin:{self.root}/usr/bin",
            # The C library must be the machine's, like the loader.
            "LD_LIBRARY_PATH": f"{libraries}:{self.root}{libraries}",
        }
        environment = [f"--env={name}={value}" for name, value in (paths | variables).items()]
        directory = self.work / "shop" / service
        directory.mkdir(exist_ok=True)
        synod("deploy", service, "--application=shop", "--run-as=nobody", *options, *environment, "--command", *command, cwd=directory)

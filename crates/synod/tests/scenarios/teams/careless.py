"""careless.py SYNOD PEERS: a careless team takes all it can, beside the reference application.

Both run on the cluster's only member, which has a small disk and little memory.
"""

## needs: mkfs.ext4 nft peers/deb/runc
## test: reference_application_is_unharmed_by_a_careless_team
##   alone

import json
import os
import subprocess
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from scenarios.harness.base import STOP_AT_EXIT, SYNOD, get, main, run, start, start_cluster, synod, wait_for
from scenarios.harness.judge import Synod, build_images

ARCHIVES = build_images()
MEMORY = 2560 << 20
TEAM = "--user=team:team"
BACKUP = ["--to", "backups", "--key-file", "backup.key"]

EXPORTER = """
import http.server as h
page = "# TYPE visits counter\\n" + "".join('visits{user="%d"} 1\\n' % n for n in range(30000))
class Handler(h.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.end_headers()
        self.wfile.write(page.encode() if self.path == "/metrics" else b"")
h.HTTPServer(("0.0.0.0", 8000), Handler).serve_forever()
"""
LEAK = "import time\nheld = []\nwhile True: held.append(b'x' * (16 << 20)); time.sleep(0.05)"
FILL = "import sys, time\nwhile True: open(sys.argv[1], 'ab').write(bytes(8 << 20)); time.sleep(0.1)"
PROGRAMS = {
    "memory": ["python3", "-c", LEAK],
    "disk": ["python3", "-c", FILL, "/data/file"],
    "layer": ["python3", "-c", FILL, "/tmp/file"],
    "processes": ["sh", "-c", "(while :; do sleep 600 & done) 2>/dev/null; exec sleep 600"],
    "logs": ["sh", "-c", "while :; do seq 20000; sleep 0.2; done"],
    "series": ["python3", "-c", EXPORTER],
    "dump": ["sleep", "600"],
}


@contextmanager
def small_machine() -> Iterator[str]:
    """Starts the member with limited memory and disk, and yields its address."""
    run("truncate", "--size=3G", "disk.img")
    run("mkfs.ext4", "-q", "-m0", "disk.img")
    run("mount", "--mkdir", "-o", "loop", "disk.img", "disk")
    root, limit = Path("/sys/fs/cgroup/memory"), "memory.limit_in_bytes"
    if not root.exists():
        root, limit = root.parent, "memory.max"
    cap = root / Path.cwd().name
    cap.mkdir()
    try:
        (cap / limit).write_text(str(MEMORY))
        (cap / "cgroup.procs").write_text("0")
        options = ["--jobs", "--job-offer=cores=4", "--data-dir=disk/n1", "--bcrypt-cost=4"]
        [machine] = start_cluster(1, *options, is_apart=True)
        (root / "cgroup.procs").write_text("0")
        yield machine.address
    finally:
        for process in STOP_AT_EXIT:
            run("kill", "-INT", str(process.pid), check=False)
            process.wait(60)
        run("find", cap, "-depth", "-type", "d", "-delete", check=False)


def deploy_careless_services() -> None:
    services: dict[str, dict[str, object]] = {
        name: {"image": "reference/app:1", "entrypoint": argv, "mem_reservation": "32m"}
        for name, argv in PROGRAMS.items()
    }
    services["disk"]["volumes"] = ["data:/data"]
    services["series"]["ports"] = ["8000"]
    endless = {"SYNOD_BACKUP_DUMP": "while sleep 1; do echo; done"}
    services["dump"] |= {"volumes": ["rows:/data"], "environment": endless}
    project = {"name": "lab", "services": services, "volumes": {"data": {}, "rows": {}}}
    Path("lab.yaml").write_text(json.dumps(project))
    start("lab", SYNOD, "deploy", "lab.yaml", TEAM)
    wait_for("its services", lambda: synod("job", "list", TEAM).count("lab-") == len(services))


def repeat_until_refused(reason: str, *args: str, **options: str) -> None:
    for number in range(100):
        first, *rest = (arg.replace("#", str(number)) for arg in args)
        if reason in synod(first, TEAM, *rest, check=False, **options):
            return
    raise AssertionError(f"{args} was never refused with {reason!r}")


def take_the_rest() -> None:
    large = [f"--env=V{number}={'x' * 60_000}" for number in range(4)]
    job = ["job", "run", "--application=lab", "--name=job#", "--image=reference/app:1", "--detach"]
    small = ["--cores=0.01", "--memory=16MiB", *large, "--command", "sleep", "600"]
    repeat_until_refused("jobs quota", *job, *small)
    repeat_until_refused("files quota", "file", "set", "lab/#", "--parents", input="x" * 200_000)


def wait_for_status(job: str, text: str) -> None:
    def has_text() -> bool:
        status = synod("job", "status", job)
        assert text in status, status + synod("job", "logs", job, "--stderr", check=False)[-500:]
        return True

    wait_for(text, has_text, 60)


def test() -> None:
    with small_machine() as address:
        for name in ("root", "team"):
            synod("user", "add", name, input=f"{name}\n")
        synod("role", "grant-application", "lab", "lab", "--image=reference/app")
        synod("user", "grant-role", "team", "lab")
        synod("auth", "enable")
        os.environ["SYNOD_USER"] = "root:root"
        quotas = ["--jobs=10", "--memory=512MiB", "--cpu=1", "--files=1MiB", "--volumes=256MiB"]
        synod("application", "set", "lab", *quotas, "--series=5000", "--dump-time=5s")
        site = Synod(address, ARCHIVES)
        site.deploy()
        assert site.request("/orders", b"")[0] == 200

        answers: list[object] = []
        is_done = threading.Event()

        def visit() -> None:
            while not is_done.wait(0.1):
                try:
                    answers.append(site.request("/")[0])
                except OSError as error:
                    answers.append(error)

        threading.Thread(target=visit, daemon=True).start()
        deploy_careless_services()
        take_the_rest()
        wait_for_status("lab-memory", "ran out of memory")
        for job in ("lab-disk", "lab-layer"):
            wait_for_status(job, "quota")
        wait_for("the verdict", lambda: "Application lab" in synod("explain", check=False), 60)

        synod("backup", "key", "backup.key")
        backup = subprocess.run([SYNOD, "backup", "create", *BACKUP], capture_output=True, text=True, check=False)
        assert backup.returncode == 1 and "lab --dump-time" in backup.stderr, backup
        saved = synod("backup", "dump", "--from", *BACKUP[1:], "shop_db", "-")
        assert "orders_order" in saved
        time.sleep(5)
        is_done.set()
        assert len(answers) > 100 and set(answers) == {200}, [a for a in answers if a != 200]
        for service in ("db", "redis", "web", "worker", "nginx"):
            [task] = json.loads(synod("job", "status", f"shop-{service}", "-o", "json"))["tasks"]
            assert not task["record"].get("before"), task

        # The release replaces `web`, which has a volume and so stops first.
        site.deploy(RELEASE="2")
        assert "release 2" in get(site.address, "/") and site.request("/orders", b"")[0] == 200
        print(synod("application", "show", "lab"), synod("explain", check=False))


main(test)

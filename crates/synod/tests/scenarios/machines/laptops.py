"""scenarios.machines.laptops SYNOD PEERS [CASE...]: work on machines depends on no single laptop.

Machines join with the request of `synod join`, and a stand-in for `ssh` records where a command would log in.
"""

## needs: openssl
## test: work_on_machines_depends_on_no_single_laptop

import base64
import functools
import http.client
import json
import os
import pty
import select
import signal
import ssl
import subprocess
from pathlib import Path
from typing import Any

from scenarios.harness.base import SCALE, STOP_AT_EXIT, SYNOD, main, run, start, start_cluster, synod, wait_for
from scenarios.harness.cases import attempt, run_cases
from scenarios.harness.users import AS_ROOT, SECURE_ADDRESS, start_secure

LIST_PATH = "/synod/join/machines"
SSH = """#!/bin/sh
while [ $# -gt 0 ] && [ "$1" != -- ]; do shift; done
echo "$2" >>logins
exit 255
"""


def as_root(*args: str) -> str:
    return synod(*args, env=os.environ | AS_ROOT)


def context_file(laptop: str) -> Path:
    return Path(laptop, "synod/contexts/prod.json")


def variables(laptop: str) -> dict[str, str]:
    return {"XDG_CONFIG_HOME": str(Path(laptop).resolve()), "SYNOD_CONTEXT": "prod", "PATH": f"{Path.cwd()}/mock:{os.environ['PATH']}"}


def log_in(laptop: str, user: str = "root") -> None:
    credential = json.loads(as_root("credential", "create", laptop, f"--for={user}", "-ojson"))["credential"]
    synod("login", "-", "--context=prod", input=credential, env=os.environ | variables(laptop))


def post(laptop: str, path: str, body: object, source: str = "127.0.0.1") -> tuple[int, str]:
    Path("identity.pem").write_text(json.loads(context_file(laptop).read_text())["identity"])
    context = ssl.create_default_context(cafile="cluster.pem")
    context.load_cert_chain("identity.pem")

    connection = http.client.HTTPSConnection(SECURE_ADDRESS, 2379, source_address=(source, 0), context=context)
    connection.request("POST", path, json.dumps(body), {"Content-Type": "application/json"})
    response = connection.getresponse()
    return response.status, response.read().decode()


def join(name: str, address: str) -> None:
    _, token_id, data = as_root("join-token", "create", "--machines").strip().split(".")
    secret = base64.urlsafe_b64encode(base64.urlsafe_b64decode(f"{data}==")[4:36]).decode().rstrip("=")
    run("sh", "-c", "openssl ecparam -genkey -name prime256v1 | openssl ec -pubout -outform DER -out public.der")
    key = base64.b64encode(Path("public.der").read_bytes()[-65:]).decode()

    worker = {"id": token_id, "secret": secret, "name": name, "public_key": key}
    request = {"worker": worker, "balancer_key": key, "proof": name, "is_founder": False, "dry_run": False}
    status, text = post("first", "/synod/join/machine", request, address)
    assert status == 200, text


def logins(laptop: str, *command: str) -> set[str]:
    """Returns the destinations that a command has passed to `ssh`."""
    Path("logins").write_text("")
    print(attempt(*command, **variables(laptop))[1])
    return set(Path("logins").read_text().split())


def second_laptop() -> None:
    Path("mock").mkdir()
    Path("mock/ssh").write_text(SSH)
    Path("mock/ssh").chmod(0o755)
    start_secure()
    node = STOP_AT_EXIT[-1]
    log_in("first")
    join("b", "127.0.0.3")
    join("c", "127.0.0.4")

    # A context with `hosts` instead of `machines` fills the list, but brings no removed machine back.
    older = json.loads(context_file("first").read_text())
    del older["machines"]
    older["hosts"] = {name: f"root@{name}" for name in ("b", "c", "removed")}
    context_file("first").write_text(json.dumps(older))
    assert logins("first", "doctor", "--ssh") == {"root@b", "root@c"}

    log_in("second")
    assert logins("second", "doctor", "--ssh") == {"root@b", "root@c"}
    assert logins("second", "upgrade", "--dry-run") == {"root@b"}
    assert "has b, c, but no" in attempt("machine", "reboot", "d", **variables("second"))[1]

    as_root("user", "add", "ann", "--no-password")
    log_in("team", "ann")
    entry = json.loads(context_file("second").read_text())["machines"]["b"]
    assert post("team", LIST_PATH, {"b": entry | {"destination": "ann@b"}})[0] == 403
    assert post("first", LIST_PATH, {"b": entry | {"destination": "-v"}})[0] == 400

    # A rebuild revokes the original's machines in the same way.
    assert post("first", "/synod/join/revoke", {"worker": "c"})[0] == 200
    join("c", "127.0.0.5")
    for laptop in ("first", "second"):
        assert logins(laptop, "doctor", "--ssh") == {"root@b"}

    node.send_signal(signal.SIGINT)
    node.wait()
    assert "root@b: log in" in attempt("upgrade", "--dry-run", **variables("second"))[1]


def query(*command: str) -> list[Any]:
    return [json.loads(line) for line in synod(*command, "--output=json").splitlines()]


@functools.cache
def deploy_on_first_node() -> None:
    # Only a node with a cluster file or a target for backups runs operations.
    synod("backup", "key", "backup.key")
    Path("backups").mkdir()
    target = [f"--backup-to={Path('backups').resolve()}", f"--backup-key-file={Path('backup.key').resolve()}"]

    start_cluster(2, "--jobs", *target, "--backup-schedule=@yearly", is_apart=True, has_ids=True)
    synod("job", "drain", "n2")
    for name in ("blog", "shop"):
        options = [f"--application={name}", f"--volume={name}_data", "--no-port", "--cores=0.1", "--min-healthy-time=1s"]
        synod("deploy", f"{name}-db", *options, "--command", "sleep", "900")

    synod("job", "drain", "n2", "--off")


def closed_laptop() -> None:
    deploy_on_first_node()
    command = start("drain", SYNOD, "job", "drain", "n1", "--move-volumes")
    wait_for("the first move", lambda: "runs in the cluster" in Path("drain.log").read_text())
    command.kill()
    command.wait()

    wait_for("both moves", lambda: [move["status"]["state"] for move in query("backup", "operations")] == ["succeeded"] * 2, 90)
    assert {volume["node"] for volume in query("volume", "list") if volume["state"] != "orphan"} == {"n2"}
    assert "is drained" in synod("job", "drain", "n1", "--move-volumes")


def redirected_question() -> None:
    def states() -> list[str]:
        return [volume["state"] for volume in query("volume", "list") if volume["volume"] == "blog_data"]

    deploy_on_first_node()
    synod("job", "stop", "blog-db")
    wait_for("the stop", lambda: states() == ["unused"])

    terminal, inner = pty.openpty()
    command = subprocess.Popen([SYNOD, "volume", "remove", "blog_data"], stdin=inner, stderr=subprocess.DEVNULL)
    assert select.select([terminal], [], [], 30 * SCALE)[0] and b"[y/N]" in os.read(terminal, 4096)

    os.write(terminal, b"n\n")
    assert command.wait() != 0 and states() == ["unused"]


def test() -> None:
    run_cases(second_laptop, closed_laptop, redirected_question)


if __name__ == "__main__":
    main(test)

"""scenarios.teams.departure SYNOD PEERS [CASE...]: a person copies all that they can, and then leaves.

Each copy must have ended with the person, or end once the advised commands have run.
"""

## needs: openssl peers/aws peers/deb/pebble
## test: copies_end_with_their_person_or_with_the_advised_commands

import base64
import json
import os
import shutil
import ssl
import threading
from collections.abc import Callable
from functools import cache
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from itertools import count
from pathlib import Path
from typing import Any

from scenarios.harness.base import PEERS, STOP_AT_EXIT, SYNOD, main, run, start, synod, wait_for
from scenarios.harness.cases import attempt, paste, run_cases
from scenarios.harness.console_host import HOST, add_user, sign_in, start_console
from scenarios.harness.objects import S3_URL, WITH_OBJECTS, join_worker, pair_in, s3, status
from scenarios.harness.users import SECURE_ADDRESS, start_secure

#: Each copy, by the kind and name with which the commands list it, and a check of whether it works.
Copies = dict[str, Callable[[], bool]]

CHAT = "http://127.0.0.1:8099"
PRESIGN = "import boto3; print(boto3.client('s3').generate_presigned_url('get_object', {'Bucket': 'photos', 'Key': 'a'}))"
NUMBERS = count(1)
POSTED: list[str] = []


class Chat(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["Content-Length"]))
        POSTED.append(self.path)
        self.send_response(200)
        self.end_headers()

    def log_message(self, *_: Any) -> None:
        pass


def node_options() -> list[str]:
    Path("backups").mkdir(exist_ok=True)
    backups = [f"--backup-to={Path('backups').resolve()}", f"--backup-key-file={Path('backup.key').resolve()}"]
    return [WITH_OBJECTS, "--bcrypt-cost=4", "--backup-schedule=@yearly", *backups]


@cache
def cluster() -> ssl.SSLContext:
    """Starts a cluster with objects, backups, a receiver, and two applications that have secrets."""
    threading.Thread(target=ThreadingHTTPServer(("127.0.0.1", 8099), Chat).serve_forever, daemon=True).start()
    synod("backup", "key", "backup.key")
    tls = start_console(*node_options())
    join_worker("w1", synod("admin", "join-token", "create").strip(), 2378)

    pair = pair_in(synod("object", "key", "-ojson"))
    assert [s3(pair, "PUT", "/photos"), s3(pair, "PUT", "/photos/a", "-d", "1")] == [200, 200]
    add_user("uploader")
    synod("role", "grant-permission", "uploader", "readwrite", "synod/s3/photos/", "--prefix")
    synod("notify", "add", "ops", f"{CHAT}/first", "--format=slack")

    for application in ("shop", "blog"):
        synod("secret", "set", "api_key=first-value", "-p", application)
        variables = ["--env=DB_PASSWORD=first-value", "--env=MODE=live"]
        synod("deploy", "web", f"--application={application}", *variables, "--", "sh", "-c", "exec /usr/bin/python3 -m http.server $PORT")
    return tls


def acting_as(credential: str) -> Callable[..., str]:
    return lambda *args, **options: synod(*args, env={"SYNOD_CREDENTIAL": credential}, **options)


def logs_in(**variables: str) -> bool:
    return ":2380" in synod("admin", "member", "list", "--timeout=5", env=variables, check=False)


def copy_own(credential: str) -> Copies:
    """Copies what every user can."""
    pair = pair_in(acting_as(credential)("object", "key", "-ojson"))
    access, secret = pair.split(":")
    variables = {"AWS_ACCESS_KEY_ID": access, "AWS_SECRET_ACCESS_KEY": secret, "AWS_ENDPOINT_URL": S3_URL}
    url = run(PEERS / "aws/bin/python", "-c", PRESIGN, env=os.environ | variables).strip()
    visitor = sign_in(cluster(), credential=credential)
    return {
        "own credential": lambda: logs_in(SYNOD_CREDENTIAL=credential),
        "own pair": lambda: s3(pair, "GET", "/photos/a") == 200,
        "own presigned URL": lambda: status(url) == 200,
        "own registry login": lambda: status(f"{S3_URL}/v2/", "-u", pair) == 200,
        "own console session": lambda: visitor.ask("/synod/login").status == 200,
    }


def copy_application(credential: str, name: str) -> Copies:
    secret = ["file", "get", f"{name}/secrets/api_key"]
    variable = ["env", f"{name}/web"]
    copies = [acting_as(credential)(*command) for command in (secret, variable)]
    assert "-value" in copies[1], copies[1]
    return {
        f"secret {name}/api_key": lambda: synod(*secret) == copies[0],
        f"variable DB_PASSWORD of {name}/web": lambda: synod(*variable) == copies[1],
    }


def copy_ticket(credential: str) -> Copies:
    """A ticket lasts 30 s, so it must be the last copy."""
    Path("person.pem").write_text(json.loads(base64.urlsafe_b64decode(credential.split(".")[1] + "=="))["identity"])
    node = f"https://{SECURE_ADDRESS}:2379/synod/job"
    state = json.loads(synod("get", "synod/job/task/shop-web/", "--prefix", "--print-value-only").splitlines()[0])
    task = f"task=shop-web.0.{find(state, 'token')}"
    ticket = run("curl", "-q", "-skf", "--cert", "person.pem", f"{node}/ticket?{task}")
    return {"own ticket": lambda: run("curl", "-q", "-sk", f"{node}/verify?{task}&ticket={ticket}") == "valid"}


def find(record: Any, field: str) -> Any:
    if not isinstance(record, dict):
        return None
    return record.get(field) or next(filter(None, (find(inner, field) for inner in record.values())), None)


def copy_as_root(credential: str, name: str) -> Copies:
    """Copies the cluster's secrets, and leaves ways back in."""
    person = acting_as(credential)
    pairs = [pair_in(person(*command)) for command in (["get", "synod/s3/access", "--print-value-only"], ["object", "key", "uploader", "-ojson"])]

    # The credential in the middle is gone, and must not hide the last one.
    middle = json.loads(person("credential", "create", "middle", "--for=root", "-ojson"))
    hidden = json.loads(acting_as(middle["credential"])("credential", "create", "hidden", "-ojson"))
    person("credential", "revoke", middle["id"])

    person("user", "add", f"{name}-spare", input="known\n")
    token = person("admin", "join-token", "create", "--uses=9").strip()
    join_worker(f"{name}-box", token, 2400 + next(NUMBERS))

    # Root gets these files by admitting a member, or by running a program on a voter.
    for file in ("cluster.pem", "backup.key"):
        shutil.copy(file, f"{name}-{file}")
    synod("notify", "test", "ops")
    receiver = POSTED[-1]

    def token_works() -> bool:
        request = ["worker", f"--name=late{next(NUMBERS)}", "--data-dir=late", "--listen=127.0.0.1:2399", "--advertise-url=https://wrong.test:1"]
        shutil.rmtree("late", ignore_errors=True)
        # A valid token gets as far as the check of the address.
        return "advertises" in synod(*request, env={"SYNOD_JOIN": token}, check=False)

    def reads_new_backups() -> bool:
        synod("backup", "create")
        return attempt("backup", "list", "--from=backups", f"--key-file={name}-backup.key")[0]

    def is_receiver() -> bool:
        synod("notify", "test", "ops")
        return POSTED[-1] == receiver

    def is_current(path: str) -> Callable[[], bool]:
        copy = person("file", "get", path, errors="replace")
        return lambda: copy == synod("file", "get", path, check=False, errors="replace")

    def password_works() -> bool:
        return status(f"https://{SECURE_ADDRESS}:2379/synod/objects/key", "-u", f"{name}-spare:known") == 200

    return {
        "own join token": token_works,
        f"credential {hidden['id']}": lambda: logs_in(SYNOD_CREDENTIAL=hidden["credential"]),
        f"password {name}-spare": password_works,
        f"worker {name}-box": lambda: f"worker:{name}-box" in synod("user", "list"),
        "cluster_file": lambda: logs_in(SYNOD_CLUSTER_FILE=f"{name}-cluster.pem", SYNOD_ENDPOINTS=f"{SECURE_ADDRESS}:2379"),
        "backup_key": reads_new_backups,
        "cluster_secrets": lambda: any(s3(pair, "GET", "/photos/a") == 200 for pair in pairs),
        "receiver ops": is_receiver,
        "file .acme/account": is_current(".acme/account"),
        f"certificate {HOST}": is_current(f".acme/certificate/{HOST}"),
    }


def restart_node() -> None:
    [node] = [one for one in STOP_AT_EXIT if "server" in map(str, one.args if isinstance(one.args, tuple) else [])]
    STOP_AT_EXIT.remove(node)
    node.terminate()
    node.wait()
    start_secure(*node_options())


def replace_cluster_file() -> None:
    """Takes the three rounds of the manual."""
    old, new = (Path(name).read_text() for name in ("cluster.pem", "new.pem"))
    Path("new.pem").unlink()

    def identity() -> list[bytes]:
        return [file.read_bytes() for file in sorted(Path("w1/identity").iterdir())]

    for text in (old + new, new + old, new):
        before = identity()
        Path("cluster.pem").unlink()
        Path("cluster.pem").touch(0o600)
        Path("cluster.pem").write_text(text)
        restart_node()
        wait_for("the worker to follow", lambda before=before: identity() != before, 60)  # type: ignore[misc]


def follow(item: Any) -> None:
    """Pastes an item's commands, and does what its advice adds."""
    value = f"{CHAT}/next{next(NUMBERS)}" if item["kind"] == "receiver" else f"next-value-{next(NUMBERS)}"
    os.environ["DB_PASSWORD"] = value
    for command in item["commands"]:
        assert paste(f"`{command}`", stdin=f"{value}\n") == 1, command

    if item["kind"] == "cluster_file":
        replace_cluster_file()
    if item["kind"] == "backup_key":
        Path("new-backup.key").replace("backup.key")
        Path("backups").rename(f"backups-{next(NUMBERS)}")
        restart_node()


def leave(copies: Copies, *command: str) -> None:
    def working() -> set[str]:
        return {name for name, works in reversed(copies.items()) if works()}

    broken = set(copies) - working()
    assert not broken, broken
    rotate = json.loads(synod(*command, "-ojson"))["rotate"]

    named = {f"{item['kind']} {item['name']}".strip() for item in rotate}
    left = working()
    assert left == named, (left, named)

    for item in rotate:
        follow(item)
    left = working()
    assert not left, left


def new_person(name: str, role: str) -> Any:
    cluster()
    synod("user", "add", name, "--no-password")
    synod("user", "grant-role", name, role)
    return json.loads(synod("credential", "create", "laptop", f"--for={name}", "-ojson"))


def team_member() -> None:
    cluster()
    synod("role", "add", "team")
    synod("role", "grant-application", "team", "shop")
    synod("role", "grant-permission", "team", "read", "synod/s3/photos/", "--prefix")
    credential = new_person("tom", "team")["credential"]
    leave(copy_own(credential) | copy_application(credential, "shop") | copy_ticket(credential), "user", "delete", "tom")

    said = synod("credential", "revoke", new_person("tim", "team")["id"])
    assert "secret shop/api_key" in said and "synod secret set api_key -p shop" in said and "blog" not in said, said
    assert synod("credential", "revoke", new_person("vic", "uploader")["id"]).count("\n") == 1


def arguments_and_uploads() -> None:
    cluster()
    Path("site").mkdir()
    Path("site/settings.ini").write_text("password = copied")
    options = ["--application=wiki", "--upload", "--no-port", "--min-healthy-time=1s", "--env=DATABASE_URL=postgres://wiki:copied@db/wiki"]
    as_root = os.environ | {"SYNOD_CLUSTER_FILE": str(Path("cluster.pem").resolve())}
    synod("deploy", "web", *options, "--command", "sh", "-c", "exec sleep 900", "--password=copied", cwd="site", env=as_root)
    synod("role", "add", "writers")
    synod("role", "grant-application", "writers", "wiki")
    new_person("will", "writers")

    said = synod("user", "delete", "will")
    for item in ("variable DATABASE_URL of wiki/web", "argument in command of wiki/web", "upload of wiki/web"):
        assert item in said, said
    assert "SYNOD_UPLOAD" not in said and "=copied" not in said, said
    synod("application", "remove", "wiki", "--yes")


def copy_everything(credential: str, name: str) -> Copies:
    copies = copy_own(credential) | copy_application(credential, "shop") | copy_application(credential, "blog")
    return copies | copy_as_root(credential, name) | copy_ticket(credential)


def revoked_administrator() -> None:
    ann = new_person("ann", "root")
    leave(copy_everything(ann["credential"], "ann"), "credential", "revoke", ann["id"])
    synod("user", "delete", "ann-spare")


def deleted_administrator() -> None:
    leave(copy_everything(new_person("bob", "root")["credential"], "bob"), "user", "delete", "bob")


def without_authentication() -> None:
    urls = ["--listen-client-urls=http://127.0.0.5:2379", "--listen-peer-urls=http://127.0.0.5:2380", "--listen-http-urls="]
    plain = {"SYNOD_ENDPOINTS": "127.0.0.5:2379"}
    node = start("plain", SYNOD, "server", "--name=plain", *urls, env={})
    wait_for("the node", lambda: synod("user", "add", "eve", "--no-password", env=plain))

    synod("keyspace", "cell", "create", "events", "--prefix=/events/", "--port-offset=100", env=plain)
    at_cell = {"SYNOD_ENDPOINTS": "127.0.0.5:2479"}
    wait_for("the cell's port", lambda: synod("put", "a", "1", env=at_cell))
    said = synod("user", "delete", "eve", env=at_cell, check=False)
    assert "pass the node's client port" in said, said

    assert synod("user", "delete", "eve", env=plain) == "user eve was deleted\n"
    assert "user name not found" in synod("user", "delete", "eve", env=plain, check=False)
    node.terminate()


def test() -> None:
    run_cases(without_authentication, team_member, arguments_and_uploads, revoked_administrator, deleted_administrator)


main(test)

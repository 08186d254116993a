"""planted.py SYNOD PEERS [CASE...]: secrets in `.env`, a secret, an upload's ignored file and a MapReduce job
are in no snapshot, no other worker's data and no viewer's output."""

## needs: nft peers/deb/busybox-static peers/deb/runc
## test: planted_secrets_reach_no_snapshot_other_worker_or_viewer

import base64
import functools
import json
import os
import secrets
import shutil
import subprocess
from collections.abc import Callable
from pathlib import Path

from scenarios.harness.base import SYNOD, key_pair, main, run, start_cluster, synod, wait_for
from scenarios.harness.cases import attempt, paste, run_cases
from scenarios.harness.sealed import MARK, Cluster, assert_clean, assert_clean_files, enter_project, in_web, record

JOB_API = "/synod/v1/job/"
MCP_HELLO = {
    "jsonrpc": "2.0",
    "id": 0,
    "method": "initialize",
    "params": {"protocolVersion": "2025-06-18", "capabilities": {}, "clientInfo": {"name": "test", "version": "1"}},
}
BANK_FILE = """
name: bank
x-box: &box
  image: box:1
  pull_policy: never
  mem_reservation: 16m
  stop_grace_period: 1s
  deploy: { update_config: { monitor: 1s } }
services:
  db:
    <<: *box
    command: [sh, -c, "exec sleep 900", --requirepass, "${PASSWORD}"]
    secrets: [db_password]
    volumes: ["data:/data"]
  app:
    <<: *box
    command: [sh, -c, 'test "$$MODE" != broken && exec sleep 900']
    environment: { MODE: "${MODE}", API_KEY: "key-${PASSWORD}", DATABASE_URL: "postgres://app:${PASSWORD}@db/${MODE}" }
    secrets: [api_token]
secrets:
  db_password: { file: token }
  api_token: { file: token }
volumes:
  data:
"""
KEYS_FILE = """
name: keys
services:
  app:
    image: box:1
    pull_policy: never
    mem_reservation: 16m
    stop_grace_period: 1s
    command: [sleep, "900"]
    deploy: { update_config: { monitor: 1s } }
    x-synod: { etcd: true }
"""
ALL_JOBS = {"key": base64.b64encode(b"synod/job/job/").decode(), "range_end": base64.b64encode(b"synod/job/job0").decode()}


@functools.cache
def cluster() -> Cluster:
    """All work runs on n2, and n3 is the other worker."""
    made = Cluster(workers=2)
    synod("job", "drain", "n3")
    for user in ("viewer", "auditor", "team"):
        synod("user", "add", user, "--no-password")
        synod("role", "add", user)
        synod("user", "grant-role", user, user)
    synod("role", "grant-application", "team", "shop")
    synod("role", "grant-permission", "team", "read", "synod/s3/synod-images/box/", "--prefix")
    synod("role", "grant-application", "viewer", "shop", "--read-only")
    for prefix in ("synod/job/", "synod/release/", "synod/api/", "synod/service/"):
        synod("role", "grant-permission", "auditor", "read", prefix, "--prefix")

    enter_project()
    synod("deploy")
    return made


@functools.cache
def login(user: str) -> dict[str, str]:
    credential = synod("credential", "create", user, f"--for={user}").strip()
    return cluster().without_login | {"SYNOD_CREDENTIAL": credential}


@functools.cache
def certificate(user: str) -> Path:
    return cluster().certificate(user)


def eventually(what: str, assertion: Callable[[], None]) -> None:
    def holds() -> bool:
        assertion()
        return True

    wait_for(what, holds, 10)


def call(user: str, path: str, body: object = None) -> str:
    status, text = cluster().request(certificate(user), path, body)
    assert status == 200, (user, path, status, text)
    return text


def values_reach_their_tasks() -> None:
    cluster()
    assert in_web("echo $MODE $INLINE; cat /run/secrets/token").split() == [f"{MARK}-{one}" for one in ("variable", "inline", "secret")]
    started = in_web("cat /tmp/started")
    assert "unchanged" in synod("deploy", check=False) and in_web("cat /tmp/started") == started

    synod("env", "web", f"BY_HAND={MARK}-by-hand", env=login("team"))
    assert f"BY_HAND={MARK}-by-hand" in synod("env", "web", env=login("team"))
    assert in_web("echo $BY_HAND $MODE") == f"{MARK}-by-hand {MARK}-variable"

    check = f'test "$A$0" = {MARK}-flag{MARK}-argument'
    synod("job", "run", "--name=batch", f"--env=A={MARK}-flag", "--", "sh", "-c", check, f"{MARK}-argument", input="")


def upload_leaves_out_an_ignored_file() -> None:
    work = cluster().work
    source = work / "source"
    source.mkdir()
    (source / ".env.production").write_text(f"KEY={MARK}-ignored\n")
    (source / ".gitignore").write_text(".env.production\n")
    (source / "run.sh").write_text("exec sleep 900\n")
    synod("deploy", "uploaded", "--upload", "--no-port", "--min-healthy-time=1s", "--command", "sh", "run.sh", cwd=source)
    assert list((work / "n2").rglob("run.sh")) and not list((work / "n2").rglob(".env.production"))


def mapreduce_gets_its_keys() -> None:
    """The other cases look for this job's S3 secret too."""
    work = cluster().work
    # A task cannot read the cluster file.
    certificate("root")
    authority = Path(shutil.copy(work / "ca.pem", "/run"))
    authority.chmod(0o644)

    access_key, secret_key = key_pair()
    store = {"AWS_ACCESS_KEY_ID": access_key, "AWS_SECRET_ACCESS_KEY": secret_key, "AWS_CA_BUNDLE": str(authority)}
    store["AWS_ENDPOINT_URL"] = f"https://{cluster().member.address}:9000"
    for path, body in (("words", ""), ("words/in/a", "one\ntwo\n")):
        signed = ["--aws-sigv4", "aws:amz:us-east-1:s3", "--user", f"{access_key}:{secret_key}"]
        unsigned_body = ["-H", "x-amz-content-sha256: UNSIGNED-PAYLOAD", "--data-binary", body]
        run("curl", "-sSf", "--cacert", cluster().cluster_file, *signed, "-XPUT", *unsigned_body, f"{store['AWS_ENDPOINT_URL']}/{path}")
    mapper = json.dumps(["sh", "-c", 'test -n "$TOKEN" && cat'])
    settings = f'mapper = {mapper}\nenv = {{ TOKEN = "{MARK}-mapper" }}\n'
    (work / "count.toml").write_text(f'input = "s3://words/in/*"\noutput = "s3://words/out"\n{settings}')
    said = synod("mapreduce", "run", "count.toml", "--on", "cluster", env=os.environ | store, cwd=work, check=False)
    assert "2 lines" in said, said


def viewers_see_no_value() -> None:
    commands = ["env web", "ps --all", "releases web", "releases web --diff --show-values", "release list", "release diff", "history"]
    commands += ["job status shop-web", "job list", "application show shop"]
    pages = ["/synod/jobs?job=shop-web", "/synod/applications?name=shop", "/synod/applications/state?name=shop"]
    pages += ["/synod/applications/diff?name=shop&from=1&to=2"]
    methods = {"get": {"name": "shop-web"}, "list": {}, "history": {}, "releases": {"application": "shop", "number": 2}}
    secret_key = key_pair()[1]

    refused = []
    for user in ("viewer", "auditor"):
        for line in (f"{command} --output={output}" for command in commands for output in ("text", "json")):
            done = subprocess.run([SYNOD, *line.split()], env=login(user), capture_output=True, text=True, check=False)
            assert_clean(f"{user}: {line}", done.stdout + done.stderr, secret_key)
            if done.returncode:
                refused.append(f"{user}: {line}: {done.stderr}")

        requests: dict[str, object] = dict.fromkeys(pages) | {JOB_API + name: body for name, body in methods.items()}
        for path, body in requests.items():
            status, text = cluster().request(certificate(user), path, body)
            assert_clean(f"{user}: {path}", text, secret_key)
            if status != 200:
                refused.append(f"{user}: {path}: {text}")

    assert not refused, refused
    assert "MODE=(hidden:" in synod("env", "web", env=login("viewer"))
    assert "env.BY_HAND" in synod("release", "diff", env=login("viewer"))


def assistant_sees_no_value() -> None:
    secret_key = key_pair()[1]
    for tool in ("instances", "versions", "releases", "history", "changes"):
        arguments = {"application": "shop"} if tool == "releases" else {}
        request = {"jsonrpc": "2.0", "id": 1, "method": "tools/call", "params": {"name": tool, "arguments": arguments}}
        with subprocess.Popen([SYNOD, "mcp"], env=login("viewer"), stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as server:
            assert server.stdout
            print(json.dumps(MCP_HELLO), file=server.stdin, flush=True)
            server.stdout.readline()
            print(json.dumps({"jsonrpc": "2.0", "method": "notifications/initialized"}), file=server.stdin)
            print(json.dumps(request), file=server.stdin, flush=True)
            answer = server.stdout.readline()
        assert "untrusted-data" in answer, answer
        assert_clean(f"MCP: {tool}", answer, secret_key)


def worker_certificate(name: str) -> Path:
    issued = next((cluster().work / name).rglob("worker.pem"))
    both = cluster().work / f"{name}.both"
    both.write_text(issued.read_text() + issued.with_suffix(".key").read_text())
    return both


def read_through_etcd(identity: Path) -> str:
    """Returns all jobs' records, from a range read and from a transaction."""
    pairs = json.loads(cluster().request(identity, "/v3/kv/range", ALL_JOBS)[1])["kvs"]
    txn = json.loads(cluster().request(identity, "/v3/kv/txn", {"success": [{"request_range": ALL_JOBS}]})[1])
    pairs += txn["responses"][0]["response_range"]["kvs"]
    return "".join(base64.b64decode(pair["value"]).decode() for pair in pairs)


def etcd_api_serves_each_its_own() -> None:
    secret_key = key_pair()[1]
    for identity in (certificate("auditor"), worker_certificate("n3")):
        records = read_through_etcd(identity)
        assert "BY_HAND" in records
        assert_clean(str(identity), records, secret_key)

    # The batch job has ended.
    own = read_through_etcd(worker_certificate("n2"))
    assert f"{MARK}-variable" in own and f"{MARK}-flag" not in own

    assert_clean("the releases", synod("get", "--prefix", "synod/release/shop/spec/", env=login("auditor")))
    watch = run("timeout", "2", SYNOD, "watch", "--prefix", "synod/job/job/", "--from=1", env=login("auditor"), check=False)
    assert "BY_HAND" in watch, watch
    assert_clean("a watch", watch, secret_key)


def hidden_values_are_never_blanked() -> None:
    before = record("shop-web")["job"]
    descriptions = [json.loads(call("viewer", JOB_API + "get", {"name": "shop-web"}))["status"]["job"]]
    descriptions.append(json.loads(call("root", "/synod/jobs?job=shop-web"))["job"])
    for spec in descriptions:
        call("team", JOB_API + "deploy", {"job": spec})
        assert record("shop-web")["job"] == before

    status, text = cluster().request(certificate("root"), JOB_API + "deploy", {"job": descriptions[0] | {"name": "shop-copy", "volumes": []}})
    assert status != 200 and "placeholder" in text, text

    [line] = [line for line in synod("env", "web", env=login("viewer")).splitlines() if line.startswith("MODE=")]
    has_succeeded, said = attempt("env", "web", line)
    assert not has_succeeded and "placeholder" in said, said
    assert record("shop-web")["job"] == before


def replaced_secret_stays_replaced() -> None:
    Path("token").write_text(f"{MARK}-replaced")
    synod("deploy")
    assert "keeps its current value" in synod("rollback", check=False)
    assert in_web("echo $BY_HAND; cat /run/secrets/token").split() == [f"{MARK}-by-hand", f"{MARK}-replaced"]


def in_bank(*command: str) -> str:
    has_succeeded, said = attempt(*command, "-p", "bank")
    assert has_succeeded, said
    return said


def deploy_bank(password: str, mode: str) -> bool:
    cluster()
    Path("bank.yaml").write_text(BANK_FILE)
    Path("bank.env").write_text(f"PASSWORD={MARK}-{password}\nMODE={mode}\n")
    return attempt("deploy", "bank.yaml", "--env-file=bank.env")[0]


def assert_bank_runs(password: str, mode: str, key: str = "") -> None:
    seen = synod("exec", "bank/app", "sh", "-c", "echo $MODE $API_KEY $DATABASE_URL", input="").split()
    assert seen == [mode, key or f"key-{MARK}-{password}", f"postgres://app:{MARK}-{password}@db/{mode}"], seen
    assert f"{MARK}-{password}" in json.dumps(record("bank-db")["job"])


def replaced_password_stays_replaced() -> None:
    assert deploy_bank("leaked", "one") and deploy_bank("fresh", "two")
    assert_clean("the differences", call("root", "/synod/applications/diff?name=bank&from=2&to=1&rollback=true"))
    for said in (in_bank("rollback", "--dry-run"), in_bank("rollback")):
        assert "bank-app: DATABASE_URL keeps its current password" in said, said
        assert "API_KEY keeps its current password" in said and "env.API_KEY" not in said, said
        assert_clean("the plan", said)
    assert_bank_runs("fresh", "one")
    assert "leaked" not in json.dumps(record("bank-db")["job"])

    assert not deploy_bank("mistyped", "broken")
    assert "keeps its current password" not in in_bank("rollback")
    assert_bank_runs("fresh", "one")

    in_bank("env", "app", f"API_KEY={MARK}-by-hand", "MODE=three")
    assert "API_KEY keeps its current password" in in_bank("rollback")
    assert_bank_runs("fresh", "one", f"{MARK}-by-hand")

    assert deploy_bank("newest", "four")
    for said in (in_bank("rollback", "app", "--dry-run"), in_bank("rollback", "app")):
        assert "bank-app: DATABASE_URL keeps its current password" in said, said
    assert_bank_runs("newest", "one")


def secrets_end_with_the_data_that_they_may_open() -> None:
    assert deploy_bank("last", "five")
    has_succeeded, said = attempt("application", "remove", "bank", "--yes")
    assert has_succeeded and "its data stays: secrets" in said, said
    assert "bank/secrets/api_token" in synod("get", "--prefix", "--keys-only", "synod/file/")

    assert paste(said.replace("--volumes`", "--volumes --yes`"), "application remove") == 1
    assert "bank" not in synod("get", "--prefix", "--keys-only", "synod/file/")


def backup_brings_values_back() -> None:
    location = [f"--key-file={cluster().work}/backup.key"]
    synod("backup", "key", cluster().work / "backup.key")
    synod("backup", "create", f"--to={cluster().work}/backups", *location)

    synod("stop", "web")
    synod("del", "synod/job/job/shop-web", check=False)
    synod("backup", "recover", "--service=shop-web", f"--from={cluster().work}/backups", *location)
    assert wait_for("the service", lambda: in_web("echo $MODE")) == f"{MARK}-variable"


def nothing_is_stored_in_clear_text() -> None:
    secret_key = key_pair()[1]
    snapshot = cluster().snapshot()
    assert b"BY_HAND" in snapshot
    assert_clean("the snapshot", snapshot, secret_key)
    for name in ("n1", "n3"):
        assert_clean_files(cluster().work / name, secret_key)
        assert_clean(f"the log of {name}", (cluster().work / f"{name}.log").read_bytes(), secret_key)


def lent_certificate_ends_with_its_borrower() -> None:
    cluster()
    Path("keys.yaml").write_text(KEYS_FILE)
    synod("deploy", "keys.yaml")
    synod("user", "add", "leaver", "--no-password")
    synod("user", "grant-role", "leaver", "root")
    lent = cluster().work / "lent.pem"
    lent.write_text(json.loads(call("leaver", "/synod/job/etcd-access?job=keys-app"))["identity"])

    def works() -> bool:
        return cluster().request(lent, "/v3/kv/range", {"key": base64.b64encode(b"/synod/applications/keys/a").decode()})[0] == 200

    assert works()
    # This is what `etcdctl user delete` calls.
    call("root", "/v3/auth/user/delete", {"name": "leaver"})
    assert not works() and "leaver" not in synod("user", "list")
    synod("application", "remove", "keys", "--yes")


def values_end_with_their_application() -> None:
    synod("application", "remove", "shop", "--volumes", "--yes")
    synod("job", "stop", "uploaded")
    left = synod("get", "--prefix", "--keys-only", "synod/")
    assert "shop/secret" not in left and "synod/release/shop" not in left and "job/shop-web" not in left, left
    eventually("the worker's cleanup", lambda: assert_clean_files(cluster().work / "n2"))


def cluster_that_is_sealed_later() -> None:
    os.chdir(cluster().work)
    Path("later").mkdir()
    os.chdir("later")
    del os.environ["SYNOD_CLUSTER_FILE"]
    [machine] = start_cluster(1)
    synod("job", "run", "--detach", "--anyway", "--name=early", f"--env=A={MARK}-early", "--", "true", input="")

    Path("sealing.key").write_text(secrets.token_hex(32))
    Path("sealing.key").chmod(0o600)
    machine.node.terminate()
    machine.node.wait()
    machine.server.append("--sealing-key-file=sealing.key")
    machine.boot()
    wait_for("the rotation", lambda: synod("admin", "secrets", "rotate"))

    eventually("the sealing", lambda: assert_clean("the snapshot", cluster().snapshot()))
    assert record("early")["job"]["env"] == {"A": f"{MARK}-early"}


main(
    lambda: run_cases(
        values_reach_their_tasks,
        upload_leaves_out_an_ignored_file,
        mapreduce_gets_its_keys,
        viewers_see_no_value,
        assistant_sees_no_value,
        etcd_api_serves_each_its_own,
        hidden_values_are_never_blanked,
        replaced_secret_stays_replaced,
        replaced_password_stays_replaced,
        secrets_end_with_the_data_that_they_may_open,
        backup_brings_values_back,
        nothing_is_stored_in_clear_text,
        lent_certificate_ends_with_its_borrower,
        values_end_with_their_application,
        cluster_that_is_sealed_later,
    )
)

"""scenarios.teams.lent_keys SYNOD PEERS [CASE...]: the S3 key pair of a MapReduce job's tasks."""

## test: mapreduce_tasks_get_a_key_pair_that_ends_with_their_job

import json
import os
import subprocess
from pathlib import Path

from scenarios.harness.base import SCALE, STOP_AT_EXIT, SYNOD, main, start, synod, wait_for
from scenarios.harness.cases import attempt, run_cases
from scenarios.harness.console_host import add_user
from scenarios.harness.objects import S3_URL, WITH_OBJECTS, join_worker, pair_in, s3, status
from scenarios.harness.users import AS_ROOT, start_secure

DIRECTORY = "default/job-keys"
GATE = Path("/run/gate")


def cluster_pair() -> str:
    return pair_in(synod("object", "key", "-ojson"))


def fill(pair: str, url: str) -> None:
    for bucket in ("logs", "results", "private"):
        assert s3(pair, "PUT", f"/{bucket}", url=url) == s3(pair, "PUT", f"/{bucket}/a", "-d", "word", url=url) == 200


def is_disclosed(secret: str) -> bool:
    """Returns whether a viewer of jobs, or whoever has a snapshot, can read a secret."""
    Path("running.db").unlink(missing_ok=True)
    synod("keyspace", "snapshot", "save", "running.db")
    viewed = synod("get", "synod/job/", "--prefix", "--user=viewer") + synod("job", "list", "-ojson", "--user=viewer")
    assert "AWS_SECRET_ACCESS_KEY" in viewed
    return secret in viewed or secret.encode() in Path("running.db").read_bytes()


def begin(name: str, pair: str, url: str = S3_URL) -> tuple[subprocess.Popen[bytes], str]:
    """Starts a job that waits for the gate. Returns the command, and the pair that its tasks have."""
    GATE.unlink(missing_ok=True)
    mapper = f"sh -c 'until [ -e {GATE} ]; do sleep 0.1; done; cat'"
    job = {"input": "s3://logs/a", "output": f"s3://results/{name}", "mapper": mapper, "reducer": "cat"}
    Path(f"{name}.toml").write_text("".join(f"{key} = {json.dumps(value)}\n" for key, value in job.items()))

    access, secret = pair.split(":")
    variables = {"AWS_ACCESS_KEY_ID": access, "AWS_SECRET_ACCESS_KEY": secret, "AWS_ENDPOINT_URL": url}
    variables["AWS_CA_BUNDLE"] = "/run/ca.pem"
    command = start(name, SYNOD, "mapreduce", "run", f"{name}.toml", "--on=cluster", env=os.environ | variables)

    def tasks_pair() -> str:
        for process in Path("/proc").glob("[0-9]*"):
            if b"mapreduce\0task\0s3://results/" + name.encode() in (process / "cmdline").read_bytes():
                env = dict(one.split("=", 1) for one in (process / "environ").read_text().split("\0") if "=" in one)
                if "AWS_SECRET_ACCESS_KEY" in env:
                    return f"{env['AWS_ACCESS_KEY_ID']}:{env['AWS_SECRET_ACCESS_KEY']}"
        return ""

    return command, wait_for("a task", tasks_pair)


def ends_with_the_job() -> None:
    own = cluster_pair()
    command, lent = begin("count", own)
    secrets = [pair.split(":")[1] for pair in (own, lent)]
    assert secrets[0] != secrets[1]

    assert not any(is_disclosed(secret) for secret in secrets)

    for expected, method, path, *options in [
        (200, "GET", "/logs/a"),
        (200, "GET", "/logs"),
        (200, "PUT", "/results/other", "-d", "1"),
        (403, "PUT", "/logs/a", "-d", "1"),
        (403, "DELETE", "/logs/a"),
        (403, "GET", "/private/a"),
        (403, "GET", "/"),
        (403, "GET", "/?synod-key=root"),
        (403, "PUT", "/results?acl=", "-H", "x-amz-acl: public-read-write"),
        (403, "PUT", "/results/open", "-H", "x-amz-acl: public-read", "-d", "1"),
        (403, "PUT", "/results/copy", "-H", "x-amz-copy-source: private/a"),
        (403, "DELETE", "/results"),
    ]:
        assert s3(lent, str(method), str(path), *map(str, options)) == expected, (method, path)
    assert s3(lent.replace("@logs@", "@private@"), "GET", "/private/a") == 403
    assert status(f"{S3_URL}/v2/", "-u", lent) == 401

    GATE.touch()
    assert command.wait(60 * SCALE) == 0
    assert [s3(pair, "GET", "/results/count/part-00000") for pair in (own, lent)] == [200, 403]


def other_stores_secret_is_kept_only_while_the_job_runs() -> None:
    other = "127.0.0.3"
    urls = [f"--listen-{api}-urls=http://{other}:{port}" for api, port in (("client", 2379), ("peer", 2380), ("s3", 9000))]
    STOP_AT_EXIT.append(start("other", SYNOD, "server", "--name=other", "--listen-http-urls=", *urls, env={}))
    own = wait_for("the other store", lambda: pair_in(synod("object", "key", "-ojson", env={"SYNOD_ENDPOINTS": f"{other}:2379"})))
    fill(own, f"http://{other}:9000")

    command, given = begin("foreign", own, f"http://{other}:9000")
    secret = own.split(":")[1]
    assert given == own and synod("file", "list", DIRECTORY) and not is_disclosed(secret)

    GATE.touch()
    assert command.wait(60 * SCALE) == 0
    assert not synod("file", "list", DIRECTORY) and secret not in synod("get", "synod/job/", "--prefix")


def spark_gets_no_pair_that_outlasts_the_job() -> None:
    submit = Path("spark/bin/spark-submit").resolve()
    submit.parent.mkdir(parents=True)
    given = Path("given").resolve()
    submit.write_text(f'#!/bin/sh\necho "$AWS_ACCESS_KEY_ID:$AWS_SECRET_ACCESS_KEY" >{given}\nexit 1\n')
    submit.chmod(0o755)
    Path("spark.toml").write_text('input = "s3://logs/a"\noutput = "s3://results/spark"\nmapper = "cat"\n')

    access, secret = cluster_pair().split(":")
    variables = {"AWS_ACCESS_KEY_ID": access, "AWS_SECRET_ACCESS_KEY": secret, "AWS_ENDPOINT_URL": S3_URL}
    variables |= {"AWS_CA_BUNDLE": "/run/ca.pem", "SPARK_HOME": str(submit.parent.parent)}
    command = ["mapreduce", "run", "spark.toml", "--on=spark://127.0.0.1:7077"]

    has_succeeded, said = attempt(*command, "--endpoints=127.0.0.1:2999", "--timeout=2", **variables)
    assert not has_succeeded and "nothing was run" in said and not given.exists(), said

    said = attempt(*command, **variables)[1]
    assert given.exists(), said
    lent = given.read_text().strip()
    assert secret not in lent and s3(lent, "GET", "/logs/a") == 403


def ends_with_its_lender() -> None:
    credential = json.loads(synod("credential", "create", "laptop", "-ojson"))
    own = pair_in(synod("object", "key", "-ojson", env={"SYNOD_CREDENTIAL": credential["credential"]}))
    command, lent = begin("revoked", own)
    assert s3(lent, "GET", "/logs/a") == 200

    synod("credential", "revoke", credential["id"])
    assert s3(lent, "GET", "/logs/a") == 403
    command.terminate()
    command.wait(30 * SCALE)


def ends_with_a_killed_command() -> None:
    command, lent = begin("killed", cluster_pair())
    command.kill()
    assert s3(lent, "GET", "/logs/a") == 200
    wait_for("the session's end", lambda: s3(lent, "GET", "/logs/a") == 403, 90)


def test() -> None:
    start_secure(WITH_OBJECTS)
    os.environ.update(AS_ROOT)
    synod("admin", "certificate", "root")
    Path("/run/ca.pem").write_text(Path("ca.pem").read_text())
    join_worker("w1", synod("admin", "join-token", "create").strip(), 2378)

    add_user("viewer")
    synod("role", "grant-permission", "viewer", "read", "synod/job/", "--prefix")

    fill(wait_for("the object store", cluster_pair), S3_URL)
    run_cases(
        ends_with_the_job,
        other_stores_secret_is_kept_only_while_the_job_runs,
        spark_gets_no_pair_that_outlasts_the_job,
        ends_with_its_lender,
        ends_with_a_killed_command,
    )


main(test)

"""scenarios.access.whose_jobs SYNOD PEERS: no machine runs a stranger's job, unless a setting says so."""

## test: no_machine_runs_a_strangers_job_by_default

import json
import os
import shutil
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from scenarios.harness.base import SYNOD, Machine, get, main, packaged, run, start, synod, wait_for
from scenarios.harness.cases import attempt, run_cases
from scenarios.harness.users import enable_passwords

GUEST = ["setpriv", "--reuid=1501", "--regid=1501", "--clear-groups"]
JOB = ["job", "run", "--cores=0.1", "--command", "id", "-u"]
REFUSAL = "this machine takes no jobs"
WORKER = ["worker", "--name=w", "--listen=127.0.0.1:2378"]
#: The address is on the scenario's own bridge.
OPEN = ["--listen-client-urls=http://198.18.0.100:2379,http://127.0.0.1:2379"]


@contextmanager
def running(name: str, *args: str) -> Iterator[Path]:
    """Runs a node or a worker, and yields its log."""
    log = Path(f"{name}.log")
    log.write_text("")
    process = start(name, SYNOD, *args, f"--data-dir={name}")
    try:
        wait_for(name, lambda: "ready " in log.read_text())
        yield log
    finally:
        process.send_signal(signal.SIGINT)
        process.wait()


def await_offer() -> None:
    wait_for("an offer", lambda: "cores" in synod("job", "nodes"))


def assert_takes_no_jobs(log: Path) -> None:
    wait_for("the refusal", lambda: REFUSAL in log.read_text())
    attempt("job", "run", "--detach", "--name=planted", "--cores=0.1", "--command", "touch", str(Path("ran").resolve()))
    run("sleep", "3")
    assert not synod("get", "--prefix", "--keys-only", "synod/job/offer/").strip() and not Path("ran").exists()
    attempt("job", "stop", "planted")


def as_guest(*command: str) -> str:
    return run(*GUEST, *command, check=False)


def status(path: str, body: object, method: str = "PUT") -> str:
    data = body if isinstance(body, str) else json.dumps(body)
    return as_guest("curl", "-so/dev/null", "-w%{http_code}", f"-X{method}", "--data-binary", data, f"http://127.0.0.1:{path}")


def register(check: dict[str, str]) -> str:
    return status("8500/v1/agent/service/register", {"Name": "web", "Port": 9001, "Check": check | {"Interval": "5s"}})


def assert_guest_reads_all_keys() -> None:
    for key in ("a", "z"):
        assert as_guest("./etcdctl", "put", key, "1") == "OK\n"
    revision = json.loads(as_guest("./etcdctl", "get", "a", "-wjson"))["header"]["revision"]

    for options, keys in [([""], "az"), (["", "--limit=1", "--order=DESCEND"], "z"), (["b"], "z"), (["synod/a"], "z")]:
        assert as_guest("./etcdctl", "get", "--from-key", "--keys-only", *options).split() == list(keys), options
    assert as_guest("./etcdctl", "get", "--keys-only", "a", "synod/z").split() == ["a"]

    # The watch first replays history, and then follows.
    synod("put", "synod/private", "old")
    Path("watch.log").write_text("")
    watch = start("watch", *GUEST, "./etcdctl", "watch", "--prefix", "", f"--rev={revision}")
    wait_for("the history", lambda: "z" in Path("watch.log").read_text().split())
    synod("put", "synod/private", "new")
    synod("put", "z", "last")
    wait_for("the event", lambda: "last" in Path("watch.log").read_text())
    watch.kill()
    assert "synod/private" not in Path("watch.log").read_text()


def assert_guest_controls_nothing() -> None:
    for command in ["put synod/job/job/a x", "del --from-key a"]:
        assert "Error: " in (said := as_guest("./etcdctl", *command.split())), said
    assert synod("get", "--keys-only", "a").strip() and not synod("get", "synod/job/job/a", check=False).startswith("synod/job")

    for command in ["get --prefix synod/job/", "role add root", "member add m --peer-urls=http://127.0.0.1:1"]:
        assert "belongs to the user" in (said := as_guest("./etcdctl", *command.split())), said
    assert "belongs to the user" in (said := as_guest("./synod", *JOB)), said
    assert register({"HTTP": "http://127.0.0.1:2379/v3/kv/put", "Method": "POST"}) == "403"


def plain_node() -> None:
    """Other users keep their stock clients, but cannot store a job, before or after a worker comes."""
    shutil.copy(packaged("etcd-client", "usr/bin/etcdctl"), "etcdctl")
    shutil.copy(SYNOD, "synod")
    with running("plain", "server", "--listen-consul-urls=http://127.0.0.1:8500", "--listen-zookeeper-urls=http://127.0.0.1:2181"):
        assert_guest_reads_all_keys()
        assert_guest_controls_nothing()
        assert "compacted revision" in (said := as_guest("./etcdctl", "compact", "2")), said
        assert "Finished" in (said := as_guest("./etcdctl", "defrag")), said
        assert status("8500/v1/kv/a", "1") == "200"
        assert register({"TCP": "127.0.0.1:9001"}) == "200"
        assert "web" in get("127.0.0.1:8500", "/v1/catalog/services")
        assert status("7070/metrics/job/a", "a 1\n") == "200"

        with running("worker", *WORKER):
            await_offer()
            assert synod(*JOB).strip() == "0"
            assert_guest_reads_all_keys()
            assert_guest_controls_nothing()
            assert register({"TCP": "127.0.0.1:9001"}) == status("7070/metrics/job/a", "a 1\n") == "403"


def open_cluster_and_worker() -> None:
    with running("open", "server", *OPEN):
        with running("refuses", *WORKER) as log:
            assert_takes_no_jobs(log)
        with running("accepts", *WORKER, "--allow-everybody"):
            await_offer()
            assert synod(*JOB).strip() == "0"

    with running("allowed", "server", *OPEN, "--allow-everybody"), running("follows", *WORKER):
        await_offer()
        assert synod(*JOB).strip() == "0"


def open_node_gets_users() -> None:
    """The node begins by itself, and keeps its users' jobs from its data, also after a restart."""
    try:
        with running("late", "server", "--jobs", *OPEN) as log:
            assert_takes_no_jobs(log)
            enable_passwords()
            await_offer()
            assert synod(*JOB).strip() not in ("0", "")

        with running("late", "server", "--jobs"):
            await_offer()
            assert synod(*JOB).strip() not in ("0", "")
            has_read, said = attempt(*JOB[:-2], "cat", str(Path("late/member.json").resolve(strict=True)))
            assert not has_read and "cat: " in said, said

        with running("late", "server"), running("with-password", *WORKER):
            await_offer()
            assert synod(*JOB).strip() not in ("0", "")
    finally:
        os.environ.pop("SYNOD_USER", None)


def test() -> None:
    os.chmod(".", 0o755)
    Machine(1, is_apart=True)
    run_cases(plain_node, open_cluster_and_worker, open_node_gets_users)


main(test)

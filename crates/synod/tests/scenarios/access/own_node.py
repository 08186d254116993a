"""scenarios.access.own_node SYNOD PEERS: a node that is set up by hand keeps its data and keys from strangers and jobs."""

## test: node_set_up_by_hand_protects_its_data_and_keys

import os
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from scenarios.harness.base import SYNOD, main, run, start, synod, wait_for
from scenarios.harness.cases import attempt, run_cases


@contextmanager
def node(*options: str) -> Iterator[None]:
    Path("node.log").write_text("")
    process = start("node", SYNOD, "server", *options)
    try:
        wait_for("the node", lambda: "ready to serve" in Path("node.log").read_text())
        yield
    finally:
        process.send_signal(signal.SIGINT)
        process.wait()


def cluster_file_added() -> None:
    """The file locks a cluster that has data, unless its clients are still moving, or it is meant to be open."""
    with node():
        synod("put", "old", "data")

    read = ("get", "old", "--cacert=cluster.pem")
    for option in ("--allow-plain", "--allow-everybody"):
        with node("--cluster-file=cluster.pem", option):
            assert "data" in synod(*read)

    with node("--cluster-file=cluster.pem"):
        is_done, said = attempt(*read)
        assert not is_done and "authentication is enabled" in said, said
        assert "data" in synod("get", "old", "--cluster-file=cluster.pem")


def own_certificate() -> None:
    synod("admin", "cluster-file", "authority.pem")
    synod("admin", "certificate", "n1", "--hosts=127.0.0.1", "--cluster-file=authority.pem")
    os.chmod(".", 0o755)
    options = ["--jobs", "--data-dir=own", "--listen-client-urls=https://127.0.0.1:2379", "--cert-file=n1.pem", "--key-file=n1.key"]
    read = ["job", "run", "--cacert=ca.pem", "--cores=0.1", "--command", "cat", str(Path("n1.key").resolve())]

    for further, expected in (([], "Permission denied"), (["--task-user=root"], "PRIVATE KEY")):
        with node(*options, *further):
            wait_for("the agent", lambda: synod("status", "--ready", "--cacert=ca.pem") is not None)
            assert expected in (said := attempt(*read)[1]), said

    with SYNOD.open("rb") as program:
        unprivileged = ["setpriv", "--reuid=1501", f"/dev/fd/{program.fileno()}", "server", *options, "--print-config"]
        assert "could read the node's key" in run(*unprivileged, check=False, pass_fds=[program.fileno()])


main(lambda: run_cases(cluster_file_added, own_certificate))

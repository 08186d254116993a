"""A node, a worker and a balancer with TLS, as `synod init` leaves them, but without systemd."""

import json
import os
import ssl
import subprocess
from pathlib import Path

from scenarios.harness.base import STOP_AT_EXIT, SYNOD, Machine, key_pair, start, synod, wait_for
from scenarios.harness.boxes import push_box

NODE, WORKER = "n1", "w1"
BUCKET_VARIABLES = ("AWS_ENDPOINT_URL", "AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY")


class OneMachine:
    """Later commands run as root. The registry has `box:1`, which may contain one more program."""

    def __init__(self, machine: Machine, home: Path, *node_options: str, program: Path | None = None) -> None:
        self.machine = machine
        self.address = self.machine.address
        # The variables for a bucket of backups would make the worker look for its images there.
        bucket = {name: value for name, value in os.environ.items() if name in BUCKET_VARIABLES}
        self.without_login = {name: value for name, value in os.environ.items() if name not in bucket}
        # The worker would prefer an earlier cluster's address to that in its token.
        self.without_login.pop("SYNOD_ENDPOINTS", None)
        self.processes: list[subprocess.Popen[bytes]] = []

        cluster_file = str(Path("cluster.pem").resolve())
        synod("cluster-file", cluster_file)
        client = {"SYNOD_ENDPOINTS": f"{self.address}:2379", "SYNOD_CLUSTER_FILE": cluster_file}
        os.environ.update(client, SSL_CERT_FILE=cluster_file)

        ports = {"client": 2379, "peer": 2380, "s3": 9000}
        urls = [f"--listen-{api}-urls=https://{self.address}:{port}" for api, port in ports.items()]
        timings = ["--heartbeat-ms=100", "--election-ms=1000", "--auto-compaction-s=86400"]
        self.start_part("server", f"--name={NODE}", f"--data-dir={home}/node", f"--cluster-file={cluster_file}", *urls, *timings, *node_options, **bucket)

        # A token has the members' client URLs, which a new node has yet to publish.
        wait_for("the node", lambda: ":2379" in synod("admin", "member", "list"))
        token = json.loads(synod("join-token", "create", "--output=json"))["token"]
        worker = ["--join", token, f"--name={WORKER}", f"--data-dir={home}/worker", "--job-offer=cores=64,memory=64GiB"]
        self.start_part("worker", *worker, SYNOD_PRIVATE_PORTS="true")
        listeners = ["--listen=127.0.0.1:8403", "--public-listen=0.0.0.0:80", "--https-listen=0.0.0.0:443"]
        self.start_part("proxy", *listeners, "--acme-directory=https://127.0.0.1:1", **client)

        wait_for("the worker", lambda: "ready" in synod("job", "nodes"), 60)
        push_box(f"https://{self.address}:9000", wait_for("the object store", key_pair), program=program)

    def start_part(self, *command: str, **variables: str) -> None:
        process = start(command[0], *self.machine.enter, SYNOD, *command, env=self.without_login | variables)
        self.processes.append(process)
        STOP_AT_EXIT.insert(0, process)


def root_context() -> ssl.SSLContext:
    """Writes `ca.pem`, `root.pem` and `root.key`, and returns a context that connects with them."""
    synod("admin", "certificate", "root")
    context = ssl.create_default_context(cafile="ca.pem")
    context.load_cert_chain("root.pem", "root.key")
    return context

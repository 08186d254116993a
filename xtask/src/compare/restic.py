"""Measures `synod backup create` beside restic, and prints a Markdown table.

restic gets the same data as files: a snapshot of the keys, and one file for each object.
"""

import argparse
import hashlib
import hmac
import http.client
import json
import os
import random
import shutil
import socket
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

MIB = 1 << 20
# `synod bench batch` writes this many keys in a request.
BATCH_KEYS = 100
WRITES_PER_SECOND = 500
START_TIMEOUT_S = 60


@dataclass
class Cost:
    """What one command took."""

    seconds: float
    memory_mib: float
    output: str


def run(*command: object) -> Cost:
    """Runs a command that must succeed."""
    began = time.monotonic()
    child = subprocess.Popen([str(word) for word in command], stdout=subprocess.PIPE, text=True)
    assert child.stdout is not None
    output = child.stdout.read()
    _, status, usage = os.wait4(child.pid, 0)
    child.returncode = status
    if status != 0:
        sys.exit(f"failed: {command}")
    return Cost(time.monotonic() - began, usage.ru_maxrss / 1024, output)


def tree_mib(path: Path) -> float:
    """Returns the total length of the files below a directory."""
    return sum(file.stat().st_size for file in path.rglob("*") if file.is_file()) / MIB


def free_ports(count: int) -> list[int]:
    """Returns distinct unused ports."""
    sockets = [socket.create_server(("127.0.0.1", 0)) for _ in range(count)]
    ports = [one.getsockname()[1] for one in sockets]
    for one in sockets:
        one.close()
    return ports


class Cluster:
    """Nodes on loopback that serve objects."""

    def __init__(self, synod: Path, nodes: int) -> None:
        self.synod = synod
        ports = free_ports(3 * nodes)
        urls = [f"http://127.0.0.1:{port}" for port in ports]
        members = ",".join(f"n{i}={urls[3 * i + 1]}" for i in range(nodes))
        self.s3 = f"127.0.0.1:{ports[2]}"
        self.endpoints = ["--endpoints", ",".join(f"127.0.0.1:{port}" for port in ports[::3])]
        self.processes = []
        for i in range(nodes):
            client, peer, s3 = urls[3 * i : 3 * i + 3]
            command = [str(synod), "server", "--with-parent", "--name", f"n{i}"]
            command += ["--initial-cluster", members, "--listen-client-urls", client]
            command += ["--listen-peer-urls", peer, "--listen-s3-urls", s3]
            command += ["--listen-http-urls", "", "--monitor", "false"]
            with open(f"n{i}.log", "w") as log:
                self.processes.append(subprocess.Popen(command, stderr=log))
        deadline = time.monotonic() + START_TIMEOUT_S
        while not all("serve objects" in Path(f"n{i}.log").read_text() for i in range(nodes)):
            if time.monotonic() > deadline:
                sys.exit(f"the nodes do not start:\n{Path('n0.log').read_text()}")
            time.sleep(0.1)
        self.key_pair = json.loads(self.run("object", "key", "--output", "json").output)

    def run(self, *args: object) -> Cost:
        """Runs a client command."""
        return run(self.synod, *args, *self.endpoints)

    def memory_mib(self) -> float:
        """Returns the nodes' anonymous memory."""
        texts = [Path(f"/proc/{node.pid}/status").read_text() for node in self.processes]
        return sum(int(text.split("RssAnon:")[1].split()[0]) for text in texts) / 1024

    def put(self, path: str, body: bytes) -> None:
        """Sends a PUT with an AWS signature of version 4."""
        date = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime())
        scope = f"{date[:8]}/us-east-1/s3/aws4_request"
        headers = {"host": self.s3, "x-amz-content-sha256": "UNSIGNED-PAYLOAD", "x-amz-date": date}
        names, lines = ";".join(headers), "".join(f"{k}:{v}\n" for k, v in headers.items())
        request = f"PUT\n{path}\n\n{lines}\n{names}\nUNSIGNED-PAYLOAD"
        text = f"AWS4-HMAC-SHA256\n{date}\n{scope}\n{hashlib.sha256(request.encode()).hexdigest()}"
        signature = f"AWS4{self.key_pair['secret_key']}".encode()
        for part in [*scope.split("/"), text]:
            signature = hmac.digest(signature, part.encode(), "sha256")
        headers["authorization"] = (
            f"AWS4-HMAC-SHA256 Credential={self.key_pair['access_key']}/{scope}, "
            f"SignedHeaders={names}, Signature={signature.hex()}"
        )
        connection = http.client.HTTPConnection(self.s3)
        connection.request("PUT", path, body, headers)
        response = connection.getresponse()
        if response.status != 200:
            raise OSError(f"PUT {path}: {response.status} {response.read()!r}")
        connection.close()

    def back_up(self, target: str) -> Cost:
        """Creates a backup."""
        return self.run("backup", "create", "--to", target, "--key-file", "key")

    def stop(self) -> None:
        """Kills the nodes."""
        for node in self.processes:
            node.kill()
            node.wait()


def write_objects(cluster: Cluster, numbers: list[int], mean_bytes: int, seed: int) -> None:
    """Writes objects to the cluster and to files. Even ones are random, and odd ones are JSON."""
    source = random.Random(seed)
    words = [source.randbytes(source.randint(2, 5)).hex() for _ in range(5_000)]
    text = bytearray()
    while len(text) < max(4 * MIB, 4 * mean_bytes):
        note = " ".join(source.choices(words, k=6))
        row = {"order": len(text), "cents": source.randrange(100_000), "note": note}
        text += json.dumps(row).encode() + b"\n"

    def write(number: int) -> None:
        own = random.Random(f"{seed} {number}")
        size = own.randint(mean_bytes // 10, mean_bytes * 19 // 10)
        start = own.randrange(len(text) - size)
        body = bytes(text[start : start + size]) if number % 2 else own.randbytes(size)
        Path(f"files/{number}").write_bytes(body)
        cluster.put(f"/bench/{number}", body)

    with ThreadPoolExecutor(8) as pool:
        list(pool.map(write, numbers))


def back_up_and_watch(cluster: Cluster, target: str) -> tuple[Cost, float]:
    """Returns a backup's cost, and the most that the nodes' memory grew meanwhile."""
    before = most = cluster.memory_mib()
    with ThreadPoolExecutor(1) as pool:
        backup = pool.submit(cluster.back_up, target)
        while not backup.done():
            most = max(most, cluster.memory_mib())
            time.sleep(0.05)
    return backup.result(), most - before


def write_p99_ms(cluster: Cluster, seconds: int, with_backups: bool) -> float:
    """Measures writes at a fixed rate, optionally while one full backup follows another."""
    done = threading.Event()

    def back_up() -> None:
        while with_backups and not done.is_set():
            cluster.back_up("busy")
            shutil.rmtree("busy")

    load = ["--rate", WRITES_PER_SECOND, "--seconds", seconds, "--output", "json"]
    with ThreadPoolExecutor(1) as pool:
        backups = pool.submit(back_up)
        try:
            report = cluster.run("bench", "put", *load)
        finally:
            done.set()
    backups.result()
    return float(json.loads(report.output.splitlines()[-1])["p99_ms"])


def measure(cluster: Cluster, args: argparse.Namespace) -> list[tuple[str, str, str]]:
    """Returns the rows of the table."""
    restic = [args.restic, "--quiet", "--repo", "restic", "--password-file", "key"]
    restic += ["--cache-dir", "cache"]
    mean_bytes, numbers = args.mib * MIB // args.objects, list(range(args.objects))
    Path("files").mkdir()
    run(args.synod, "backup", "key", "key")
    run(*restic, "init")
    cluster.put("/bench", b"")
    cluster.run("bench", "batch", "--fill", "--clients", 16, "--keys", args.keys // BATCH_KEYS)
    write_objects(cluster, numbers, mean_bytes, seed=1)
    objects_mib = tree_mib(Path("files"))

    def both() -> tuple[Cost, float, Cost, Cost]:
        os.sync()
        ours, growth_mib = back_up_and_watch(cluster, "synod")
        Path("files/keys.db").unlink(missing_ok=True)
        snapshot = cluster.run("snapshot", "save", "files/keys.db")
        os.sync()
        return ours, growth_mib, snapshot, run(*restic, "backup", "files")

    ours, growth_mib, snapshot, theirs = both()
    sizes = [tree_mib(Path(name)) for name in ("synod", "restic")]
    changed = random.Random(2).sample(numbers, max(1, args.objects // 100))
    write_objects(cluster, changed, mean_bytes, seed=2)
    ours_again, _, _, theirs_again = both()
    added = [tree_mib(Path(name)) - size for name, size in zip(("synod", "restic"), sizes)]
    sent = [f"{mib:.1f} MiB ({100 * mib / objects_mib:.2f} %)" for mib in added]
    idle, busy = (write_p99_ms(cluster, args.seconds, on) for on in (False, True))
    return [
        ("first backup", f"{ours.seconds:.1f} s", f"{theirs.seconds:.1f} s"),
        ("`synod snapshot save` before it", "", f"{snapshot.seconds:.1f} s"),
        ("size of the target", f"{sizes[0]:.0f} MiB", f"{sizes[1]:.0f} MiB"),
        ("peak memory of the command", f"{ours.memory_mib:.0f} MiB", f"{theirs.memory_mib:.0f} MiB"),
        ("growth of all nodes' memory", f"{growth_mib:.0f} MiB", ""),
        ("second backup", f"{ours_again.seconds:.1f} s", f"{theirs_again.seconds:.1f} s"),
        ("it sends (share of the objects' bytes)", sent[0], sent[1]),
        (f"p99 of {WRITES_PER_SECOND} writes a second, no backup", f"{idle:.1f} ms", ""),
        ("the same during full backups", f"{busy:.1f} ms", ""),
    ]


def main() -> None:
    """Runs the comparison in the current directory, which must be empty."""
    parser = argparse.ArgumentParser(prog="cargo xtask compare restic")
    parser.add_argument("synod", type=Path, help=argparse.SUPPRESS)
    parser.add_argument("restic", type=Path, help=argparse.SUPPRESS)
    parser.add_argument("--nodes", type=int, default=3)
    parser.add_argument("--keys", type=int, default=1_000_000)
    parser.add_argument("--objects", type=int, default=10_000)
    parser.add_argument("--mib", type=int, default=2_048, help="the objects' total size")
    parser.add_argument("--seconds", type=int, default=30, help="the duration of each write load")
    args = parser.parse_args()
    cluster = Cluster(args.synod, args.nodes)
    try:
        rows = measure(cluster, args)
    finally:
        cluster.stop()
    version = " ".join(run(args.restic, "version").output.split()[:2])
    print(
        f"Nodes: {args.nodes}, with {args.keys:,} keys of 256 bytes, and {args.objects:,} objects"
        f" of {args.mib:,} MiB in all, half random and half JSON. Both targets are directories on"
        " the nodes' disk; one run. restic reads a snapshot of the keys and one file for each"
        " object. Before the second backup, 1 % of the objects are written anew.\n"
    )
    print(f"| | Synod | {version} |\n|---|---|---|")
    for row in rows:
        print(f"| {' | '.join(row)} |")


if __name__ == "__main__":
    main()

"""Synod and VictoriaLogs behind one interface, each in its own query language."""

import http.client
import json
import subprocess
import threading
import time
from abc import ABC, abstractmethod
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from scenarios.benchmarks.events.client import TIMEOUT_S, Node, fetch
from scenarios.benchmarks.events.corpus import APPLICATION, Corpus
from scenarios.harness.base import PEERS, STOP_AT_EXIT, Machine, run, start, wait_for
from scenarios.harness.processes import anonymous_bytes, cpu_seconds

CONNECTIONS = 2
#: The default, a tenth of the disk, may be too small for the corpus.
BUDGET = f"--job-log-bytes={64 << 30}"
SAMPLES_PER_SECOND = 20
#: A second in which a server uses less of a core is idle, and does not count.
BUSY_SHARE = 0.05
QUIET_S = 3
LINES_MAX = 5000
ALL, API = f'{{application="{APPLICATION}"}}', f'{{application="{APPLICATION}",service="api"}}'


class Meter(threading.Thread):
    """Follows a process until it exits."""

    def __init__(self, process: subprocess.Popen[bytes]) -> None:
        super().__init__(daemon=True)
        self.pid = process.pid
        self.busy_cpu_s = 0.0
        self.quiet_s = 0
        self.peak_bytes = 0
        self.start()

    def run(self) -> None:
        try:
            used = cpu_seconds(self.pid)
            while True:
                for _ in range(SAMPLES_PER_SECOND):
                    time.sleep(1 / SAMPLES_PER_SECOND)
                    self.peak_bytes = max(anonymous_bytes(self.pid), self.peak_bytes)

                before, used = used, cpu_seconds(self.pid)
                is_busy = used - before >= BUSY_SHARE
                self.busy_cpu_s += used - before if is_busy else 0
                self.quiet_s = 0 if is_busy else self.quiet_s + 1
        except (OSError, IndexError):
            return

    def wait_for_quiet(self) -> None:
        self.quiet_s = 0
        wait_for("an idle server", lambda: self.quiet_s >= QUIET_S, TIMEOUT_S)

    def take_peak(self) -> int:
        peak, self.peak_bytes = self.peak_bytes, 0
        return max(peak, anonymous_bytes(self.pid))


class Store(ABC):
    name: str

    def __init__(self, corpus: Corpus, process: subprocess.Popen[bytes], directory: Path, address: str, push_path: str) -> None:
        self.corpus = corpus
        self.process = process
        self.directory = directory
        self.address = address
        self.push_path = push_path
        self.empty_bytes = self.disk_bytes()
        self.meter = Meter(process)

    def disk_bytes(self) -> int:
        # `du` fails if a file is deleted while it reads.
        return int(wait_for("the size", lambda: run("du", "--summarize", "--block-size=1", self.directory)).split()[0])

    def push(self) -> None:
        lock = threading.Lock()

        def send(connection: http.client.HTTPConnection, body: bytes) -> bool:
            connection.request("POST", self.push_path, body, {"Content-Type": "application/json"})
            response = connection.getresponse()
            text = response.read()
            if response.status not in (204, 429, 503):
                raise RuntimeError(f"{self.name} has refused a push: {response.status} {text!r}")
            return response.status == 204

        def ship(_: int) -> None:
            connection = http.client.HTTPConnection(self.address, timeout=TIMEOUT_S)
            while True:
                with lock:
                    body = file.readline()
                if not body:
                    return

                deadline = time.monotonic() + TIMEOUT_S
                while not send(connection, body):
                    assert time.monotonic() < deadline, f"{self.name} stays overloaded"
                    time.sleep(0.1)

        with self.corpus.path.open("rb", buffering=1 << 22) as file, ThreadPoolExecutor(CONNECTIONS) as pool:
            list(pool.map(ship, range(CONNECTIONS)))

    def stop(self) -> None:
        self.process.terminate()
        self.process.wait()

    @abstractmethod
    def wait_until_stored(self) -> None: ...

    @abstractmethod
    def count(self) -> float: ...

    @abstractmethod
    def lines_with(self, word: str) -> list[str]: ...

    @abstractmethod
    def spans_of(self, trace: str) -> list[str]: ...

    @abstractmethod
    def count_by_customer(self) -> dict[str, float]: ...

    @abstractmethod
    def p99(self) -> float: ...


class Synod(Store):
    name = "Synod"

    def __init__(self, corpus: Corpus, number: int) -> None:
        machine = Machine(number, is_apart=False)
        machine.start_node(f"{machine.name}=http://{machine.address}:2380", [BUDGET])
        self.node = Node(machine.address)
        wait_for("the node", lambda: self.node.values(f"count_over_time({ALL}[1m])") == {})

        super().__init__(corpus, machine.node, Path(f"{machine.name}.synod"), f"{machine.address}:2379", "/loki/api/v1/push")

    def wait_until_stored(self) -> None:
        self.node.wait_for_uploads()

    def lines(self, query: str) -> list[str]:
        return self.node.lines(query, start=self.corpus.start_ns, end=self.corpus.end_ns, limit=LINES_MAX)

    def values(self, query: str) -> dict[str, float]:
        return self.node.values(query, time=self.corpus.end_ns + 10**9)

    def count(self) -> float:
        return self.values(f"sum(count_over_time({ALL}[61m]))")[""]

    def lines_with(self, word: str) -> list[str]:
        return self.lines(f'{ALL} |= "{word}"')

    def spans_of(self, trace: str) -> list[str]:
        return [json.loads(line)["span_id"] for line in self.lines(f'{ALL} | trace_id="{trace}"')]

    def count_by_customer(self) -> dict[str, float]:
        return self.values(f"sum by (customer) (count_over_time({API}[61m]))")

    def p99(self) -> float:
        return self.values(f"quantile_over_time(0.99, {API} | unwrap duration_ms [61m]) by (service)")["api"]


class VictoriaLogs(Store):
    name = "VictoriaLogs"

    def __init__(self, corpus: Corpus, number: int) -> None:
        directory, address = Path(f"victoria{number}"), f"127.0.0.{number}:9428"
        process = start(directory.name, PEERS / "go/victoria-logs", f"-storageDataPath={directory}", f"-httpListenAddr={address}")
        STOP_AT_EXIT.append(process)
        wait_for("VictoriaLogs", lambda: fetch(address, "/health"))

        super().__init__(corpus, process, directory, address, "/insert/loki/api/v1/push?_msg_field=msg")

    def wait_until_stored(self) -> None:
        def is_on_disk() -> bool:
            return 'vl_storage_rows{type="storage/inmemory"} 0\n' in fetch(self.address, "/metrics")

        fetch(self.address, "/internal/force_flush")
        wait_for("the parts on disk", is_on_disk, TIMEOUT_S)

    def rows(self, query: str) -> list[dict[str, str]]:
        text = fetch(self.address, "/select/logsql/query", query=query, start=self.corpus.start_ns, end=self.corpus.end_ns)
        return [json.loads(line) for line in text.splitlines()]

    def count(self) -> float:
        return float(self.rows(f"{ALL} | stats count() lines")[0]["lines"])

    def lines_with(self, word: str) -> list[str]:
        return [row["_msg"] for row in self.rows(f"{ALL} {word}")]

    def spans_of(self, trace: str) -> list[str]:
        return [row["span_id"] for row in self.rows(f'{ALL} trace_id:="{trace}"')]

    def count_by_customer(self) -> dict[str, float]:
        return {row["customer"]: float(row["lines"]) for row in self.rows(f"{API} | stats by (customer) count() lines")}

    def p99(self) -> float:
        return float(self.rows(f"{API} duration_ms:* | stats quantile(0.99, duration_ms) p99")[0]["p99"])

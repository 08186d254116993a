"""An hour of an application's logs as bodies for Loki's push API, and the answers that queries must give."""

import json
import random
import re
import subprocess
import time
from array import array
from collections import Counter
from collections.abc import Iterator
from itertools import islice
from pathlib import Path

from scenarios.benchmarks.events.programs import logger, nginx_lines, postgres_lines

APPLICATION = "shop"
#: Each service's lines in a push, which then has about 1 MiB.
SHARES = {"api": 2000, "nginx": 1500, "postgres": 750, "worker": 750}
PUSH_LINES = sum(SHARES.values())
INSTANCES = 3
SPAN_NS = 3600 * 10**9
RARE_WORD, PUSHES_PER_RARE_LINE = "division", 50
TRACES, VISITORS = 5, 20_000

#: The parts of a recorded line that vary, and their places among the arguments of `format`.
NGINX_SLOTS = {r"^\S+": "{0}", r"\[.*?\]": "[{1}]", r"(?<=/)\d{5}(?=\S* HTTP)": "{2}", r"(?<=s/)\d{5}": "{3}"}
POSTGRES_SLOTS = {r"^\S+ \S+": "{0}", r"\d\d(?= ms)": "{1:02}", r"(?<=aid = )\d+|\d+(?=, -?\d+, CURRENT)": "{2}", r"(?<=\+ )-?\d+|-?\d+(?=, CURRENT)": "{3}"}


def template(line: str, slots: dict[str, str]) -> str:
    line = line.replace("{", "{{").replace("}", "}}")
    for pattern, slot in slots.items():
        line = re.sub(pattern, slot, line)
    return line


class Corpus:
    def __init__(self, lines: int, seed: int) -> None:
        self.pushes = max(1, lines // PUSH_LINES)
        self.lines = self.pushes * PUSH_LINES
        self.path = Path(f"corpus-{lines}")
        self.rng = random.Random(seed)
        self.start_ns = time.time_ns() - SPAN_NS
        self.end_ns = self.start_ns + SPAN_NS

        self.line_bytes = 0
        self.rare_lines: list[str] = []
        self.spans_by_trace: dict[str, list[str]] = {}
        self.customers: Counter[str] = Counter()
        self.durations = array("d")

        self.nginx = [template(line, NGINX_SLOTS) for line in nginx_lines(seed)]
        *self.postgres, self.rare = (template(line, POSTGRES_SLOTS) for line in postgres_lines(seed))
        self.visitors = [".".join(str(self.rng.randrange(1, 224)) for _ in range(4)) for _ in range(VISITORS)]

        with self.start_logger("api", "json", seed) as api, self.start_logger("worker", "logfmt", seed) as worker:
            assert api.stdout and worker.stdout
            self.write(api.stdout, worker.stdout)
        self.durations = array("d", sorted(self.durations))

    def step_ns(self, service: str) -> int:
        return SPAN_NS // (self.pushes * SHARES[service])

    def start_logger(self, service: str, form: str, seed: int) -> subprocess.Popen[str]:
        """The logger ends when its pipe is closed."""
        arguments = map(str, (seed, self.start_ns, self.step_ns(service)))
        return subprocess.Popen([logger(), form, *arguments], stdout=subprocess.PIPE, text=True)

    def times(self, service: str, push: int) -> list[int]:
        step, fraction = self.step_ns(service), self.rng.random
        first = self.start_ns + push * SHARES[service] * step
        return [due + int(fraction() * step) for due in range(first, first + SHARES[service] * step, step)]

    def excerpt(self, templates: list[str], times: list[int], time_format: str) -> Iterator[tuple[str, str, int]]:
        """Yields consecutive templates, each with its second as text and its millisecond."""
        first = self.rng.randrange(len(templates) - len(times))
        seconds = {second: time.strftime(time_format, time.gmtime(second)) for second in {ns // 10**9 for ns in times}}
        return ((line, seconds[ns // 10**9], ns // 10**6 % 1000) for line, ns in zip(templates[first:], times, strict=False))

    def vary_nginx(self, times: list[int]) -> list[str]:
        fraction, bits = self.rng.random, self.rng.getrandbits
        return [
            line.format(self.visitors[int(fraction() ** 3 * VISITORS)], second, bits(16), bits(16))
            for line, second, _ in self.excerpt(self.nginx, times, "%d/%b/%Y:%T +0000")
        ]

    def vary_postgres(self, times: list[int], has_rare_line: bool) -> list[str]:
        bits, excerpt = self.rng.getrandbits, list(self.excerpt(self.postgres, times, "%F %T"))
        lines = [line.format(f"{second}.{ms:03}", bits(16) % 100, bits(17), bits(13) - 4096) for line, second, ms in excerpt]

        if has_rare_line:
            _, second, ms = excerpt[0]
            lines[0] = self.rare.format(f"{second}.{ms:03}")
            self.rare_lines.append(lines[0])
        return lines

    def note_answers(self, api: list[str], push: int) -> None:
        text = "".join(api)
        self.customers.update(re.findall(r'"customer":"([^"]+)', text))
        self.durations.extend(map(float, re.findall(r'"duration_ms":([\d.]+)', text)))

        if push in {self.pushes * (2 * number + 1) // (2 * TRACES) for number in range(TRACES)}:
            # A trace in the middle of a push has no line in another.
            trace = json.loads(api[len(api) // 2])["trace_id"]
            self.spans_by_trace[trace] = sorted(json.loads(line)["span_id"] for line in api if trace in line)

    def write(self, api: Iterator[str], worker: Iterator[str]) -> None:
        with self.path.open("w") as file:
            for push in range(self.pushes):
                times = {service: self.times(service, push) for service in SHARES}
                lines = {
                    "api": [line[:-1] for line in islice(api, SHARES["api"])],
                    "nginx": self.vary_nginx(times["nginx"]),
                    "postgres": self.vary_postgres(times["postgres"], push % PUSHES_PER_RARE_LINE == 0),
                    "worker": [line[:-1] for line in islice(worker, SHARES["worker"])],
                }
                self.note_answers(lines["api"], push)
                self.line_bytes += sum(sum(map(len, part)) for part in lines.values())

                labels = {"application": APPLICATION, "instance": str(push % INSTANCES)}
                streams = [
                    {"stream": labels | {"service": service}, "values": list(zip(map(str, times[service]), lines[service], strict=True))}
                    for service in SHARES
                ]
                print(json.dumps({"streams": streams}, separators=(",", ":"), check_circular=False), file=file)

    def percentile(self, percent: float) -> float:
        return self.durations[int(len(self.durations) * percent / 100)]

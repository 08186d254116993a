"""Runs and times commands, and finds the commands that exist."""

import itertools
import os
import re
import shlex
import signal
import subprocess
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

from scenarios.benchmarks.interfaces.site import Application, Site
from scenarios.benchmarks.interfaces.stopwatch import CLUSTER, ONE, Stopwatch
from scenarios.harness.base import SYNOD, synod, wait_for
from scenarios.harness.laptop import BUCKET

KIND = "command"
TIMEOUT_S = 90
NUMBERS = itertools.count(1)


def discover(path: tuple[str, ...] = ()) -> list[str]:
    """Lists the commands below a path of the help, and the path itself if it needs no subcommand."""
    text = synod(*path, "-h")
    section = re.search(r"^Commands:\n(.*?)^\S", text, re.DOTALL | re.MULTILINE)
    names = [name for name in re.findall(r"^  (\S+)", section[1], re.MULTILINE) if name != "help"] if section else []

    usage = re.search(r"^Usage: .*", text, re.MULTILINE)
    runs_alone = not names or not (usage and usage[0].endswith("<COMMAND>"))
    with ThreadPoolExecutor(2) as pool:
        below = pool.map(lambda name: discover((*path, name)), names)
        return [" ".join(path)] * runs_alone + list(itertools.chain(*below))


def command_of(line: str, commands: list[str]) -> str:
    return max((command for command in commands if f"{line} ".startswith(f"{command} ")), key=len, default=line)


class Terminal:
    """A line is the name of its row. Its words in capitals that `names` has are replaced when it runs."""

    def __init__(self, site: Site, stopwatch: Stopwatch, application: Application) -> None:
        self.site = site
        self.stopwatch = stopwatch
        self.application = application
        self.names = {"APP": application.name, "HOST": application.host, "TRACE": application.trace, "INCIDENT": site.incident, "BUCKET": BUCKET}
        self.names["NEW"] = f"new{next(NUMBERS)}"

    def expand(self, text: str) -> str:
        return re.sub(r"[A-Z]+", lambda word: self.names.get(word[0], word[0]), text)

    def argv(self, line: str) -> list[str | Path]:
        return [SYNOD, *map(self.expand, shlex.split(line))]

    def untimed(self, line: str, stdin: str = "", directory: str = ".", env: dict[str, str] | None = None, statuses: tuple[int, ...] = (0,)) -> str:
        done = subprocess.run(self.argv(line), input=stdin, cwd=directory, env=env, capture_output=True, text=True, timeout=TIMEOUT_S, check=False)
        assert done.returncode in statuses, f"exit status {done.returncode}: {(done.stdout + done.stderr)[-350:]}"
        return done.stdout

    def retry(self, line: str) -> None:
        wait_for(line, lambda: [self.untimed(line)])

    def timed(
        self, scope: str, line: str, shows: str = "", stdin: str = "", directory: str = ".", env: dict[str, str] | None = None, statuses: tuple[int, ...] = (0,)
    ) -> str:
        """Returns the output. Without the text `shows` in it, the command has failed."""
        output = ""
        with self.stopwatch.time(KIND, line, scope):
            output = self.untimed(line, stdin, directory, env, statuses)
            assert self.expand(shows) in output, f"the output lacks {self.expand(shows)!r}: {output[:200]}"
        return output

    def own(self, line: str, shows: str = "", stdin: str = "") -> str:
        """Times a command in the application's directory."""
        return self.timed(ONE, line, shows, stdin, self.application.name)

    def cluster(self, line: str, shows: str = "", stdin: str = "") -> str:
        return self.timed(CLUSTER, line, shows, stdin)

    def keep(self, name: str, pattern: str, output: str) -> None:
        """Gives a name to the first group of a pattern in some output."""
        found = re.search(pattern, output)
        assert found, f"no {pattern} in {output[:200]!r}"
        self.names[name] = found[1]

    @contextmanager
    def background(self, line: str) -> Iterator[subprocess.Popen[str]]:
        """Runs a command until the block ends."""
        with subprocess.Popen(self.argv(line), stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as process:
            try:
                yield process
            finally:
                process.send_signal(signal.SIGINT)
                process.communicate()

    def until(self, scope: str, line: str, text: str) -> None:
        """Times a command that never returns, until it prints a text."""
        with self.background(line) as process, self.stopwatch.time(KIND, line, scope):
            read_until(process, text)


def read_until(process: subprocess.Popen[str], text: str) -> str:
    """Returns the first line that has a text."""
    line, watchdog = "", threading.Timer(TIMEOUT_S, process.kill)
    watchdog.start()
    try:
        for line in process.stdout or ():
            if text in line:
                return line
    finally:
        watchdog.cancel()
    raise AssertionError(f"it has ended without {text!r}: {line}")


def without_login() -> dict[str, str]:
    return {name: value for name, value in os.environ.items() if name not in ("SYNOD_ENDPOINTS", "SYNOD_CLUSTER_FILE")}

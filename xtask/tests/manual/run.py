"""Runs the manual's examples exactly as written, and compares their output.

run.py RELEASE [WORD...] runs the pages that have one of the words in their path, or all pages.
A word that begins with `-` leaves pages out.
RELEASE is a directory with the packages. It needs root, and a Python environment with the wheel.
For the tour, which uses no package, RELEASE can be a `synod` binary, and any Python will do.

Each page gets its own directory, processes and loopback network, so the default ports are free and
nothing else can be reached. Its writes to system directories are discarded afterwards.
"""

from __future__ import annotations

import contextlib
import os
import re
import select
import shlex
import shutil
import subprocess
import sys
import tempfile
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from examples import CHECKS, ROOT, Example, blocks, is_in, pages_with_examples, stage_of

HERE = Path(__file__).resolve().parent
PEERS = ROOT / "target/peers"
TIME_SCALE = float(os.environ.get("TEST_TIME_SCALE", "1"))

#: Timeouts in seconds for one command, for the output of a background command, and for stopping.
COMMAND_WITHIN = 120.0 * TIME_SCALE
LONG_WITHIN = 7200.0 * TIME_SCALE
OUTPUT_WITHIN = 40.0 * TIME_SCALE
STOP_WITHIN = 30.0 * TIME_SCALE
WITH_LONG = os.environ.get("TEST_LONG") == "1"
PAGES_AT_ONCE = 1 if WITH_LONG else 2
#: A stage ends with this code if the machine lacks a program, as in automake's tests.
SKIPPED = 77
#: The system directories that examples write to.
LAYERED = ("etc", "srv", "usr", "var")
#: The variables that locate cargo's files.
RUST = ("PATH", "HOME", "CARGO_HOME", "CARGO_TARGET_DIR", "RUSTUP_HOME")
#: The pages that promise to need no root. Their shell belongs to the user `nobody`.
UNPRIVILEGED = (ROOT / "docs/tour.md",)
NOBODY = 65534


class Failed(Exception):
    pass


def give_to_nobody(folder: Path, release: Path) -> None:
    """Makes the folder that user's home, with a copy of `synod`: the original may be private."""
    binary = release if release.is_file() else Path(sys.executable).with_name("synod")
    (folder / "bin").mkdir()
    shutil.copy(binary, folder / "bin/synod")

    # The runner rewrites these files, which then keep their owner whatever the umask is.
    for name in (".prelude", ".script"):
        (folder / name).touch()

    for path in (folder, *folder.rglob("*")):
        os.chown(path, NOBODY, NOBODY)


class Terminal:
    """One shell for a whole page, so that variables and background jobs persist."""

    def __init__(self, folder: Path, release: str, page: Path) -> None:
        self.folder = folder
        self.screen = folder / ".screen"
        (folder / ".typed").write_text("a-password\n")
        self.screen.touch()
        libraries = (PEERS / name for name in ("aws", "kazoo", "patroni"))
        variables = {
            # Hide the Rust toolchain, which a reader of the manual may not have.
            "PATH": f"{Path(sys.executable).parent}:/usr/bin:/bin:/usr/sbin",
            "PYTHONPATH": ":".join(str(p) for one in libraries for p in one.glob("lib/*/site-*")),
            "HOME": str(folder),
            "LANG": "C.UTF-8",
            "PEERS": str(PEERS),
            "RELEASE": release,
            "CHECKOUT": str(ROOT),
            "CGROUP": os.environ["CGROUP"],
            "RUST": shlex.join(f"{name}={os.environ[name]}" for name in RUST if name in os.environ),
            "PAGE": str(page),
            "SYNOD_ENDPOINTS": "127.0.0.1:2379",
            "AWS_ENDPOINT_URL": "http://127.0.0.1:9000",
            "AWS_EC2_METADATA_DISABLED": "true",
        }

        shell = ["bash"]
        if page in UNPRIVILEGED:
            give_to_nobody(folder, Path(release))
            variables["PATH"] = f"{folder}/bin:/usr/bin:/bin"
            shell = ["setpriv", f"--reuid={NOBODY}", f"--regid={NOBODY}", "--clear-groups", "bash"]

        self.shell = subprocess.Popen(
            shell, cwd=folder, env=variables, stdin=subprocess.PIPE, stdout=subprocess.PIPE
        )

    def printed(self, since: int = 0) -> str:
        return self.screen.read_bytes()[since:].decode(errors="replace")

    def run(self, script: str, within: float = COMMAND_WITHIN) -> bool:
        """Returns whether all its commands succeed."""
        assert self.shell.stdin and self.shell.stdout
        (self.folder / ".script").write_text(script + "\n")
        line = "_failed=0; . ~/.script <~/.typed >>~/.screen 2>&1; echo $_failed\n"
        self.shell.stdin.write(line.encode())
        self.shell.stdin.flush()
        if not select.select([self.shell.stdout], [], [], within)[0]:
            raise Failed(f"it does not end: {script}")
        answer = self.shell.stdout.readline()
        if not answer and self.shell.wait() == SKIPPED:
            print(self.printed().splitlines()[-1])
            sys.exit(SKIPPED)
        return answer == b"0\n"


class Page:
    def __init__(self, page: Path, terminal: Terminal) -> None:
        self.terminal = terminal
        self.stage = stage_of(page)
        self.blocks = blocks(page.read_text(), self.stage)
        self.counts: Counter[str] = Counter()
        #: Output that differs from the page. The later examples can still run.
        self.differences: list[str] = []

    def must(self, script: str, within: float = COMMAND_WITHIN) -> None:
        if not self.terminal.run(script, within):
            raise Failed(f"this fails: {script.strip()}")

    def why_skipped(self, example: Example) -> str:
        is_long, needs = (self.stage.says(kind, example.text) for kind in ("long", "needs"))
        if is_long and not WITH_LONG:
            return "long"
        if needs is None:
            return ""
        self.must(f"{{\n{needs.script}}} >~/.missing")
        return ", ".join((self.terminal.folder / ".missing").read_text().splitlines())

    def play(self) -> None:
        # The shell's user may have no access to the checkout.
        (self.terminal.folder / ".prelude").write_text((HERE / "prelude.sh").read_text())
        self.must(". ~/.prelude")
        self.must(self.stage.start)
        for block in self.blocks:
            since, owed = self.terminal.screen.stat().st_size, []
            for example in block:
                try:
                    owed += self.with_hooks(example, since)
                    if example is block[-1]:
                        self.wait_for(owed, since)
                except Failed as why:
                    raise Failed(f"line {example.line}: {why}") from None
        if unused := [f"{one.kind}: {one.text}" for one in self.stage.directives if not one.used]:
            raise Failed(f"the stage names examples that the page does not have: {unused}")

    def with_hooks(self, example: Example, since: int) -> list[str]:
        text = example.text
        if part := self.stage.says("elsewhere", text):
            self.counts[f"left to the part {part.argument}"] += 1
            return []
        before, after = (self.stage.says(kind, text) for kind in ("before", "after"))
        if why := self.why_skipped(example):
            self.counts[f"skipped ({why})"] += 1
            self.stage.says("background", text)
            self.stage.says("fails", text)
            return []
        within = LONG_WITHIN if self.stage.says("long", text) else COMMAND_WITHIN
        if before:
            self.must(before.script, within)
        owed = self.example(example, since, within)
        if after:
            self.must(after.script, within)
        return owed

    def example(self, example: Example, since: int, within: float) -> list[str]:
        """Runs an example, and returns the lines that must be printed by the end of its block."""
        text = example.text
        if example.language:
            self.block(example, since)
            return []
        self.counts["run"] += 1
        shown = [] if self.stage.says("varies", text) else example.shown
        if self.stage.says("background", text):
            text = re.sub(r" +# .*$", "", text) + " &"
        # The command's own errors have this prefix, so the page is showing a failure.
        may_fail = any(line.startswith("synod: ") for line in shown)
        start = self.terminal.screen.stat().st_size
        succeeded = self.terminal.run(text, within)
        if succeeded == bool(self.stage.says("fails", text)) and not may_fail:
            raise Failed(f"this {'succeeds' if succeeded else 'fails'}: {text}")
        if self.stage.says("exact", text):
            if self.terminal.printed(start).split() != " ".join(shown).split():
                self.differs("\n".join(shown), start)
            return []
        if re.search(r" &( \w+=\$!)?$", text):
            self.wait_for(shown, since)
            return []
        return shown

    def block(self, example: Example, since: int) -> None:
        if self.stage.says("sample", example.text):
            return
        if source := self.stage.says("source", example.text):
            self.counts["found in the sources"] += 1
            if example.text not in (ROOT / source.argument).read_text().replace("\n    ", "\n"):
                raise Failed(f"{source.argument} has no function with these lines")
            return
        self.counts["run"] += 1
        named = self.stage.says("file", example.text)
        if named is None and example.language not in CHECKS:
            raise Failed("nothing says what to do with this block: name it in the page's stage")
        file = self.terminal.folder / (named.argument if named else f"example.{example.language}")
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(example.text)
        if example.text.startswith("#!"):
            file.chmod(0o755)
        if named is None:
            self.must(CHECKS[example.language])
            lines = self.terminal.printed(since).splitlines()
            for line in re.findall(r"print\(.*\)  # (.*)", example.text):
                if line not in lines:
                    self.differs(line, since)

    def differs(self, line: str, since: int) -> None:
        printed = self.terminal.printed(since)[-1000:]
        self.differences.append(f"the page shows: {line}\n--- but the block printed\n{printed}")

    def wait_for(self, lines: list[str], since: int) -> None:
        until = time.monotonic() + OUTPUT_WITHIN
        for line in lines:
            at_home = line.replace("/home/you", str(self.terminal.folder))
            while not is_in(at_home, self.terminal.printed(since)):
                if time.monotonic() > until:
                    self.differs(line, since)
                    return
                time.sleep(0.05)


def make_machine() -> None:
    """Gives these namespaces the manual's addresses, and an overlay on the system directories."""
    commands = ["ip link set lo up", "ip address add 10.0.0.1/24 dev lo", "mount -t tmpfs run /run"]
    for name in LAYERED:
        at = f"/run/layers/{name}"
        layers = f"lowerdir=/{name},upperdir={at}/upper,workdir={at}/work"
        commands += [f"mkdir -p {at}/upper {at}/work", f"mount -t overlay -o {layers} own /{name}"]
    for command in commands:
        subprocess.run(command.split(), check=True)
    for own in ("/etc/synod", "/var/lib/synod"):
        shutil.rmtree(own, ignore_errors=True)
    os.makedirs("/etc/synod", exist_ok=True)


def remove_control_groups(name: str) -> None:
    """Removes control groups, which outlive namespaces. There is one tree, or one per controller.
    """
    trees = Path("/sys/fs/cgroup")
    for top in (*trees.glob(name), *trees.glob(f"*/{name}")):
        for group, _, _ in os.walk(top, topdown=False):
            os.rmdir(group)


def inside(release: str, page: Path) -> None:
    """Runs one page. This process is already in its own namespaces."""
    make_machine()
    with tempfile.TemporaryDirectory() as folder:
        # PostgreSQL runs as another user.
        os.chmod(folder, 0o755)
        terminal = Terminal(Path(folder), release, page)
        played = Page(page, terminal)
        try:
            played.play()
        except Failed as why:
            failure = f"{why}\n--- the end of the screen\n{terminal.printed()[-2000:]}"
            sys.exit("\n".join([*played.differences, failure]))
        finally:
            # Processes that do not stop gracefully die with the namespace.
            with contextlib.suppress(Failed, BrokenPipeError):
                terminal.run("stop_all", STOP_WITHIN)
        if played.differences:
            sys.exit("\n".join(played.differences))
        print(", ".join(f"{count} {what}" for what, count in sorted(played.counts.items())))


def is_chosen(path: str, words: list[str]) -> bool:
    wanted = [word for word in words if not word.startswith("-")] or [""]
    unwanted = [word[1:] for word in words if word.startswith("-")]
    return any(word in path for word in wanted) and not any(word in path for word in unwanted)


def main(release: str, words: list[str]) -> None:
    def play(page: Path) -> bool:
        # A shell is process 1 in the namespace, and reaps orphans.
        apart = ["unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]
        own = [sys.executable, "-B", __file__, "--inside", release, str(page)]
        group = f"synod-manual-{os.getpid()}-{pages.index(page)}"
        command = ["env", f"CGROUP={group}", *apart, "sh", "-c", '"$@"; exit $?', "sh", *own]
        started = time.monotonic()
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        remove_control_groups(group)
        verdict = {0: "ok", SKIPPED: "skipped"}.get(done.returncode, "FAILED")
        seconds, output = time.monotonic() - started, (done.stdout + done.stderr).strip()
        print(f"{verdict} {page.relative_to(ROOT)} ({seconds:.0f} s): {output}", flush=True)
        # The test runner reports such lines, and `cargo xtask qualify` fails on them.
        reasons = re.findall(r"\d+ skipped \(.*?\)", done.stdout)
        for reason in [done.stdout.strip()] if done.returncode == SKIPPED else reasons:
            print(f"SKIPPED: {page.relative_to(ROOT)}: {reason}", flush=True)
        return verdict != "FAILED"

    pages = pages_with_examples()
    chosen = [page for page in pages if is_chosen(str(page.relative_to(ROOT)), words)]
    with ThreadPoolExecutor(PAGES_AT_ONCE) as pool:
        verdicts = list(pool.map(play, chosen))
    sys.exit(0 if verdicts and all(verdicts) else 1)


if sys.argv[1] == "--inside":
    inside(sys.argv[2], Path(sys.argv[3]))
else:
    main(os.path.abspath(sys.argv[1]), sys.argv[2:])

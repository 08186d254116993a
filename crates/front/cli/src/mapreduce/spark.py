"""Runs a plan of `synod mapreduce` on Spark.

Usage: spark.py FOLDER, where FOLDER contains the plan. Spark's tasks read the splits, run the
programs and write the parts, and its shuffle delivers the lines to the reducers. If the output is
in a bucket, the workers need no access to FOLDER. Lines, keys, partitions and order follow the
rules of the synod-mapreduce crate, so the output is byte for byte the same.
"""

import bz2
import errno
import gzip
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from collections import deque
from io import BufferedReader
from itertools import chain
from typing import Any, BinaryIO, Callable, Iterable, Iterator

from buckets import Buckets, Object

MARK = b"\xef\xbb\xbf"
READ = 256 << 10
AHEAD = 4 << 20
LINE_MAX = 16 << 20
TAIL = 20
SHOWN = 1000
COUNTERS_MAX = 1000
KEYS_KNOWN = 1 << 16

Plan = dict[str, Any]
# A shuffle record: (reducer, sort key, split, line number), and the rest of the line.
Line = tuple[tuple[int, bytes, int, int], bytes]


class Failed(Exception):
    """A task has failed. The cause is recorded in the job's directory."""


class Keys:
    """The rules for extracting, partitioning and sorting keys."""

    def __init__(self, job: dict[str, Any]) -> None:
        keys = job["keys"]
        self.reduces: int = job["reduces"]
        self.separator, self.inner = bytes([keys["separator"]]), bytes([keys["inner"]])
        self.fields: int = keys["fields"]
        self.partition: list[dict[str, Any]] = keys["partition"]
        self.as_text: bool = keys["as_text"]
        self.order: list[dict[str, Any]] = keys["order"]
        self.known: dict[bytes, int] = {}

    def cut(self, line: bytes) -> tuple[bytes, bytes]:
        """Splits a line into key and value. A line with too few fields is all key."""
        if self.fields == 1:
            key, _, value = line.partition(self.separator)
            return key, value
        fields = line.split(self.separator, self.fields)
        if len(fields) <= self.fields:
            return line, b""
        return self.separator.join(fields[:-1]), fields[-1]

    def part(self, key: bytes) -> int:
        """Returns the reducer for a key, using Java's hash over signed bytes."""
        if self.reduces < 2:
            return 0
        if (part := self.known.get(key)) is not None:
            return part
        value, hashed = (0, self.chosen(key)) if self.partition else (1, key)
        units = memoryview(hashed).cast("b").tolist()
        if self.as_text and not self.partition:
            value, units = 0, memoryview(key.decode(errors="replace").encode("utf-16")[2:]).cast("H").tolist()
        for unit in units:
            value = (31 * value + unit) & 0xFFFFFFFF
        if len(self.known) == KEYS_KNOWN:
            self.known.clear()
        part = self.known[key] = (value & 0x7FFFFFFF) % self.reduces
        return part

    def chosen(self, key: bytes) -> bytes:
        """Returns the fields that choose the reducer."""
        return b"".join(self.field(field, key) or b"" for field in self.partition)

    def place(self, key: bytes, field: int) -> tuple[int, int] | None:
        """Returns the start and end of a field in a key."""
        at = 0
        for _ in range(1, field):
            at = key.find(self.inner, at) + 1
            if at == 0:
                return None
        end = key.find(self.inner, at)
        return at, len(key) if end < 0 else end

    def field(self, field: dict[str, Any], key: bytes) -> bytes | None:
        """Returns the selected bytes of a key, if they exist."""
        (begin, character), (last, last_character) = field["begin"], field["end"]
        first, end = self.place(key, begin), len(key)
        if first is None or (at := first[0] + character - 1) >= len(key):
            return None
        if last and (place := self.place(key, last)):
            end = min(place[0] + last_character, len(key)) if last_character else place[1]
        return key[at : max(at, end)]

    def rank(self, key: bytes) -> bytes:
        """Returns bytes that sort in the same order as the keys."""
        return b"".join(rank_of(f, self.field(f, key)) for f in self.order) if self.order else key


FLIPPED = bytes(255 - byte for byte in range(256))


def rank_of(field: dict[str, Any], text: bytes | None) -> bytes:
    """Returns bytes that sort like a field's values. A missing field sorts first."""
    if text is None:
        rank = b"\0"
    elif field["number"]:
        rank = number_rank(text)
    else:
        rank = b"\1" + text.replace(b"\0", b"\0\xff") + b"\0\0"
    return rank.translate(FLIPPED) if field["reverse"] else rank


def number_rank(text: bytes) -> bytes:
    """Parses a number as `sort -n` does: sign, digits and fraction. Anything else is 0."""
    found = re.match(rb"(-?)0*([0-9]*)(?:\.([0-9]*))?", text)
    assert found
    whole, part = found[2], (found[3] or b"").rstrip(b"0")
    if not whole and not part:
        return b"\2"
    rank = len(whole).to_bytes(4, "big") + whole + part + b"\0"
    return b"\1" + rank.translate(FLIPPED) if found[1] else b"\3" + rank


def with_lf(pieces: Iterable[bytes]) -> Iterator[bytes]:
    """Normalises LF, CR LF and lone CR line endings to LF."""
    after_cr = False
    for piece in pieces:
        if after_cr and piece.startswith(b"\n"):
            piece = piece[1:]
            after_cr = False
        if piece:
            after_cr = piece.endswith(b"\r")
            yield piece.replace(b"\r\n", b"\n").replace(b"\r", b"\n") if b"\r" in piece else piece


def lines_of(pieces: Iterable[bytes]) -> Iterator[bytes]:
    """Yields lines without their line endings."""
    rest: list[bytes] = []
    size = 0
    for piece in with_lf(pieces):
        first, *others = piece.split(b"\n")
        rest.append(first)
        size += len(first)
        if others:
            yield b"".join(rest)
            yield from others[:-1]
            rest, size = [others[-1]], len(others[-1])
        if size > LINE_MAX:
            raise ValueError(f"the mapper printed a line of more than {LINE_MAX >> 20} MiB")
    if size:
        yield b"".join(rest)


def line_from(file: BinaryIO, at: int) -> int:
    """Returns the offset of the first line that starts at or after this byte."""
    if at == 0:
        file.seek(0)
        return len(MARK) if file.read(len(MARK)) == MARK else 0
    at -= 1
    file.seek(at)
    while piece := file.read(READ):
        ends = [place for place in (piece.find(b"\n"), piece.find(b"\r")) if place >= 0]
        if ends:
            at += min(ends)
            file.seek(at)
            return at + (2 if file.read(2) == b"\r\n" else 1)
        at += len(piece)
    return at


def zstd_pieces(path: str, file: BinaryIO) -> Iterator[bytes]:
    """Decompresses a .zst file with Python 3.14's library, or else with the zstd program."""
    try:
        from compression import zstd

        with zstd.open(file, "rb") as content:
            yield from iter(lambda: content.read(READ), b"")
    except ImportError:
        if shutil.which("zstd") is None:
            raise OSError(f"{path}: reading it needs Python 3.14 or the program zstd") from None
        with tempfile.TemporaryFile() as copy:
            if path.startswith("s3://"):
                shutil.copyfileobj(file, copy)
                copy.seek(0)
            given = copy if path.startswith("s3://") else file
            command, pipe = ["zstd", "-dcq"], subprocess.PIPE
            with subprocess.Popen(command, stdin=given, stdout=pipe) as program:
                assert (output := program.stdout)
                yield from iter(lambda: output.read(READ), b"")
        if program.returncode:
            raise OSError(f"{path}: zstd ended with {program.returncode}") from None


def whole_file(path: str, file: BinaryIO) -> Iterator[bytes]:
    """Decompresses a file."""
    if path.endswith(".zst"):
        yield from zstd_pieces(path, file)
    else:
        with (gzip if path.endswith(".gz") else bz2).open(file, "rb") as content:
            yield from iter(lambda: content.read(READ), b"")


def opened(plan: Plan, piece: dict[str, Any], ahead: int) -> BinaryIO:
    """Opens an input file, or an object in a bucket."""
    path: str = piece["path"]
    if not path.startswith("s3://"):
        return open(path, "rb")
    return BufferedReader(Object(plan["buckets"], path, piece.get("tag")), ahead)


def bytes_of(plan: Plan, piece: dict[str, Any], begin: Callable[[int], None] = lambda _: None) -> Iterator[bytes]:
    """Yields the lines that start in a range of a file. Calls `begin` with their range first."""
    path: str = piece["path"]
    if path.endswith((".gz", ".bz2", ".zst")):
        with opened(plan, piece, AHEAD) as file:
            pieces = whole_file(path, file)
            first = next(pieces, b"")
            begin(len(MARK) if first.startswith(MARK) else 0)
            yield first.removeprefix(MARK)
            yield from pieces
        return
    with opened(plan, piece, READ) as file:
        at, end = line_from(file, piece["start"]), line_from(file, piece["end"])
    begin(at)
    with opened(plan, piece, AHEAD) as file:
        file.seek(at)
        while at < end and (text := file.read(min(READ, end - at))):
            at += len(text)
            yield text


def with_offsets(plan: Plan, piece: dict[str, Any]) -> Iterator[bytes]:
    """Yields the lines of a range of a file, each prefixed with its offset and a tab."""
    begins: list[int] = []
    # A file's first line starts at offset 0, before the byte order mark.
    rest, read, first = b"", 0, piece["start"] == 0
    for text in chain(bytes_of(plan, piece, begins.append), [b""]):
        lines = (rest + text).splitlines(keepends=True)
        rest = lines.pop() if text else b""
        for line in lines:
            yield b"%d\t%s\n" % (0 if first else begins[0] + read, line.rstrip(b"\r\n"))
            read, first = read + len(line), False


def read_split(plan: Plan, split: list[dict[str, Any]]) -> Iterator[bytes]:
    """Yields a split's LF-terminated lines, in chunks."""
    for piece in split:
        last = b"\n"
        for text in with_offsets(plan, piece) if plan["job"]["offsets"] else with_lf(bytes_of(plan, piece)):
            yield text
            last = text[-1:]
        if last != b"\n":
            yield b"\n"


def write_json(path: str, what: Any) -> None:
    """Writes a file atomically."""
    new = f"{path}.{os.getpid()}.{threading.get_ident()}"
    with open(new, "w", encoding="utf-8") as file:
        json.dump(what, file)
    os.replace(new, path)


class Task:
    """One attempt of a task: `m-00017` or `r-00003`."""

    def __init__(self, plan: Plan, kind: str, number: int) -> None:
        from pyspark import TaskContext

        context = TaskContext.get()
        self.attempt: int = context.attemptNumber() if context else 0
        mark = context.taskAttemptId() if context else 0
        self.plan, self.kind, self.number = plan, kind, number
        self.name = f"{kind}-{number:05}"
        self.mark = f"{self.name}.{self.attempt}.{mark}"
        self.read = self.lines = self.written = 0
        self.begun = time.monotonic()
        self.counters: dict[str, dict[str, int]] = {}
        # The input of a mapper.
        self.pieces: list[dict[str, Any]] = []
        self.tail: deque[str] = deque(maxlen=TAIL)

    def __enter__(self) -> "Task":
        # Without a shared directory, each task uses a private one.
        apart = "files" in self.plan
        folder = tempfile.mkdtemp(prefix="synod-") if apart else self.plan["folder"]
        self.own = folder if apart else os.path.join(folder, "tries", self.mark)
        files = os.path.join(folder, "files")
        for name, content in self.plan.get("files", {}).items():
            path = os.path.join(files, name)
            os.makedirs(os.path.dirname(path), exist_ok=True)
            with open(path, "wb") as file:
                file.write(content)
            os.chmod(path, 0o755)
        if not apart and not os.path.isdir(files):
            message = f"{files} is missing: all Spark workers must share the output directory"
            print(message, file=sys.stderr)
            raise Failed(message)
        self.work, self.output = os.path.join(self.own, "work"), os.path.join(self.own, "output")
        self.part = os.path.join(self.output, f"part-{self.number:05}")
        os.makedirs(self.work)
        os.makedirs(self.output)
        for name in os.listdir(files) if os.path.isdir(files) else []:
            os.symlink(os.path.join(files, name), os.path.join(self.work, name))
        return self

    def __exit__(self, kind: Any, error: Any, trace: Any) -> None:
        if kind is None:
            left, took = self.leave(), time.monotonic() - self.begun
            times = {"all_ms": int(1000 * took), "node": os.uname().nodename}
            report: dict[str, Any] = {"read": self.read, "lines": self.lines}
            report.update(written=self.written, counters=self.counters, left=left, times=times)
            self.tell("done", report)
        elif kind is not Failed and kind is not GeneratorExit:
            self.fail({"why": "other", "error": f"{kind.__name__}: {error}"})
        shutil.rmtree(self.own, ignore_errors=True)

    def leave(self) -> dict[str, Any]:
        """Stages the task's output. The job commits it when all tasks are done."""
        place, uploads = self.plan.get("bucket"), []
        if place is None:
            os.replace(self.output, os.path.join(self.plan["folder"], "parts", self.mark))
        else:
            for folder, _, names in os.walk(self.output):
                for path in (os.path.join(folder, name) for name in names):
                    name = os.path.relpath(path, self.output)
                    sent = self.plan["buckets"].upload(f"{place.rstrip('/')}/{name}", path)
                    uploads.append({"name": name, **sent})
        return {"name": self.mark, "uploads": uploads}

    def tell(self, folder: str, what: Any) -> None:
        """Reports the task's outcome to the process that started the job."""
        if shared := self.plan.get("shared"):
            place = f"{shared}/{folder}/{self.name}.json"
            self.plan["buckets"].put(place, json.dumps(what).encode())
        else:
            write_json(os.path.join(self.plan["folder"], folder, f"{self.name}.json"), what)

    def fail(self, cause: dict[str, Any]) -> Failed:
        """Records that the task has failed."""
        self.tell("failed", {"task": self.name, "attempt": self.attempt, "cause": cause})
        return Failed(f"{self.name}: {cause}")

    def environment(self) -> dict[str, str]:
        """Returns the environment of a mapper or reducer."""
        job, maps = self.plan["job"], self.kind == "m"
        run = self.plan["id"].removeprefix("job_")
        task = f"{run}_{self.kind}_{self.number:06}"
        names = {
            "mapreduce_job_id mapred_job_id": self.plan["id"],
            "mapreduce_job_name mapred_job_name": job["name"],
            "mapreduce_job_maps mapred_map_tasks": len(self.plan["splits"]),
            "mapreduce_job_reduces mapred_reduce_tasks": job["reduces"],
            "mapreduce_task_id mapred_tip_id": f"task_{task}",
            "mapreduce_task_attempt_id mapred_task_id": f"attempt_{task}_{self.attempt}",
            "mapreduce_task_partition mapred_task_partition": self.number,
            "mapreduce_task_ismap mapred_task_is_map": str(maps).lower(),
            "mapreduce_task_output_dir mapred_work_output_dir": self.output,
            "PATH": os.environ.get("PATH", "/usr/local/bin:/usr/bin:/bin"),
            "HOME TMPDIR": self.work,
        }
        # These variables are omitted if the split has several files.
        if len(self.pieces) == 1:
            start, end = self.pieces[0]["start"], self.pieces[0]["end"]
            names["mapreduce_map_input_file map_input_file"] = self.pieces[0]["path"]
            names["mapreduce_map_input_start map_input_start"] = start
            names["mapreduce_map_input_length map_input_length"] = end - start
        given = {name: str(value) for both, value in names.items() for name in both.split()}
        return {**given, **self.plan["locale"], **job["env"]}

    def start(self, words: list[str]) -> "subprocess.Popen[bytes]":
        """Starts a program from the task's directory, or else from PATH."""
        own = os.path.join(self.work, words[0])
        words = [own if os.path.isfile(own) else words[0], *words[1:]]
        environment = self.environment()

        def begin(words: list[str]) -> "subprocess.Popen[bytes]":
            pipe = subprocess.PIPE
            return subprocess.Popen(
                words, cwd=self.work, env=environment, start_new_session=True,
                stdin=pipe, stdout=pipe, stderr=pipe, bufsize=0,
            )

        try:
            return begin(words)
        except OSError as error:
            if error.errno == errno.ENOEXEC:
                return begin(["/bin/sh", *words])
            raise

    def run(self, role: str, words: list[str], given: Iterable[bytes]) -> Iterator[bytes]:
        """Runs a program on this input, and yields its output in chunks."""
        try:
            program = self.start(words)
        except OSError as error:
            why = f"the {role} {words[0]!r} cannot be run: {error.strerror}"
            raise self.fail({"why": "final", "error": why}) from error
        assert program.stdin and program.stdout and program.stderr
        last, quiet, errors = [time.monotonic()], self.plan["job"]["quiet_s"], []
        over, fed = threading.Event(), [0]

        def feed(pipe: BinaryIO) -> None:
            try:
                for piece in given:
                    view = memoryview(piece)
                    while view:
                        count = pipe.write(view)
                        view, last[0] = view[count:], time.monotonic()
                        fed[0] += count
            except BrokenPipeError:
                pass  # It may end before it has read all.
            except Exception as error:  # What made the input has failed: so does the task.
                errors.append(error)
                end()
            finally:
                pipe.close()

        def listen(pipe: BinaryIO) -> None:
            for line in lines_of(iter(lambda: pipe.read(READ), b"")):
                last[0] = time.monotonic()
                if not self.count(line):
                    self.tail.append(line[:SHOWN].decode("utf-8", "replace"))
                    sys.stderr.write(f"{self.name}| {line.decode('utf-8', 'replace')}\n")

        def watch() -> None:
            while quiet and not over.wait(0.5):
                if time.monotonic() - last[0] > quiet:
                    what = "killed because it did not read, write or report anything for"
                    errors.append(TimeoutError(f"{what} {quiet} s"))
                    return end()

        def end() -> None:
            try:
                os.killpg(program.pid, 9)
            except ProcessLookupError:
                pass

        jobs: list[tuple[Callable[..., None], tuple[Any, ...]]]
        jobs = [(feed, (program.stdin,)), (listen, (program.stderr,)), (watch, ())]
        threads = [threading.Thread(target=job, args=args, daemon=True) for job, args in jobs]
        for thread in threads:
            thread.start()
        try:
            while piece := program.stdout.read(READ):
                last[0] = time.monotonic()
                yield piece
            os.waitid(os.P_PID, program.pid, os.WEXITED | os.WNOWAIT)
        finally:
            end()  # Also what it has left behind.
            code = program.wait()
            over.set()
            for thread in threads:
                thread.join()
            program.stdout.close()
        if errors and not isinstance(errors[0], TimeoutError):
            raise errors[0]
        if code or errors:
            how = f"exit code {code}" if code >= 0 else f"ended by signal {-code}"
            raise self.fail({
                "why": "program", "role": role, "command": words, "stderr": list(self.tail),
                "end": str(errors[0]) if errors else how, "fed": fed[0],
            })

    def count(self, line: bytes) -> bool:
        """Returns whether a stderr line is a report to the job, rather than a log line."""
        if line.startswith(b"reporter:status:"):
            return True
        if not line.startswith(b"reporter:counter:"):
            return False
        words = line[len(b"reporter:counter:"):].decode("utf-8", "replace").strip().split(",")
        try:
            group, name, number = words[0], words[1], int(words[2])
        except (IndexError, ValueError):
            return False
        names = self.counters.get(group, {})
        if len(words) != 3 or (
            name not in names and sum(map(len, self.counters.values())) >= COUNTERS_MAX
        ):
            return False
        self.counters.setdefault(group, {})[name] = names.get(name, 0) + number
        return True

    def write(self, pieces: Iterable[bytes], keys: Keys | None = None) -> None:
        """Writes lines to the task's output part, with a tab after each key."""
        with open(self.part, "wb", buffering=READ) as file:
            for line in lines_of(pieces):
                if keys:
                    text = b"\t".join(keys.cut(line)) + b"\n"
                else:
                    text = line + (b"\n" if b"\t" in line else b"\t\n")
                file.write(text)
                self.lines += 1
                self.written += len(text)

    def counted(self, pieces: Iterable[bytes]) -> Iterator[bytes]:
        """Counts the task's input."""
        for piece in pieces:
            self.read += len(piece)
            yield piece


def pairs(given: Iterator[bytes], separator: int | None) -> Iterator[bytes]:
    """Replaces the separator after each key with a tab, if the job asks for that."""
    if separator is None:
        return given
    cut = (line.partition(bytes([separator])) for line in lines_of(given))
    return (key + b"\t" + value + b"\n" for key, _, value in cut)


def mapped(task: Task) -> Iterator[bytes]:
    """Yields the mapper's output for its split. The mapper may be restarted for each file."""
    plan, split = task.plan, task.plan["splits"][task.number]
    words = plan["job"]["mapper"]
    for pieces in [[piece] for piece in split] if plan["per_file"] else [split]:
        task.pieces = pieces
        given, last = task.counted(read_split(plan, pieces)), b"\n"
        given = pairs(given, plan["job"]["pairs"])
        for printed in task.run("mapper", words, given) if words else given:
            yield printed
            last = printed[-1:] or last
        if last != b"\n":
            yield b"\n"


def map_split(plan: Plan, number: int) -> Iterator[Line]:
    """Runs a mapper, and yields its lines for the shuffle."""
    keys = Keys(plan["job"])
    with Task(plan, "m", number) as task:
        for at, line in enumerate(lines_of(mapped(task))):
            key, value = keys.cut(line)
            task.lines += 1
            task.written += len(key) + len(value) + 2
            # A key that is its own sort key is sent only once.
            text = key + b"\t" + value + b"\n" if keys.order else value
            yield (keys.part(key), keys.rank(key), number, at), text


def map_only(plan: Plan, number: int) -> Iterator[int]:
    """Runs a mapper of a map-only job, and writes its lines to the output."""
    with Task(plan, "m", number) as task:
        task.write(mapped(task), Keys(plan["job"]))
    yield number


def reduce_part(plan: Plan, number: int, lines: Iterator[Line]) -> Iterator[int]:
    """Runs a reducer on its sorted lines."""

    def pieces() -> Iterator[bytes]:
        piece: list[bytes] = []
        size = 0
        ranked = bool(plan["job"]["keys"]["order"])
        for (_, key, _, _), value in lines:
            piece += (value,) if ranked else (key, b"\t", value, b"\n")
            size += len(key) + len(value)
            if size >= READ:
                yield b"".join(piece)
                piece, size = [], 0
        yield b"".join(piece)

    with Task(plan, "r", number) as task:
        words = plan["job"]["reducer"]
        given = task.counted(pieces())
        task.write(task.run("reducer", words, given) if words else given)
        if not task.read:
            # By contract, the output of a reducer without input is discarded.
            open(task.part, "wb").close()
            task.lines = task.written = 0
    yield number


def files_below(root: str) -> dict[str, bytes]:
    """Returns the job's files by name."""
    files = {}
    for folder, _, names in os.walk(root):
        for path in (os.path.join(folder, name) for name in names):
            with open(path, "rb") as file:
                files[os.path.relpath(path, root)] = file.read()
    return files


def main(folder: str) -> None:
    """Runs the plan in this directory."""
    from pyspark import SparkConf, SparkContext

    with open(os.path.join(folder, "plan.json"), encoding="utf-8") as file:
        plan: Plan = json.load(file)
    job, maps = plan["job"], len(plan["splits"])
    # Add the credentials and files that the tasks need to the plan.
    plan["buckets"] = Buckets(os.environ)
    if "shared" in plan:
        plan["files"] = files_below(os.path.join(folder, "files"))
    settings = SparkConf().setAppName(job["name"])
    context = SparkContext(conf=settings.set("spark.task.maxFailures", str(job["attempts"])))
    splits = context.parallelize(range(maps), max(maps, 1))
    if job["reduces"] == 0:
        splits.mapPartitions(lambda all: (n for one in all for n in map_only(plan, one))).count()
    else:
        lines = splits.mapPartitions(lambda all: (x for one in all for x in map_split(plan, one)))
        ordered = lines.repartitionAndSortWithinPartitions(
            job["reduces"], partitionFunc=lambda key: key[0], keyfunc=lambda key: key[1:]
        )
        ordered.mapPartitionsWithIndex(lambda n, lines: reduce_part(plan, n, lines)).count()
    context.stop()


if __name__ == "__main__":
    main(sys.argv[1])

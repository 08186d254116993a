"""Pushes the same lines to Synod and to VictoriaLogs, and asks both the same questions."""

import itertools
import shutil
import statistics
import time
from collections.abc import Callable

from scenarios.benchmarks.events.corpus import APPLICATION, RARE_WORD, Corpus
from scenarios.benchmarks.events.stores import Store, Synod, VictoriaLogs
from scenarios.benchmarks.report import progress, table

Figures = dict[str, float]
#: For each number of lines, the runs of each product.
Results = dict[int, dict[str, list[Figures]]]

MIB = 1 << 20
#: Synod merges the files of each period of five minutes, within a minute of its end.
MERGE_PERIOD_S, MERGE_DELAY_S = 300, 65
QUERY_RUNS_MAX, QUERY_RUNS_MIN, QUERY_SECONDS = 5, 3, 5
#: Both products estimate a percentile. An answer must lie between these exact ones.
P99_BOUNDS = (98.6, 99.4)
#: The row that only Synod has, and the peer's row to compare it with.
BUCKET, DISK = "disk without the node's cache of the bucket, MiB", "disk, MiB"


def ingest(store: Store) -> Figures:
    began = time.monotonic()
    store.push()
    seconds = time.monotonic() - began

    store.wait_until_stored()
    store.meter.wait_for_quiet()
    return {"lines per CPU second": store.corpus.lines / store.meter.busy_cpu_s, "lines per second": store.corpus.lines / seconds}


def measure_rest(store: Store, has_merged: bool) -> Figures:
    store.wait_until_stored()
    store.meter.wait_for_quiet()

    figures = {"lines per CPU second, with later merges": store.corpus.lines / store.meter.busy_cpu_s} if has_merged else {}
    figures[DISK] = (store.disk_bytes() - store.empty_bytes) / MIB
    if isinstance(store, Synod):
        figures[BUCKET] = sum(store.node.files(f"{APPLICATION}/").values()) / MIB
    return figures | {"peak memory while storing, MiB": store.meter.take_peak() / MIB}


def questions(store: Store) -> dict[str, Callable[[], None]]:
    """Returns queries that fail unless their answer is that of the corpus."""
    corpus = store.corpus
    traces = itertools.cycle(corpus.spans_by_trace.items())

    def expect(found: object, wanted: object) -> None:
        assert found == wanted, f"{store.name} has answered {found!r:.500} instead of {wanted!r:.500}"

    def find_trace() -> None:
        trace, spans = next(traces)
        expect(sorted(store.spans_of(trace)), spans)

    def estimate_p99() -> None:
        low, high = map(corpus.percentile, P99_BOUNDS)
        found = store.p99()
        assert low <= found <= high, f"{store.name} has answered {found} instead of {corpus.percentile(99)}"

    return {
        "a rare word, ms": lambda: expect(sorted(store.lines_with(RARE_WORD)), sorted(corpus.rare_lines)),
        "a trace ID, ms": find_trace,
        "a count by field, ms": lambda: expect(store.count_by_customer(), dict(corpus.customers)),
        "a percentile, ms": estimate_p99,
    }


def median_ms(query: Callable[[], None]) -> float:
    seconds: list[float] = []
    while len(seconds) < (QUERY_RUNS_MAX if sum(seconds) < QUERY_SECONDS else QUERY_RUNS_MIN):
        began = time.perf_counter()
        query()
        seconds.append(time.perf_counter() - began)
    return statistics.median(seconds) * 1000


def measure_queries(store: Store) -> Figures:
    store.meter.take_peak()
    figures = {name: median_ms(query) for name, query in questions(store).items()}
    return figures | {"peak memory while querying, MiB": store.meter.take_peak() / MIB}


def check_counts(store: Store) -> None:
    counts = {"the corpus": store.corpus.lines, store.name: store.count()}
    if isinstance(store, Synod):
        with store.node.in_duckdb(APPLICATION) as database:
            [counts["DuckDB"]] = database.execute("SELECT count(*) FROM events").fetchone()
    assert len(set(counts.values())) == 1, counts


def compare(sizes: list[int], seed: int, rounds: int, awaits_merges: bool) -> Results:
    """All servers keep running, so that they share one wait for the merges."""
    runs: dict[Store, Figures] = {}
    pairs: list[list[Callable[[Corpus, int], Store]]] = [[Synod, VictoriaLogs], [VictoriaLogs, Synod]]
    merged_at = 0.0

    for size in sizes:
        corpus = Corpus(size, seed)
        progress(f"{corpus.lines:,} lines have {corpus.line_bytes / MIB:,.0f} MiB")
        for product in (product for number in range(rounds) for product in pairs[number % 2]):
            store = product(corpus, 11 + len(runs))
            runs[store] = ingest(store)
            progress(f"{store.name}: {runs[store]}")
            if isinstance(store, Synod):
                merged_at = (time.time() // MERGE_PERIOD_S + 1) * MERGE_PERIOD_S + MERGE_DELAY_S
        corpus.path.unlink()

    if awaits_merges:
        progress(f"waiting for the merges until {time.strftime('%T', time.localtime(merged_at))}")
        time.sleep(max(0, merged_at - time.time()))
    for store, figures in runs.items():
        figures |= measure_rest(store, awaits_merges)

    results: Results = {}
    for store, figures in runs.items():
        figures |= measure_queries(store)
        progress(f"{store.name}: {figures}")
        check_counts(store)

        store.stop()
        shutil.rmtree(store.directory)
        results.setdefault(store.corpus.lines, {}).setdefault(store.name, []).append(figures)
    return results


def describe(results: Results) -> str:
    rows = []
    for lines, runs in results.items():
        for name in runs[Synod.name][0]:
            ours = [figures[name] for figures in runs[Synod.name]]
            theirs = [figures[DISK if name == BUCKET else name] for figures in runs[VictoriaLogs.name]]

            means = [statistics.mean(ours), statistics.mean(theirs)]
            ratio = f"**{means[0] / means[1]:.2f}** ({min(ours) / max(theirs):.2f} to {max(ours) / min(theirs):.2f})"
            rows.append([f"{lines:,}", name, *(f"{mean:,.{int(mean < 100)}f}" for mean in means), ratio])
    return table(["lines", "measure", Synod.name, VictoriaLogs.name, "ratio (spread)"], rows)

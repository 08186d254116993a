"""Cuts incidents out of a node's trace, and saves them as a test of the diagnosis. It needs no cluster."""

## by hand: it writes a test

import argparse
import gzip
import json
from pathlib import Path
from typing import Any

RECORDED = Path(__file__).resolve().parents[4] / "incidents/diagnose-services/recorded"
#: The longest window of the diagnosis's queries.
HISTORY_MS = 35 * 60_000


def cut(trace: Path, from_ms: float, to_ms: float) -> list[Any]:
    """Returns the rounds in a span. The first gets the samples that earlier ones have read."""
    rounds = []
    earlier: dict[str, list[Any]] = {}
    for line in trace.read_text().split("\n")[:-1]:
        entry = json.loads(line)
        if entry["inputs"]["now_ms"] < from_ms:
            for labels, samples in entry["series"]:
                earlier.setdefault(json.dumps(labels), []).extend(sample for sample in samples if sample[0] > from_ms - HISTORY_MS)
        elif entry["inputs"]["now_ms"] <= to_ms:
            rounds.append(entry)

    assert rounds, "the trace has no round in that span"
    rounds[0]["series"] += [[json.loads(labels), samples] for labels, samples in earlier.items() if samples]
    return rounds


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("trace", type=Path, help="a file in the node's SYNOD_TRACE_DIAGNOSIS")
    parser.add_argument("name")
    parser.add_argument("--minutes", type=float, default=8, help="the span before the first TIME, which should begin in calm times")
    parser.add_argument(
        "--expect",
        nargs=4,
        action="append",
        required=True,
        metavar=("TIME", "ORIGIN", "FACT", "ACTION"),
        help="a verdict at a time before its repair, in Unix seconds",
    )
    options = parser.parse_args()

    expected = [(int(float(at) * 1000), *verdict) for at, *verdict in options.expect]
    times = [at_ms for at_ms, *_ in expected]
    rounds = cut(options.trace, min(times) - 60_000 * options.minutes, max(times))
    text = json.dumps({"expected": expected, "rounds": rounds}, separators=(",", ":"))
    path = RECORDED / f"{options.name}.json.gz"
    path.write_bytes(gzip.compress(text.encode(), mtime=0))
    print(f"{path}: {len(rounds)} rounds")


if __name__ == "__main__":
    main()

"""A benchmark's output: tables on stdout, progress on stderr, and its figures in a file."""

import argparse
import json
import sys
import time
from collections.abc import Iterable, Sequence
from pathlib import Path


def progress(text: str) -> None:
    print(time.strftime("%T"), text, file=sys.stderr)


def table(heads: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    lines = ["| " + " | ".join(cell.replace("|", r"\|") for cell in row) + " |\n" for row in (heads, *rows)]
    return lines[0] + "|---" * len(heads) + "|\n" + "".join(lines[1:])


def add_save_option(parser: argparse.ArgumentParser) -> None:
    # The scenario later changes its directory.
    parser.add_argument("--save", type=lambda path: Path(path).resolve(), metavar="FILE", help="write all figures as JSON")


def save(path: Path | None, figures: object) -> None:
    if path:
        path.write_text(json.dumps(figures, indent=1) + "\n")

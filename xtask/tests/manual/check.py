"""Checks that the manual's pages and their stages fit together, without running an example."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from pathlib import Path

from examples import CHECKS, ROOT, STAGES, blocks, pages_with_examples, stage_file, stage_of


def findings_of(page: Path) -> Iterator[str]:
    stage, name = stage_of(page), page.relative_to(ROOT)
    examples = [example for block in blocks(page.read_text(), stage) for example in block]
    if not stage_file(page).exists():
        yield f"{name} has examples, but no stage: write {stage_file(page).relative_to(ROOT)}"
    for directive in stage.directives:
        if not any(directive.matches(example.text) for example in examples):
            yield f"{name} has no example for its stage's `{directive.kind}: {directive.text}`"
    for example in examples:
        kinds = ("file", "sample", "source", "elsewhere")
        is_named = any(stage.says(kind, example.text) for kind in kinds)
        if example.language and example.language not in CHECKS and not is_named:
            yield f"{name}:{example.line}: the stage does not say what to do with this block"


def findings() -> Iterator[str]:
    pages = pages_with_examples()
    for page in pages:
        yield from findings_of(page)
    for file in sorted(set(STAGES.rglob("*.sh")) - set(map(stage_file, pages))):
        yield f"{file.relative_to(ROOT)} belongs to no page with examples"


sys.exit("\n".join(findings()) or 0)

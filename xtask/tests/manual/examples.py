"""Finds the examples on a page of the manual, and the directives of its stage."""

from __future__ import annotations

import re
import shlex
import textwrap
from dataclasses import dataclass, field
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
STAGES = ROOT / "xtask/tests/manual/stages"

#: The default action for a block in each language, unless the stage overrides it.
CHECKS = {
    "python": "python example.python",
    "toml": "synod server --config example.toml --print-config",
    "yaml": "synod tool config check example.yaml",
    "hcl": "cp example.hcl job.hcl && synod job plan job.hcl",
}
#: The directives that a stage can apply to an example, as `## WORDS: TEXT THAT IS IN THE EXAMPLE`.
#: A `$` after the text says that the example ends there.
DIRECTIVES = {
    "before": "the lines below run before the first such example",
    "after": "the lines below run after the first such example",
    "background": "it runs until it is stopped, as in another terminal",
    "fails": "it ends with an error",
    "varies": "what the page shows comes from another situation, and is not compared",
    "exact": "it prints only what the page shows, in that order and with the same digits",
    "file": "the block is the file of this name",
    "sample": "the block shows output or a line of a file, and has no command",
    "source": "the block is a part of this file of the checkout, which another test runs",
    "needs": "it is skipped, with its hooks, if the lines below print what is missing",
    "long": "it computes for minutes, so it runs only with TEST_LONG=1",
    "elsewhere": "this level of tests, or part of `cargo xtask qualify`, does the same work, so it is not repeated",
}


@dataclass
class Directive:
    kind: str
    argument: str
    text: str
    script: str
    used: bool = False

    def matches(self, example: str) -> bool:
        return example.endswith(self.text[:-1]) if self.text.endswith("$") else self.text in example


@dataclass
class Example:
    """A command, or a whole block that is not made of commands."""

    line: int
    #: Empty for a command.
    language: str
    text: str
    #: The lines that the page shows as its output.
    shown: list[str] = field(default_factory=list)


class Stage:
    """A shell script that prepares a page's examples. Its first part runs before all of them."""

    def __init__(self, script: str) -> None:
        self.start, *parts = re.split(r"^## ", script, flags=re.MULTILINE)
        self.directives = []
        for part in parts:
            head, _, body = part.partition("\n")
            known = re.fullmatch(rf"({'|'.join(DIRECTIVES)}),? ?(\S*): (.+)", head)
            if known is None:
                raise ValueError(f"`## {head}`: see DIRECTIVES in examples.py")
            self.directives.append(Directive(known[1], known[2], known[3], body))

    def says(self, kind: str, text: str) -> Directive | None:
        for one in self.directives:
            is_spent = one.used and kind in ("before", "after")
            if one.kind == kind and one.matches(text) and not is_spent:
                one.used = True
                return one
        return None


FENCED = r"^ *```(?P<language>\w*)\n(?P<fenced>(?s:.*?))^ *```$"
INDENTED = r"(?<=\n\n)(?P<indented> {4,}\S.*\n(?:\n* {4,}\S.*\n)*)"


def _is_whole(command: str) -> bool:
    try:
        shlex.split(command, comments=True)
    except ValueError:
        return False
    return not command.endswith("\\")


def _commands(first_line: int, block: str) -> list[Example]:
    """In a block with prompts, the other lines are output. In one without, all are commands."""
    found: list[Example] = []
    for number, line in enumerate(block.splitlines(), first_line):
        if found and not _is_whole(found[-1].text):
            found[-1].text += f"\n{line}"
        elif line.startswith("$ ") or not block.startswith("$ "):
            found.append(Example(number, "", line.removeprefix("$ ")))
        # Only a terminal gets the headings of a table.
        elif not re.fullmatch(r"[A-Z ]+  [A-Z ]+", line):
            found[-1].shown.append(line)
    return [command for command in found if command.text]


def blocks(page: str, stage: Stage) -> list[list[Example]]:
    found = []
    for match in re.finditer(f"{FENCED}|{INDENTED}", page, re.MULTILINE):
        line = page.count("\n", 0, match.start()) + 1
        text = textwrap.dedent(match["fenced"] or match["indented"])
        is_text = not text.startswith("$ ") and any(stage.says(k, text) for k in ("file", "sample"))
        if match["fenced"] or is_text:
            found.append([Example(line, match["language"] or "text", text)])
        else:
            found.append(_commands(line, text))
    return found


def stage_file(page: Path) -> Path:
    return STAGES / page.relative_to(ROOT).with_suffix(".sh").as_posix().removeprefix("docs/")


def stage_of(page: Path) -> Stage:
    file = stage_file(page)
    return Stage(file.read_text() if file.exists() else "")


def pages_with_examples() -> list[Path]:
    pages = [ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md"))]
    return [page for page in pages if blocks(page.read_text(), stage_of(page))]


def is_in(shown: str, output: str) -> bool:
    """Whether a line was printed. Words with digits differ from run to run; `…` is any text."""
    words = (
        r"\S+" if re.search(r"\d", word) else ".*".join(map(re.escape, re.split(r"…|\.\.\.", word)))
        for word in shown.split()
    )
    return re.search(r"\s+".join(words), output) is not None

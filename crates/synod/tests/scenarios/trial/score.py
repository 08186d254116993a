"""Scores a recorded run without a cluster: `score.py SYNOD PEERS [NAME]`. Of the sealed half, it prints only totals."""

import json
import re
import sys
from collections import Counter
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from scenarios.harness.base import ROOT
from scenarios.trial.faults import FAULTS, Fault
from scenarios.trial.sealed import faults as _sealed  # noqa: F401  Importing a half registers its faults.

#: A request is slow beyond both this time and this multiple of the calm's 90th percentile.
SLOW_SECONDS, SLOW_FACTOR = 0.1, 3
#: A fault is valid if it harms this many requests, this share of them, and this multiple of the calm's share.
MIN_HARMED, MIN_SHARE, MIN_FACTOR = 3, 0.03, 3
FIRST_LINES = 3
#: Synod dates an incident by its samples, so the date may precede the fault by this many seconds.
CLOCK_SLACK = 15
APPLICATIONS = re.compile(rf"\b({'|'.join(fault.application for fault in FAULTS.values())})\b")
HEADLINE = re.compile(r"\((\w+, )?since \d{4}-")
RESOLVED = re.compile(r"\W*(resolved|closed)", re.IGNORECASE)


def json_lines(text: str) -> list[Any]:
    return [json.loads(line) for line in text.splitlines() if line.startswith(("{", "["))]


def measure_harm(record: dict[str, Any]) -> tuple[bool, float]:
    """Returns whether the fault is valid, and the share of requests that failed, were slow or were late."""
    before = [sample for sample in record["samples"] if sample[0] < record["onset"]]
    during = [sample for sample in record["samples"] if sample[0] >= record["onset"]]
    if "error" in record or not before or not during:
        return False, 0

    usual = sorted(seconds for _, _, seconds in before)[len(before) * 9 // 10]
    limit = max(SLOW_SECONDS, SLOW_FACTOR * usual)
    calm, harmed = (sum(status != 200 or seconds > limit for _, status, seconds in samples) for samples in (before, during))
    share = harmed / len(during)
    return harmed >= MIN_HARMED and share >= max(MIN_SHARE, MIN_FACTOR * calm / len(before)), share


def names_in(text: str) -> set[str]:
    return set(APPLICATIONS.findall(text))


@dataclass
class Verdict:
    """A verdict or a chat message, as its reader sees it."""

    lines: list[str]
    #: The service or the machine at which Synod says that the problem begins, or else the headline.
    origin: str

    def blames_another(self, fault: Fault) -> bool:
        return bool(names_in(self.origin) - {fault.application})

    def own_text(self, fault: Fault, count: int | None) -> str:
        """Returns the first lines without the application's name, and without the clauses about other applications."""
        clauses = [clause for line in self.lines[:count] for clause in re.split(r"; |(?<=[a-z])\. (?=[A-Z])", line)]
        own = [clause for clause in clauses if fault.application in names_in(clause) or not names_in(clause)]
        return re.sub(rf"\b{fault.application}\b", "", "\n".join(own))

    def names_cause(self, fault: Fault, count: int | None = FIRST_LINES) -> bool:
        text = self.own_text(fault, count)
        return all(re.search(pattern, text, re.IGNORECASE) for pattern in (fault.place, fault.mechanism))

    def is_right(self, fault: Fault) -> bool:
        return self.names_cause(fault) and not self.blames_another(fault)

    def is_likely(self) -> bool:
        return "(likely" in self.lines[0]

    def has_wrong_place(self, fault: Fault) -> bool:
        """Returns whether it leads the reader away: to another application, or to a service that the key does not accept."""
        return not self.is_right(fault) and (self.blames_another(fault) or not re.search(fault.place, self.origin, re.IGNORECASE))


def parse(lines: list[str]) -> Verdict:
    origin = re.search(r"begins? (?:at|in|with) ([^,(\n]+)", "\n".join(lines[:2]))
    return Verdict(lines, origin[1] if origin else lines[0])


def new_incidents(record: dict[str, Any]) -> list[dict[str, Any]]:
    return [incident for incident in json_lines(record["incidents"]["json"]) if incident["since_ms"] / 1000 >= record["onset"] - CLOCK_SLACK]


def verdicts(fault: Fault, record: dict[str, Any]) -> list[Verdict]:
    """Returns the verdicts on the application's services, and those of the cluster that name it. Its own come first."""
    found: dict[str, Verdict] = {}
    for answer in [*record["services"].values(), record["cluster"]]:
        for block in answer["text"].split("\n\n"):
            lines = block.strip("\n").splitlines()
            if lines and HEADLINE.search(lines[0]) and (answer is not record["cluster"] or fault.application in names_in("\n".join(lines[:FIRST_LINES]))):
                found.setdefault(lines[0], parse(lines))

    # A fault that is over, for example after an automatic rollback, has only its record.
    recorded = [parse(record["details"][incident["id"]]["text"].splitlines()) for incident in new_incidents(record)]
    return sorted(found.values() or recorded, key=lambda verdict: (not verdict.is_right(fault), verdict.blames_another(fault)))


def chat_messages(run: dict[str, Any]) -> list[tuple[float, Verdict]]:
    """Returns the messages that report a problem."""
    texts = [(message["time"], message["body"]["text"]) for message in run["chat"][1:]]
    return [(time, parse([line for line in text.splitlines() if line.strip("`")])) for time, text in texts if not RESOLVED.match(text)]


def subjects(message: Verdict) -> set[str]:
    """Returns the applications that a message is about. A mere mention in its evidence does not count."""
    headings = message.lines[1:2] if message.lines[0].startswith("*Suspected cause") else message.lines[:2]
    return next((set(APPLICATIONS.findall(line)[:1]) for line in headings if names_in(line)), set())


def judge(fault: Fault, record: dict[str, Any], chat: list[tuple[float, Verdict]]) -> tuple[dict[str, bool], list[Verdict]]:
    own = verdicts(fault, record)
    messages = [message for time, message in chat if record["onset"] <= time <= record["end"] and fault.application in subjects(message)]
    likely = [verdict for verdict in own if verdict.is_likely()]
    marks = {
        "valid": True,
        "noticed": bool(messages or own),
        "with a chat message": bool(messages),
        "cause in the first three lines": any(verdict.is_right(fault) for verdict in own),
        "cause in a message's first three lines": any(message.is_right(fault) for message in messages),
        "cause anywhere in a verdict": any(verdict.names_cause(fault, None) for verdict in own),
        "blamed only on another application": bool(own) and all(verdict.blames_another(fault) for verdict in own),
        "with a likely verdict": bool(likely),
        "with a likely verdict that is wrong": any(verdict.has_wrong_place(fault) for verdict in likely),
    }
    return marks, own


def redact(line: str) -> str:
    """Withholds the clauses that name a sealed fault's application."""
    sealed = {fault.application for fault in FAULTS.values() if fault.is_sealed}
    clauses = re.split(r"; |(?<=[a-z])\. (?=[A-Z])", line.strip())
    return "; ".join("[sealed]" if names_in(clause) & sealed else clause for clause in clauses)


def describe(fault: Fault, own: list[Verdict]) -> list[str]:
    """Returns what may be shown of the best verdict on an open fault."""
    if not own:
        return ["no verdict"]
    verdict = own[0]
    if names_in(verdict.origin) <= {fault.application}:
        return [redact(line) for line in verdict.lines[:FIRST_LINES]]

    # A shared verdict's evidence may describe a sealed fault without naming its application.
    return [redact(verdict.lines[0]), *(redact(line) for line in verdict.lines[1:] if names_in(line) == {fault.application})][:FIRST_LINES]


def report(directory: Path) -> None:
    run = json.loads((directory / "sealed/run.json").read_text())
    chat = chat_messages(run)
    records = sorted((json.loads(file.read_text()) for file in directory.glob("sealed/*/record.json")), key=lambda record: record["number"])
    totals: dict[bool, Counter[str]] = {False: Counter(), True: Counter()}

    for record in records:
        fault = FAULTS[record["number"]]
        is_valid, share = measure_harm(record)
        marks, own = judge(fault, record, chat) if is_valid else ({}, [])
        is_hit = marks.get("cause in the first three lines", False)
        alarms = [message for time, message in chat if run["calm"] <= time < record["onset"] and fault.application in subjects(message)]

        total = totals[fault.is_sealed]
        total.update({"planted": 1} | {name: int(mark) for name, mark in marks.items()})
        for group, belongs in (("without a log", not fault.logs), ("at night", fault.at_night), ("elsewhere", fault.is_elsewhere)):
            total.update({f"{group}: valid": int(belongs and is_valid), f"{group}: cause": int(belongs and is_hit)})
        total.update({"false alarms": len(alarms), "calm minutes": round((record["onset"] - run["calm"]) / 60)})

        if not fault.is_sealed:
            outcome = "invalid" if not is_valid else "hit" if is_hit else "miss" if marks["noticed"] else "unnoticed"
            print(f"{fault.number} {fault.application}, {fault.script.__name__}: {outcome}, harmed {share:.0%}")
            for line in describe(fault, own) if is_valid else record.get("error", "").splitlines()[-1:]:
                print(f"    {line}")
            for alarm in alarms:
                print(f"    false alarm: {redact(alarm.lines[1])}")

    print("\n| | open | sealed |\n|---|---|---|")
    for name in dict.fromkeys([*totals[False], *totals[True]]):
        print(f"| {name} | {totals[False][name]} | {totals[True][name]} |")

    unattributed = sum(time >= run["calm"] and not subjects(message) for time, message in chat)
    print(f"\nThe chat got {len(run['chat']) - 1} messages. {unattributed} of them are about no application.")
    print(f"{run['version']} took {run['seconds'] / 60:.1f} minutes, and the machine used {run['cores']:.2f} cores.")


if __name__ == "__main__":
    report(ROOT / "target/trial" / (sys.argv[3:] or ["latest"])[0])

"""Faults of Synod that are not fixed yet. Delete an entry together with its fault."""

import re
from collections.abc import Sequence
from dataclasses import dataclass


@dataclass(frozen=True)
class Fault:
    """Patterns must match a whole step, or a whole finding."""

    name: str
    #: The steps that show it.
    trigger: str
    #: The findings that it causes there. One must occur: an unrelated incident can hide the others.
    symptoms: tuple[str, ...]


KNOWN: tuple[Fault, ...] = ()


def triage(step: str, findings: list[str], known: Sequence[Fault]) -> tuple[list[str], list[str]]:
    """Returns the names of the known faults that a step has shown, and the reasons to fail."""
    shown, failures = [], list(findings)
    for fault in (one for one in known if re.fullmatch(one.trigger, step)):
        matches = [one for one in findings if any(re.fullmatch(symptom, one, re.DOTALL) for symptom in fault.symptoms)]
        failures = [one for one in failures if one not in matches]
        if matches:
            shown.append(fault.name)
        else:
            failures.append(f'known.py lists "{fault.name}", but it no longer occurs')
    return shown, failures

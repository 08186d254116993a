"""scenarios.console SYNOD PEERS [PHASE...]: the phases are taps, screens, matrix and traffic, and on request hold."""

import sys
from functools import partial, update_wrapper

from scenarios.console.hold import hold
from scenarios.console.matrix import matrix
from scenarios.console.screens import screens
from scenarios.console.stage import staged
from scenarios.console.taps import taps
from scenarios.console.traffic import traffic
from scenarios.harness.base import main
from scenarios.harness.cases import run_cases


def test() -> None:
    phases = [taps, screens, matrix, traffic, *([hold] if "hold" in sys.argv[3:] else [])]
    assert set(sys.argv[3:]) <= {one.__name__ for one in phases}, __doc__
    with staged() as stage:
        run_cases(*(update_wrapper(partial(one, stage), one) for one in phases))


main(test)

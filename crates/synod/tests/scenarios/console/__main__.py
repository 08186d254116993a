"""scenarios.console SYNOD PEERS [PHASE...]: the phases are taps, screens, matrix and traffic, and on request hold."""

## needs: chromium curl nft openssl systemd-nspawn peers/axe peers/deb/busybox-static peers/deb/pebble peers/deb/runc peers/deb/tini
## test: console_rolls_back_in_five_taps_and_fits_every_screen taps screens
## test: public_console_refuses_each_action_to_all_but_its_owner matrix
## test: console_shows_a_sites_traffic_only_to_its_team traffic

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

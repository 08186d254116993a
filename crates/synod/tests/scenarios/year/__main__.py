"""Operates real applications on three machines through random events, and checks what a user would believe."""

## by hand: `cargo xtask year` runs it

import argparse
import os
import shlex
import shutil
import sys
import tempfile
import time
from pathlib import Path

from scenarios.harness.base import ROOT, SYNOD, main
from scenarios.year import scenario
from scenarios.year.applications import APPLICATIONS
from scenarios.year.cluster import Cluster
from scenarios.year.known import KNOWN
from scenarios.year.play import play

PROGRAMS = "curl ip mkfs.ext4 mmdebstrap nft ssh systemd-nspawn ufw zstd"

parser = argparse.ArgumentParser(prog="cargo xtask year", description=__doc__, allow_abbrev=False)
source = parser.add_mutually_exclusive_group(required=True)
source.add_argument("--seed", type=int, metavar="N", help="play the random scenario with this number")
source.add_argument("--replay", metavar="SCENARIO", help="play these steps, such as 'deploy blog; reboot blog/db'")
parser.add_argument("--minutes", type=int, default=15, metavar="N", help="the length of a random scenario (default: 15)")
parser.add_argument("--conditions", metavar="LIST", help=f"deliver the machines with some of {','.join(scenario.CONDITIONS)}")
parser.add_argument("--print", action="store_true", help="only print the scenario")
parser.add_argument("--binary", metavar="FILE", help="test this binary instead of building one")
parser.add_argument("--start-with", metavar="FILE", help="run this older binary until the step `upgrade`")
parser.add_argument("--no-known", action="store_true", help="let known faults fail the run too")
options = parser.parse_args(sys.argv[3:])
if not 1 <= options.minutes <= 240:
    parser.error("--minutes must be from 1 to 240")
try:
    steps = scenario.parse(options.replay) if options.seed is None else scenario.generate(options.seed, options.minutes)
    is_random = options.conditions is None and options.seed is not None
    conditions = scenario.choose_conditions(options.seed) if is_random else scenario.parse_conditions(options.conditions or "")
except ValueError as error:
    parser.error(str(error))
if options.print:
    print(scenario.unparse(steps))
    print(f"conditions: {','.join(sorted(conditions)) or 'none'}")
    sys.exit()

first_program = Path(options.start_with or SYNOD).resolve()
if missing := [program for program in (*PROGRAMS.split(), str(SYNOD), str(first_program)) if not shutil.which(program)]:
    sys.exit(f"these programs are missing: {', '.join(dict.fromkeys(missing))}")
if os.geteuid() != 0:
    sys.exit("the year needs root, to create namespaces and mount disks")
for name in scenario.deployed(steps):
    APPLICATIONS[name].build()


def test() -> None:
    (ROOT / "target/year").mkdir(parents=True, exist_ok=True)
    logs = Path(tempfile.mkdtemp(prefix=time.strftime("%F-%H%M-"), dir=ROOT / "target/year"))
    command = [parser.prog, *(["--no-known"] if options.no_known else [])]
    command += ["--conditions", ",".join(sorted(conditions))] if conditions else []
    for option, file in (("--binary", options.binary), ("--start-with", options.start_with)):
        command += [option, shlex.quote(file)] if file else []
    if not play(steps, Cluster(first_program, conditions), () if options.no_known else KNOWN, logs, " ".join(command)):
        sys.exit(1)


main(test)

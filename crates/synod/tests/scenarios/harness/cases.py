"""Runs independent cases, and commands whose failure is a result."""

import os
import re
import subprocess
import sys
import traceback
from collections.abc import Callable
from pathlib import Path

from scenarios.harness.base import SCALE, SYNOD, run


def run_cases(*cases: Callable[[], None]) -> None:
    """Runs the cases that the command line names, or all. A failure does not stop the next one."""
    by_name, failed = {case.__name__: case for case in cases}, []
    for name in sys.argv[3:] or by_name:
        try:
            by_name[name]()
            print(f"{name}: passed")
        except Exception:
            traceback.print_exc()
            print(f"{name}: failed")
            failed.append(name)
    assert not failed, failed


def attempt(*args: str, stdin: str = "", **variables: str) -> tuple[bool, str]:
    """Returns whether a `synod` command has succeeded, and all that it has printed."""
    env = os.environ | variables
    done = subprocess.run([SYNOD, *args], env=env, input=stdin, capture_output=True, text=True, check=False, timeout=90 * SCALE)
    return done.returncode == 0, done.stdout + done.stderr


def paste(said: str, words: str = "", stdin: str = "") -> int:
    """Runs the advised commands that contain `words` in a shell. Returns their number."""
    commands = [one for one in re.findall(r"`([^`]*\bsynod [^`]*)`", " ".join(said.split())) if words in one]
    Path("bin").mkdir(exist_ok=True)
    Path("bin/synod").unlink(missing_ok=True)
    Path("bin/synod").symlink_to(SYNOD)
    for command in commands:
        run("sh", "-c", command, input=stdin, env=os.environ | {"PATH": f"{Path.cwd()}/bin:{os.environ['PATH']}"})
    return len(commands)

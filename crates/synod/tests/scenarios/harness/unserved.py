"""Deploys routes into a cluster that gets its balancer later, or needs none."""

import subprocess
from pathlib import Path
from typing import Any

from scenarios.harness.base import SYNOD


def unserved(*args: str | Path, **options: Any) -> str:
    """Runs a command that must succeed, except that no balancer may serve its routes yet."""
    done = subprocess.run([SYNOD, *args], capture_output=True, text=True, check=False, **options)
    lacks_balancer = "as you asked, but" in done.stderr and "the cluster has no load balancer" in done.stderr.splitlines()[-1]
    assert done.returncode == 0 or lacks_balancer, f"{args}: {done.stdout}{done.stderr}"
    return str(done.stdout)

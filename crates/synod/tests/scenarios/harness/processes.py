"""The resources that a process uses."""

import os
import time
from pathlib import Path


def cpu_seconds(pid: int) -> float:
    """Includes threads that have exited, and children that were waited for, such as runc and the checks."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    # The ID that `clock_getcpuclockid` returns. The counters in `stat` are rounded to 10 ms.
    own = time.clock_gettime(~pid << 3 | 2)
    return own + (int(fields[13]) + int(fields[14])) / os.sysconf("SC_CLK_TCK")


def anonymous_bytes(pid: int) -> int:
    """Returns the resident memory without mapped files."""
    return int(Path(f"/proc/{pid}/status").read_text().partition("RssAnon:")[2].split()[0]) << 10

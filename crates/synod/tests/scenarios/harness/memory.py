"""Control groups that limit the memory of their processes, including their page cache."""

import os
import secrets
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

TOP = Path("/sys/fs/cgroup")


def own_group() -> Path:
    """Returns the control group that limits this process's memory."""
    groups = dict(line.split(":", 2)[1:] for line in Path("/proc/self/cgroup").read_text().splitlines())
    return Path(f"{TOP}/memory{groups['memory']}" if "memory" in groups else f"{TOP}{groups['']}")


@contextmanager
def memory_group(size: int) -> Iterator[Path]:
    """Yields an empty group with this limit in bytes."""
    is_v1 = (TOP / "memory").is_dir()
    # Every scenario has the same process id, so that would not make the name unique.
    group = (own_group() if is_v1 else TOP) / f"synod-scenario-{secrets.token_hex(4)}"
    group.mkdir()
    try:
        (group / ("memory.limit_in_bytes" if is_v1 else "memory.max")).write_text(str(size))
        yield group
    finally:
        for inner, _, _ in os.walk(group, topdown=False):
            with suppress(OSError):
                Path(inner).rmdir()

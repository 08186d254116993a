"""The reference application with the PostgreSQL of `deploy/postgres.yaml`."""

import re
import shutil
from pathlib import Path

from scenarios.harness.base import ROOT
from scenarios.harness.judge import build_images
from scenarios.year.applications import PASSWORD, Shop

PATRONI = build_images("patroni")


class ReplicatedShop(Shop):
    def prepare(self) -> None:
        super().prepare()
        shutil.copy(ROOT / "deploy/postgres.yaml", self.directory)
        edit(self.directory / "compose.yaml", r"(?s)\n  db:\n    <<.*?\n\n", "\n")
        edit(self.directory / "compose.yaml", "name: shop\n", "name: shop\ninclude: [postgres.yaml]\n")
        edit(self.directory / ".env", "^", f"POSTGRES_PASSWORD={PASSWORD}\n")
        for archive in PATRONI:
            self.cluster.registry().push(archive)


def edit(file: Path, pattern: str, replacement: str) -> None:
    file.write_text(re.sub(pattern, replacement, file.read_text(), count=1))

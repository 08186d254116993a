"""Writes the generated modules. With `--check`, only checks that they are up to date."""

import sys
from pathlib import Path

from . import blocking, messages

ROOT = Path(__file__).resolve().parents[2]
PACKAGE = ROOT / "python/synod"

descriptors = (ROOT / "crates/keyspace/api-proto/src/generated/descriptors.bin").read_bytes()
gateway = (ROOT / "crates/keyspace/api-etcd/src/gateway.rs").read_text(encoding="utf-8")
for name, text in (
    ("api.py", messages.module(descriptors, gateway)),
    ("_blocking.py", blocking.module(PACKAGE / "aio")),
):
    path = PACKAGE / name
    if sys.argv[1:] != ["--check"]:
        path.write_text(text, encoding="utf-8")
    elif not path.exists() or path.read_text(encoding="utf-8") != text:
        sys.exit(f"{path.relative_to(ROOT)} is out of date: run `cargo xtask python`")

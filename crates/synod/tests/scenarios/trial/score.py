import json
from pathlib import Path
from typing import Any
def json_lines(text: str) -> list[Any]:
    return [json.loads(line) for line in text.splitlines() if line.startswith(("{", "["))]
def report(record: Path) -> None:
    pass

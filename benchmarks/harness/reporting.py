"""Stores and formats the results of benchmarks. It imports only the standard library."""

import json
import os
import subprocess
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

REPOSITORY = Path(__file__).parents[2]
RESULTS = REPOSITORY / "benchmarks" / "results"


def machine() -> dict[str, Any]:
    """Returns the core count and load, which are stored with each measurement."""
    return {"cpus": os.cpu_count(), "load_average": round(os.getloadavg()[0], 1)}


def commit() -> str:
    """Returns the repository's commit; an empty string outside a checkout."""
    git = ["git", "-C", str(REPOSITORY), "rev-parse", "--short", "HEAD"]
    return subprocess.run(git, capture_output=True, text=True, check=False).stdout.strip()


def table(columns: Sequence[str], rows: Iterable[Sequence[object]]) -> str:
    """Formats a Markdown table."""
    lines = [columns, ["---"] * len(columns), *rows]
    return "\n".join("| " + " | ".join(str(cell) for cell in line) + " |" for line in lines)


def read_json(path: Path) -> dict[str, Any]:
    """Returns the figures stored in `path`.json, or an empty dict before the first run."""
    path = path.with_suffix(".json")
    return json.loads(path.read_text()) if path.exists() else {}


def write_json(path: Path, result: dict[str, Any]) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.with_suffix(".json").write_text(json.dumps(result, indent=1) + "\n")


def write(path: Path, result: dict[str, Any], report: str) -> None:
    """Stores the figures as `path`.json and the report as `path`.md, and prints the report."""
    write_json(path, result)
    path.with_suffix(".md").write_text(report + "\n")
    print(report)

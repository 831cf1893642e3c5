"""Stores the results of benchmarks, each with its commit and settings.

A result is a JSON object. Its key "provenance" has the commit and the resolved settings of each
part that was measured on its own. The part "all" covers whatever no other part does.

Importing it loads only the standard library.
"""

import argparse
import dataclasses
import json
import os
import subprocess
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

from benchmarks.harness import no_public_relays  # noqa: F401

REPOSITORY = Path(__file__).parents[2]
RESULTS = REPOSITORY / "benchmarks" / "results"
PROVENANCE, WHOLE = "provenance", "all"
_EXPANDED_LEVELS = 2
"""Deeper values stay on one line, so that a run takes one line of a diff."""

type Settings = Mapping[str, object]
"""Values may be specs, dataclasses and parsed options, besides plain JSON."""


def machine() -> dict[str, Any]:
    """Returns the core count and load, which are stored with each measurement."""
    return {"cpus": os.cpu_count(), "load_average": round(os.getloadavg()[0], 1)}


def commit() -> str:
    """Returns the repository's commit; an empty string outside a checkout."""
    return _git("rev-parse", "--short", "HEAD")


def table(columns: Sequence[str], rows: Iterable[Sequence[object]]) -> str:
    """Formats a Markdown table."""
    lines = [columns, ["---"] * len(columns), *rows]
    return "\n".join("| " + " | ".join(str(cell) for cell in line) + " |" for line in lines)


def read_json(path: Path) -> dict[str, Any]:
    """Returns the figures stored in `path`.json, or an empty dict before the first run."""
    return {key: value for key, value in _load(path).items() if key != PROVENANCE}


def provenance(path: Path) -> dict[str, dict[str, Any]]:
    """Returns the commit and the settings of each part of `path`.json."""
    return dict(_load(path).get(PROVENANCE, {}))


def write_json(
    path: Path, result: Mapping[str, Any], settings: Settings | None = None, part: str = WHOLE
) -> None:
    """Stores the figures as `path`.json, and records this commit and `settings` for `part`.

    Other parts keep their provenance. Without `settings`, they are recorded as null."""
    stamp = {"commit": commit(), "settings": _without_folders(settings)}
    if _git("status", "--porcelain", "--untracked-files=no", ".", ":!benchmarks/results"):
        stamp["note"] = "The working tree had uncommitted changes."
    text = _format({PROVENANCE: provenance(path) | {part: stamp}, **result})
    path.parent.mkdir(parents=True, exist_ok=True)
    unfinished = path.with_suffix(".tmp")
    unfinished.write_text(text + "\n")
    unfinished.replace(path.with_suffix(".json"))


def write(
    path: Path,
    result: Mapping[str, Any],
    report: str,
    settings: Settings | None = None,
    part: str = WHOLE,
) -> None:
    """Stores the figures as `write_json` does, and the report as `write_report` does."""
    write_json(path, result, settings, part)
    write_report(path, report)


def write_report(path: Path, report: str) -> None:
    """Stores the report as `path`.md, and prints it."""
    path.with_suffix(".md").write_text(report + "\n")
    print(report)


def _git(*arguments: str) -> str:
    git = ["git", "-C", str(REPOSITORY), *arguments]
    return subprocess.run(git, capture_output=True, text=True, check=False).stdout.strip()


def _load(path: Path) -> dict[str, Any]:
    path = path.with_suffix(".json")
    return json.loads(path.read_text()) if path.exists() else {}


def _format(value: object, level: int = 0) -> str:
    if level < _EXPANDED_LEVELS and isinstance(value, dict) and value:
        lines = [f"{json.dumps(str(k))}: {_format(v, level + 1)}" for k, v in value.items()]
        opening, closing = "{}"
    elif level < _EXPANDED_LEVELS and isinstance(value, list) and _has_rows(value):
        lines = [_format(each, level + 1) for each in value]
        opening, closing = "[]"
    else:
        return json.dumps(value, default=_plain)
    indent = "\n" + " " * level
    return f"{opening}{indent} {f',{indent} '.join(lines)}{indent}{closing}"


def _has_rows(values: Sequence[object]) -> bool:
    return any(isinstance(each, dict | list | tuple) for each in values)


def _without_folders(value: object) -> object:
    """Returns settings as plain JSON, with only the last part of each absolute path."""
    if isinstance(value, str):
        return Path(value).name if Path(value).is_absolute() else value
    if isinstance(value, Mapping):
        return {key: _without_folders(each) for key, each in value.items()}
    if isinstance(value, list | tuple):
        return [_without_folders(each) for each in value]
    if isinstance(value, int | float | None):
        return value
    return _without_folders(_plain(value))


def _plain(value: object) -> object:
    """Converts a setting to JSON. Paths lose their folders, and specs their genesis."""
    if isinstance(value, Path):
        return value.name
    if isinstance(value, argparse.Namespace):
        return vars(value)
    if dataclasses.is_dataclass(value):
        return {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}
    if dump := getattr(value, "model_dump", None):
        plain = dump(mode="json", exclude={"genesis"})
        if paths := plain.get("data", {}).get("paths"):
            plain["data"]["paths"] = [Path(each).name for each in paths]
        return plain
    raise TypeError(f"a {type(value).__name__} cannot be stored with a result")

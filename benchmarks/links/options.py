"""The options and the working directory that these benchmarks share."""

import argparse
import json
import shutil
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from benchmarks.harness.reporting import RESULTS
from p2pdiloco.recipes import with_defaults
from p2pdiloco.spec import RunSpec

KEPT_SUFFIXES = (".log", ".json", ".jsonl", ".toml")


def common_parser(description: str | None, seconds: float | None) -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        description=description, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--seconds", type=float, default=seconds, help="how long to measure")
    parser.add_argument("--keep", type=Path, metavar="DIR", help="keep logs and final statuses")
    parser.add_argument("--output", type=Path, default=RESULTS, metavar="DIR", help="for results")
    parser.add_argument(
        "--set",
        action="append",
        default=[],
        metavar="TABLE.KEY=JSON",
        help="depart from the defaults, as in sync.density=0.0625; the report says so",
    )
    return parser


def new_run(draft: RunSpec, settings: Sequence[str]) -> RunSpec:
    """Fills in the draft's defaults, then applies what was given with --set."""
    tables = with_defaults(draft).model_dump(mode="json")
    for setting in settings:
        path, _, value = setting.partition("=")
        table, _, key = path.partition(".")
        tables[table][key] = json.loads(value)
    return RunSpec.model_validate_json(json.dumps(tables))


def noise_run(draft: RunSpec, settings: Sequence[str]) -> RunSpec:
    """A `new_run` for learners that add noise, whom robust merges would name as faulty."""
    return new_run(draft, ["security.robust=false", *settings])


@contextmanager
def working_directory(name: str, keep: Path | None) -> Iterator[Path]:
    """A temporary directory whose logs are copied to `keep`/`name`, also after a failure."""
    with tempfile.TemporaryDirectory(prefix="p2pdiloco-links-") as directory:
        try:
            yield Path(directory)
        finally:
            if keep:
                (keep / name).mkdir(parents=True, exist_ok=True)
                for path in Path(directory).iterdir():
                    if path.suffix in KEPT_SUFFIXES:
                        shutil.copy(path, keep / name)

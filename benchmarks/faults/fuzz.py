"""Does any input make a parser fail in a way that it does not document?

    python -m benchmarks.faults.fuzz [TARGET ...] [--seconds 20] [--seed 1]

Each target of harness/fuzz/targets.py gets that much CPU time in a process of its own. With atheris
(`pip install atheris`), the coverage of our Python code guides the search; pydantic, msgpack and
zstd are not instrumented. Without it, the same mutations are applied blindly. The results keep the
shortest input of each kind of failure in hex, for `TARGETS[name].check`. Any failure exits with 1.
"""

import argparse
import importlib
import importlib.util
import json
import multiprocessing
import os
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from dataclasses import asdict
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Any

from benchmarks.harness import reporting
from benchmarks.harness.fuzz.mutations import mutate
from benchmarks.harness.fuzz.tally import Tally

if TYPE_CHECKING:
    from benchmarks.harness.fuzz.targets import Target

atheris: Any = importlib.util.find_spec("atheris") and importlib.import_module("atheris")

INPUT_BYTES_MAX = 16 * 1024
PACKAGES = ["p2pdiloco", "p2pdiloco_bootstrap", "p2pdiloco_daemon"]


def measure(target: Target, seconds: float, seed: int) -> dict[str, Any]:
    with TemporaryDirectory() as folder:
        arguments = (target, seconds, seed, Path(folder))
        child = multiprocessing.get_context("fork").Process(target=_fuzz, args=arguments)
        child.start()
        child.join(60 + 20 * seconds)
        child.kill()
        child.join()
        culprit = Path(folder, "culprit")
        crash = {"a crash or a hang": culprit.read_bytes().hex() if culprit.exists() else ""}
        tally = reporting.read_json(Path(folder, "tally")) or asdict(Tally(failures=crash))
    return {"search": "atheris" if atheris else "blind", "cpu_s": seconds, "seed": seed, **tally}


def _fuzz(target: Target, seconds: float, seed: int, folder: Path) -> None:
    tally, until = Tally(), time.process_time() + seconds

    def run(data: bytes) -> None:
        tally.run(target, data)
        if time.process_time() >= until:
            (folder / "tally.json").write_text(json.dumps(asdict(tally)))
            os._exit(0)  # libFuzzer never returns

    if atheris:
        _search_guided(run, target.seeds, seed, folder)
    rng = Random(seed)
    while True:
        data = rng.choice(target.seeds)
        for _ in range(3):
            run(data := mutate(data, rng)[:INPUT_BYTES_MAX])


def _search_guided(
    run: Callable[[bytes], None], seeds: Sequence[bytes], seed: int, folder: Path
) -> None:
    def mutator(data: bytes, bytes_max: int, draw: int) -> bytes:
        """Often restarts from a valid input, since progress within pydantic is not visible."""
        rng = Random(draw)
        data = rng.choice([data, rng.choice(seeds)])
        return (mutate(data, rng) if rng.randrange(3) else atheris.Mutate(data, bytes_max))[
            :bytes_max
        ]

    options = [f"-seed={seed}", f"-max_len={INPUT_BYTES_MAX}", "-timeout=30", "-verbosity=0"]
    atheris.Setup(
        ["fuzz", *options, f"-exact_artifact_path={folder}/culprit"], run, custom_mutator=mutator
    )
    atheris.Fuzz()


def report(results: dict[str, Any]) -> str:
    rows = [
        (
            name,
            r["search"],
            f"{r['cpu_s']:g}",
            f"{r['inputs']:,}",
            f"{100 * r['accepted'] / max(1, r['inputs']):.1f} %",
            "; ".join(r["failures"]) or "none",
        )
        for name, r in sorted(results.items())
    ]
    return (
        "# Fuzzing the parsers\n\n`python -m benchmarks.faults.fuzz`\n\n"
        "A failure is an undocumented exception, a warning, a crash, a hang, a value that changes "
        "in a round trip,\nor changed content that passes its signature or digest. Inputs have at "
        f"most {INPUT_BYTES_MAX // 1024} KiB and may repeat.\n"
        "What a signed format accepts is its original content, perhaps in another encoding.\n\n"
    ) + reporting.table(["Target", "Search", "CPU seconds", "Inputs", "Accepted", "Failures"], rows)


def main() -> int:
    parser = argparse.ArgumentParser(description="Fuzzes the parsers.")
    parser.add_argument("targets", nargs="*", help="default: all")
    parser.add_argument("--seconds", type=float, default=20, help="CPU time per target")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--output", type=Path, default=reporting.RESULTS)
    options = parser.parse_args()
    with atheris.instrument_imports(include=PACKAGES) if atheris else nullcontext():
        from benchmarks.harness.fuzz.targets import TARGETS
    names, path = options.targets or list(TARGETS), options.output / "fuzz"
    if set(names) - TARGETS.keys():
        parser.error(f"the targets are {', '.join(TARGETS)}")
    new = {name: measure(TARGETS[name], options.seconds, options.seed) for name in names}
    results = reporting.read_json(path).get("targets", {}) | new
    figures = {"machine": reporting.machine(), "targets": results}
    part = ", ".join(options.targets) or reporting.WHOLE
    reporting.write(path, figures, report(results), {"options": options}, part)
    return int(any(result["failures"] for result in new.values()))


if __name__ == "__main__":
    sys.exit(main())

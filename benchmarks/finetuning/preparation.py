"""How long does a user wait for the data, beside `datasets` with `apply_chat_template`?

    python -m benchmarks.finetuning.preparation [--kinds chats csv parquet] [--sizes 0.1 1]

`chats` are 5,000 chats of 500 to 7,600 tokens, with reasoning in each of their 2 to 6 answers. They
are timed from the start of `train` to its first step. `csv` and `parquet` are 100,000 short rows,
and are timed through `check`, after a `new` that is not timed. A size is a share of those rows. All
commands run with their defaults, on all cores, for a tiny model.

CPU time is summed over all processes of a command, and includes the imports. Memory is the peak of
their summed PSS, sampled once a second. The text has only a few thousand distinct words, which
favours the cache of words. It needs Linux, and the tokenizer of SmolLM2. Each case is stored when
it ends, in place of an earlier run of it.
"""

import argparse
import os
import resource
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from itertools import chain
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

import psutil

from benchmarks.finetuning.preparation_data import SEED, TOKENIZER, write_data, write_model
from benchmarks.harness.daemons import Daemon, PagedDaemon, free_port
from benchmarks.harness.launchers import EXECUTED, Executed
from benchmarks.harness.reporting import RESULTS, machine, read_json, table, write
from p2pdiloco_daemon.system.kernel import adopt_orphans
from p2pdiloco_daemon.system.sensors import tree_bytes

ROWS = {"chats": 5_000, "csv": 100_000, "parquet": 100_000}
POLL_S = 0.25
"""Asking more often would take a notable share of the cores."""
MEMORY_EVERY_S = 1.0
DEADLINE_S = 1800.0
_BASELINE = (
    "import sys; from benchmarks.finetuning.preparation_baseline import prepare; "
    "prepare(*sys.argv[1:])"
)


class Cost(NamedTuple):
    cpu_s: float
    clock_s: float
    peak_bytes: int


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--kinds", nargs="+", choices=ROWS, default=list(ROWS))
    parser.add_argument("--sizes", nargs="+", type=float, default=[0.1, 1.0])
    parser.add_argument("--port", type=int, help="the first of two for `train`")
    parser.add_argument("--out", type=Path, default=RESULTS / "preparation")
    given = parser.parse_args()
    adopt_orphans()  # The time of a process whose parent has left is then counted too.
    port = given.port or free_port(2)
    settings = {"seed": SEED, "tokenizer": TOKENIZER}
    result = read_json(given.out)
    with TemporaryDirectory(prefix="p2pdiloco-preparation-") as scratch:
        model = Path(scratch, "model")
        write_model(model)
        os.environ.update(HF_HUB_OFFLINE="1", P2PDILOCO_RELAYS="none")
        for kind in given.kinds:
            for num_rows in (round(size * ROWS[kind]) for size in given.sizes):
                name = f"{kind}, {num_rows:,}"
                with TemporaryDirectory(dir=scratch) as work:
                    result[name] = measure(kind, num_rows, model, Path(work), port)
                write(given.out, result, report(result), settings, name)


def measure(kind: str, num_rows: int, model: Path, work: Path, port: int) -> dict[str, Any]:
    data = write_data(work, kind, num_rows)
    draft = [str(work / "run.toml"), "--model", str(model), "--data", str(data)]
    if kind == "chats":
        ours = _to_first_step(draft, work, port)
    else:
        _command(["new", *draft, "--adapter", "lora"], work)
        ours = _command(["check", str(work / "run.toml")], work)
    baseline = _baseline(model, data, work)
    costs = {"p2pdiloco": ours._asdict(), "datasets": baseline._asdict()}
    return {"kind": kind, "rows": num_rows, **costs, **machine()}


def report(result: dict[str, Any]) -> str:
    parts = [
        "# Preparing data",
        _costs_table(result),
        "The cost of the most rows of each kind, divided by that of the fewest:",
        _growth_table(result),
    ]
    return "\n\n".join(parts)


def _costs_table(result: dict[str, Any]) -> str:
    rows = []
    for name, case in result.items():
        ours, theirs = _costs(case)
        cpu = _compared(ours.cpu_s, theirs.cpu_s)
        clock = _compared(ours.clock_s, theirs.clock_s)
        memory = [round(each.peak_bytes / 1e6) for each in (ours, theirs)]
        rows.append([name, *cpu, *clock, *memory])
    times = ["CPU s", "`datasets`", "Ratio", "Clock s", "`datasets`", "Ratio"]
    return table(["Rows", *times, "Peak MB", "`datasets`"], rows)


def _growth_table(result: dict[str, Any]) -> str:
    rows = []
    for kind in ROWS:
        cases = {case["rows"]: case for case in result.values() if case["kind"] == kind}
        if len(cases) < 2:
            continue
        ours_few, theirs_few = _costs(cases[min(cases)])
        ours_many, theirs_many = _costs(cases[max(cases)])
        pairs = zip(_growth(ours_few, ours_many), _growth(theirs_few, theirs_many), strict=True)
        rows.append([kind, f"{max(cases) / min(cases):.1f}", *chain.from_iterable(pairs)])
    columns = ["CPU time", "`datasets`", "Clock", "`datasets`", "Memory", "`datasets`"]
    return table(["Kind", "Rows", *columns], rows)


def _costs(case: dict[str, Any]) -> tuple[Cost, Cost]:
    return Cost(**case["p2pdiloco"]), Cost(**case["datasets"])


def _growth(few: Cost, many: Cost) -> list[str]:
    return [f"{later / earlier:.2f}" for earlier, later in zip(few, many, strict=True)]


def _compared(ours: float, theirs: float) -> list[str]:
    return [f"{ours:.1f}", f"{theirs:.1f}", f"{ours / theirs:.2f}"]


def _to_first_step(draft: list[str], work: Path, port: int) -> Cost:
    ports = ["--port", str(port), "--status-port", str(port + 1)]
    words = ["train", *draft, "--listen", "127.0.0.1", "--no-upnp", *ports]
    watch = _Watch()
    owner = PagedDaemon(work / "owner", words, launcher=EXECUTED)

    def has_stepped() -> bool:
        assert owner.is_alive, owner.words()
        status: Any = owner.status() or {}
        return bool((status.get("learner") or {}).get("step"))

    try:
        return watch.until(has_stepped)
    finally:
        owner.end()


def _command(words: list[str], work: Path) -> Cost:
    watch = _Watch()
    command = Daemon(work / words[0], words, launcher=Executed(is_supervised=False))
    try:
        cost = watch.until(lambda: not command.is_alive)
        assert command.process.poll() == 0, command.words()
        return cost
    finally:
        command.end()


def _baseline(model: Path, data: Path, work: Path) -> Cost:
    line = [sys.executable, "-c", _BASELINE, str(model), str(data), str(work / "cache")]
    log = work / "baseline.log"
    watch = _Watch()
    with log.open("wb") as output, subprocess.Popen(line, stderr=output) as process:
        cost = watch.until(lambda: process.poll() is not None)
    assert process.returncode == 0, log.read_text()
    return cost


class _Watch:
    """Measures the processes that are started from now on."""

    def __init__(self) -> None:
        self._began_at = time.monotonic()
        self._cpu_before_s = _cpu_s()

    def until(self, is_done: Callable[[], bool]) -> Cost:
        peak_bytes = 0
        sample_at = 0.0
        while not is_done():
            clock_s = time.monotonic() - self._began_at
            assert clock_s < DEADLINE_S, "the command takes too long"
            if clock_s >= sample_at:
                peak_bytes = max(peak_bytes, _memory_bytes())
                sample_at = clock_s + MEMORY_EVERY_S
            time.sleep(POLL_S)
        return Cost(_cpu_s() - self._cpu_before_s, time.monotonic() - self._began_at, peak_bytes)


def _cpu_s() -> float:
    """Returns the CPU time of all descendants, living or not."""
    total_s: float = sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])
    for process in psutil.Process().children(recursive=True):
        with suppress(psutil.NoSuchProcess):
            total_s += sum(process.cpu_times()[:4])
    return total_s


def _memory_bytes() -> int:
    total = 0
    for child in psutil.Process().children():
        with suppress(psutil.NoSuchProcess):
            total += tree_bytes(child.pid)
    return total


if __name__ == "__main__":
    main()

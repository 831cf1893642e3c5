"""How long does each command take, on a small run and on a large one?

    python -m benchmarks.node.commands [small] [large]

An owner and one member go through a whole run on loopback, with a LoRA adapter and the default
settings. The rows are questions and answers, drawn with seed 0 from the sentences of Python's
manual. The run waits for a second member, so that the machine is idle while the commands that
control it are timed. `benchmarks.finetuning.real_clock` times `train` and the training itself.

A figure is the time from the start of Python to its exit, or for a daemon until it is ready. It is
of one call, with all files in the page cache. Two lines of plain Python show what no command, and
what no command that loads a model, can avoid.
"""

import argparse
import csv
import os
import random
import re
import resource
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from pydoc_data.topics import topics

from huggingface_hub import snapshot_download

from benchmarks.harness.daemons import BootstrapProcess, NodeProcess
from benchmarks.harness.launchers import EXECUTED
from benchmarks.harness.reporting import RESULTS, machine, read_json, table, write
from p2pdiloco_daemon.status.figures import JsonObject
from p2pdiloco_daemon.system.processes.command import cli_command

OUTPUT = RESULTS / "commands"
NUM_TEST_ROWS = 20

type Times = dict[str, dict[str, float]]
"""The seconds of each command, on the clock and, unless it is a daemon, of the processor."""


@dataclass(frozen=True)
class Size:
    model: str
    num_rows: int


SIZES = {
    "small": Size("HuggingFaceTB/SmolLM2-135M-Instruct", 200),
    "large": Size("HuggingFaceTB/SmolLM2-360M-Instruct", 100_000),
}


class Stopwatch:
    """Runs commands in one folder, with the home that the harness gives its daemons there."""

    def __init__(self, root: Path) -> None:
        self.times: Times = {}
        self._root = root
        hub = {"HF_HOME": str(Path.home() / ".cache" / "huggingface")}
        self._environment = hub | os.environ | {"HOME": str(root / "home"), "XDG_DATA_HOME": ""}

    def command(self, name: str, *arguments: str) -> None:
        """Times `p2pdiloco NAME ARGUMENTS`. The name may have several words."""
        self.program(name, cli_command(*name.split(), *arguments))

    def program(self, name: str, words: list[str]) -> None:
        cpu_before_s = _children_cpu_s()
        with self.timing(name):
            done = subprocess.run(
                words,
                cwd=self._root,
                env=self._environment,
                input="",
                capture_output=True,
                text=True,
            )
        assert done.returncode == 0, f"{name}: {done.stdout}{done.stderr}"
        self.times[name]["cpu_s"] = _children_cpu_s() - cpu_before_s

    @contextmanager
    def timing(self, name: str) -> Iterator[None]:
        began = time.monotonic()
        yield
        self.times[name] = {"wall_s": time.monotonic() - began}
        print(f"{name}: {self.times[name]['wall_s']:.2f} s", flush=True)


def measure(size: Size, root: Path) -> Times:
    snapshot_download(size.model, allow_patterns=["*.json", "*.txt", "*.safetensors"])
    _write_rows(root / "train.csv", size.num_rows, seed=0)
    _write_rows(root / "test.csv", NUM_TEST_ROWS, seed=1)
    watch = Stopwatch(root)
    watch.program("Python alone", [sys.executable, "-c", "pass"])
    model_classes = "from transformers import AutoTokenizer, LlamaForCausalLM"
    watch.program("Python with a model's classes", [sys.executable, "-c", model_classes])
    watch.command("-h")
    watch.command("train -h")
    watch.command("doctor", "--listen=127.0.0.1:0")
    watch.command("new", "run.toml", f"--model={size.model}", "--data=train.csv", "--adapter=lora")
    watch.command("check", "run.toml")
    with ExitStack() as daemons:
        _time_run(watch, root, daemons.callback)
    _time_result(watch, root)
    return watch.times


def _time_run(
    watch: Stopwatch, root: Path, on_exit: Callable[[Callable[[], None]], object]
) -> None:
    with watch.timing("bootstrap, until it serves"):
        owner = BootstrapProcess(root, spec=None, launcher=EXECUTED, options=["--wait-for=2"])
    on_exit(owner.end)
    with watch.timing("join, until it can train"):
        member = NodeProcess(root / "member", owner.invite, launcher=EXECUTED)
        on_exit(member.end)
        member.until("a learner", _awaits_start)
    of_owner = f"--dir={owner.directory}"
    of_member = f"--dir={member.directory}"
    watch.command("status", of_member)
    watch.command("limit", of_member, "--upload=20mbit")
    watch.command("members", of_owner)
    watch.command("invite", of_owner, "--name=guest")
    watch.command("revoke", of_owner, "guest")
    watch.command("amend", of_owner, "--end-tokens=1M")
    watch.command("rollback", of_owner)
    watch.command("start", of_owner)
    owner.until("a merge", lambda status: status["merges_total"])
    watch.command("pause", of_member)
    watch.command("resume", of_member)
    watch.command("leave", of_member)
    watch.command("finish", of_owner, "--skip-evaluation")


def _awaits_start(status: JsonObject) -> bool:
    return any(finding["cause"] == "awaiting_start" for finding in status["findings"])


def _time_result(watch: Stopwatch, root: Path) -> None:
    source = (f"--from={root / 'boot'}", "--no-evaluate")
    watch.command("export --adapter", "adapter", *source)
    watch.command("export", "merged", *source)
    watch.command("export --gguf=q4_0", "gguf", *source)
    watch.command("sample --tokens=40", "merged", "--prompt=Tell me a long story about a boat.")
    watch.command("eval", "merged", "--data=test.csv")
    watch.command("runs")
    watch.command("remove", str(root / "member"), "--yes", "--force")


def _write_rows(path: Path, num_rows: int, seed: int) -> None:
    texts = (" ".join(text.split()) for text in topics.values())
    found = {each for text in texts for each in re.findall(r"[A-Z][a-z][^.=*+|]{20,200}\.", text)}
    sentences = sorted(found)
    rng = random.Random(seed)
    with path.open("w", newline="") as file:
        writer = csv.writer(file)
        writer.writerow(("question", "answer"))
        for number in range(num_rows):
            writer.writerow((f"Ticket {number}: {rng.choice(sentences)}", rng.choice(sentences)))


def _children_cpu_s() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def report(results: dict[str, Times]) -> str:
    def cell(seconds: dict[str, float]) -> str:
        cpu = f" ({seconds['cpu_s']:.2f})" if "cpu_s" in seconds else ""
        return f"{seconds['wall_s']:.2f}{cpu}"

    names = next(iter(results.values()))
    rows = [[name, *(cell(times[name]) for times in results.values())] for name in names]
    heads = [f"{SIZES[size].model}, {SIZES[size].num_rows:,} rows" for size in results]
    legend = "Seconds on the clock, and in parentheses those of the processor."
    return f"# The time of each command\n\n{legend}\n\n{table(['command', *heads], rows)}"


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("sizes", nargs="*", choices=SIZES)
    parser.add_argument("--output", type=Path, default=OUTPUT)
    given = parser.parse_args()
    for size in given.sizes or SIZES:
        with tempfile.TemporaryDirectory(prefix="p2pdiloco-benchmark-") as folder:
            times = measure(SIZES[size], Path(folder))
        results = read_json(given.output) | {size: times}
        write(given.output, results, report(results), {"size": SIZES[size]} | machine(), size)


if __name__ == "__main__":
    main()

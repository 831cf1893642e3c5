"""The CPU time per example and the peak memory of our learner, beside TRL's trainers. Needs Linux.

    python -m benchmarks.finetuning.step_cost FOLDER [CASE ...] [--precision bf16]

FOLDER has banking77-train.csv (PolyAI, CC BY 4.0) and gsm8k-train.jsonl (OpenAI, MIT licence). All
cases but the last have SmolLM2-135M-Instruct, and they are the default:

    short       questions to a bank, each answered with its category
    system      the same after a system message that lists 30 categories
    gsm8k       sums with worked answers, which share little
    dpo         the pairs of `benchmarks.finetuning.preferences`
    gsm8k-1.7b  the sums with SmolLM2-1.7B-Instruct

Our learner is that of a run with today's defaults, with the fit that it plans for one thread.
`SFTTrainer` and `DPOTrainer` have the same examples, adapter and precision, and no checkpointing.
A brief screening chooses their attention, padding and batch, and that setting is then timed afresh.

Each arm has one thread in a process of its own, forked from this one, so the peaks include the same
libraries. After a step that is not counted, the arms take turns on the same examples. Those of the
large model run one after the other instead. Each case is stored as it ends, and is not repeated;
delete its entry in the `.json` to repeat it.
"""

import argparse
import multiprocessing
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import asdict, replace
from functools import partial
from multiprocessing.connection import Connection
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import datasets
import torch

from benchmarks.finetuning.step_cost_arms import Arms, Report
from benchmarks.finetuning.step_cost_cases import CASES
from benchmarks.harness.reporting import RESULTS, machine, read_json, table, write
from p2pdiloco_daemon.system.libraries import quiet_libraries

Arm = Callable[[Report], None]

TRL, TRL_AS_ON_GPU, PRODUCTS = "TRL", "TRL, logits of the answers only", "frozen products alone"
TIMEOUT_S = 3600.0
"""The longest wait for a child's next answer."""


def report(stored: Mapping[str, Any]) -> str:
    rows, notes = [], []
    for name, case in stored.items():
        rows += [(name, arm, *_cells(case, arm)) for arm in case["arms"]]
        notes.append((name, case["examples"], case["tokens_per_example"], case.get("setting", "")))
    columns = ("CPU ms per example", "throughput over TRL's", "in the turns", "peak MB")
    figures = table(("case", "arm", *columns), rows)
    return f"{figures}\n\n{table(('case', 'examples', 'tokens of each', 'TRL had'), notes)}"


def _cells(case: Mapping[str, Any], name: str) -> tuple[str, ...]:
    arm, trl = case["arms"][name], case["arms"].get(TRL)
    time = f"{1000 * sum(arm['turns_s']) / case['examples']:,.0f}"
    peak = "" if name == PRODUCTS else f"{arm['peak_mb']:,}"
    if trl is None or arm is trl:
        return time, "", "", peak
    ratios = [theirs / own for theirs, own in zip(trl["turns_s"], arm["turns_s"], strict=True)]
    overall = sum(trl["turns_s"]) / sum(arm["turns_s"])
    return time, f"{overall:.2f}", f"{min(ratios):.2f} to {max(ratios):.2f}", peak


def measure(arms: Arms, *, has_trl: bool) -> dict[str, Any]:
    """Returns the figures of one case."""
    case = arms.case
    num_examples = case.num_turns * case.turn_examples
    num_tokens = sum(_in_child(arms.turn_tokens))
    figures: dict[str, Any] = {
        "examples": num_examples,
        "tokens_per_example": round(num_tokens / num_examples),
        "fit": asdict(_in_child(arms.fit)),
    }
    chosen: dict[str, Arm] = {f"ours, batch {n}": partial(arms.ours, n) for n in case.batch_sizes}
    if has_trl:
        costs = _in_child(arms.screen_trl)
        setting = next(iter(costs))
        figures["setting"] = str(setting)
        figures["screened_ms"] = {str(each): round(1000 * s) for each, s in costs.items()}
        chosen[TRL] = partial(arms.trl, setting)
        if not case.is_large:  # in a large model, the head is a small part
            chosen[TRL_AS_ON_GPU] = partial(arms.trl_as_on_gpu, setting)
        chosen[PRODUCTS] = arms.products
    figures["arms"] = {}
    for group in [{name: arm} for name, arm in chosen.items()] if case.is_large else [chosen]:
        figures["arms"] |= _take_turns(group, case.num_turns)
    return figures | machine()


def _take_turns(arms: Mapping[str, Arm], num_turns: int) -> dict[str, dict[str, Any]]:
    """Lets one arm work at a time, and returns the CPU time of its turns and its peak memory."""
    with ExitStack() as stack:
        pipes = {}
        for name, arm in arms.items():
            pipes[name] = stack.enter_context(_child(partial(_work_in_turns, arm)))
            _receive(pipes[name])  # it has warmed up
        turns_s: dict[str, list[float]] = {name: [] for name in arms}
        for _ in range(num_turns):
            for name, pipe in pipes.items():
                turns_s[name].append(round(_ask(pipe), 3))
        return {name: {"turns_s": turns_s[name], "peak_mb": _ask(pipes[name])} for name in arms}


def _work_in_turns(arm: Arm, pipe: Connection) -> None:
    def report_and_wait(spent_s: float) -> None:
        pipe.send(spent_s)
        pipe.recv()

    arm(report_and_wait)
    peak_kib = int(Path("/proc/self/status").read_text().split("VmHWM:")[1].split()[0])
    pipe.send(round(peak_kib * 1024e-6))


def _in_child[T](function: Callable[[], T]) -> T:
    """Calls it in a child, so that what it allocates is not part of every later arm's memory."""
    with _child(lambda pipe: pipe.send(function())) as pipe:
        result: T = _receive(pipe)
        return result


@contextmanager
def _child(work: Callable[[Connection], None]) -> Iterator[Connection]:
    ours, theirs = multiprocessing.Pipe()
    process = multiprocessing.get_context("fork").Process(target=work, args=(theirs,))
    with theirs:
        process.start()
    try:
        yield ours
    finally:
        process.kill()
        process.join()
        ours.close()


def _ask(pipe: Connection) -> Any:
    pipe.send(None)
    return _receive(pipe)


def _receive(pipe: Connection) -> Any:
    """Returns the child's next answer. Raises EOFError if it has failed or was killed."""
    if not pipe.poll(TIMEOUT_S):
        raise TimeoutError(f"an arm has not answered within {TIMEOUT_S:.0f} s")
    return pipe.recv()


def _arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    small = [name for name, case in CASES.items() if not case.is_large]
    parser.add_argument("folder", type=Path)
    parser.add_argument("cases", nargs="*", default=small, metavar="CASE")
    parser.add_argument("--precision", choices=("float32", "bf16"), default="float32")
    parser.add_argument("--turns", type=int, help="how many to time (default: by the case)")
    parser.add_argument("--only-ours", action="store_true", help="to compare two commits")
    parser.add_argument("--output", type=Path, default=RESULTS, metavar="DIR", help="for results")
    options = parser.parse_args()
    if unknown := sorted(set(options.cases) - CASES.keys()):
        parser.error(f"there is no case {', '.join(unknown)}; choose from {', '.join(CASES)}")
    return options


def main() -> None:
    options = _arguments()
    quiet_libraries()
    datasets.disable_progress_bars()
    torch.set_num_threads(1)
    path = options.output / "step_cost"
    for name in options.cases:
        part = f"{name}, {options.precision}" + (", only ours" if options.only_ours else "")
        if part in read_json(path):
            continue
        case = replace(CASES[name], num_turns=options.turns or CASES[name].num_turns)
        with TemporaryDirectory(prefix="p2pdiloco-benchmark-") as scratch:
            spec = _in_child(partial(case.build, options.folder, Path(scratch)))
            arms = Arms(case, spec, Path(scratch), options.precision)
            figures = measure(arms, has_trl=not options.only_ours)
        stored = read_json(path) | {part: figures}
        write(path, stored, report(stored), {"spec": spec}, part)


if __name__ == "__main__":
    main()

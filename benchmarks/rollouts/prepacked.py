"""How much faster does the engine decode a few sequences with prepacked weights?

    python -m benchmarks.rollouts.prepacked

Two engines hold SmolLM2-135M-Instruct in float32 with the default adapter, as the workers of a
run do, on one thread. One of them prepacks, if its own timing says so. They take turns
pass by pass, and alternate in going first.

A group of 1, 2, 4 or 8 sequences continues a prompt of Python source, at temperature 1 and without
drafts. The prompt is prefilled beforehand, and timed apart. The metric is tokens per second of
process time, with sampling. The goal is a ratio of 1.25 for 2 to 8 sequences, with the same tokens.
"""

import argparse
import copy
import random
import time
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from statistics import fmean

import psutil
import torch

from benchmarks.harness.reporting import RESULTS, machine, table, write
from benchmarks.rollouts.model_and_text import MODEL, load, source_text
from p2pdiloco.models.adapters import add_adapter
from p2pdiloco.rollout.engine import Engine, Limits
from p2pdiloco.rollout.request import Request
from p2pdiloco.rollout.sampling import Sampling
from p2pdiloco.spec import AdapterSpec

LOADS = (1, 2, 4, 8)
LIMITS = Limits(cache_bytes=1 << 30, prepacked_bytes=1 << 33)
COLUMNS = ("prompt tokens", "sequences", "plain", "prepacked", "ratio", "same tokens")


@dataclass
class Arm:
    """An engine, with the times and tokens of one group of requests."""

    engine: Engine
    passes_s: dict[int, list[float]] = field(default_factory=lambda: defaultdict(list))
    """The times of the passes, by the number of sequences that got a token."""
    answers: dict[str, list[int]] = field(default_factory=lambda: defaultdict(list))

    def step(self) -> None:
        started = time.process_time()
        progress = self.engine.step()
        self.passes_s[len(progress)].append(time.process_time() - started)
        for added in progress:
            self.answers[added.id] += [token.token for token in added.tokens]


def generate_in_turns(
    engines: Sequence[Engine], prompt: Sequence[int], num_sequences: int, num_tokens: int
) -> list[Arm]:
    for name in map(str, range(num_sequences)):
        request = Request(
            id=name,
            trajectory=f"{name} of {num_sequences}",
            prompt=tuple(prompt),
            num_tokens_max=num_tokens,
            sampling=Sampling(),
        )
        for engine in engines:
            engine.submit(request)
    arms = [Arm(engine) for engine in engines]
    order = list(arms)
    while any(engine.has_work for engine in engines):
        for arm in order:
            arm.step()
        order.reverse()
    return arms


def measure(
    engines: Sequence[Engine], prompt: Sequence[int], num_tokens: int
) -> list[list[object]]:
    """Returns the table's rows for one prompt."""
    arms = generate_in_turns(engines, prompt, num_sequences=1, num_tokens=1)
    rates = [len(prompt) / sum(map(sum, arm.passes_s.values())) for arm in arms]
    rows = [[len(prompt), "prefill", *_compared(arms, rates)]]
    for num_sequences in LOADS:
        arms = generate_in_turns(engines, prompt, num_sequences, num_tokens)
        # Only passes with all sequences count, except the first, which also fills their rows.
        rates = [num_sequences / fmean(arm.passes_s[num_sequences][1:]) for arm in arms]
        rows.append([len(prompt), num_sequences, *_compared(arms, rates)])
    return rows


def _compared(arms: Sequence[Arm], rates: Sequence[float]) -> list[object]:
    plain, prepacked = rates
    is_same = arms[0].answers == arms[1].answers
    return [round(plain, 1), round(prepacked, 1), round(prepacked / plain, 2), is_same]


def _arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--model", default=MODEL)
    parser.add_argument("--prompt-tokens", type=int, nargs="+", default=[128, 1024])
    parser.add_argument("--answer-tokens", type=int, default=32)
    parser.add_argument("--output", type=Path, default=RESULTS, metavar="DIR", help="for results")
    return parser.parse_args()


def main() -> None:
    options = _arguments()
    torch.set_num_threads(1)
    model, prompter = load(options.model)
    add_adapter(model, AdapterSpec(), seed=0)
    models = copy.deepcopy(model), model
    engines = [Engine(each, LIMITS, time.process_time) for each in models]

    bytes_before = psutil.Process().memory_info().rss
    started = time.process_time()
    outcome = engines[1].prepack(time.thread_time)
    packing_s = round(time.process_time() - started, 1)
    added_bytes = psutil.Process().memory_info().rss - bytes_before

    rng = random.Random(0)
    rows = []
    for length in options.prompt_tokens:
        prompt = prompter.text_prompt(source_text(rng, 8 * length))[:length]
        rows += measure(engines, prompt, options.answer_tokens)
    head = (
        f"Tokens per CPU second of {options.model} with LoRA, on one thread. At the start,"
        f" {outcome}. That took {packing_s} s, and the process grew by {added_bytes / 1e6:.0f} MB."
    )
    start = {"outcome": outcome, "seconds": packing_s, "added_bytes": added_bytes}
    result = {"machine": machine(), "prepacking": start, "columns": COLUMNS, "rows": rows}
    report = f"{head}\n\n{table(COLUMNS, rows)}"
    write(options.output / "rollout_prepacked", result, report, {"options": options})


if __name__ == "__main__":
    main()

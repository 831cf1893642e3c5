"""Placement of turns at high load, on real engines with an instruct model and long trajectories.

    python -m benchmarks.placement.pretrained [--load 16] [--seeds 3]

As `real.py`, but with the lengths of the simulated benchmark undivided, and with source code as
tool results in the model's chat format. Answers have the workload's lengths, whatever the model
writes. A finished run is stored and not repeated.
"""

import argparse
import itertools
import random
import time
from statistics import geometric_mean

import torch

from benchmarks.harness.reporting import RESULTS, machine, table, write
from benchmarks.placement.real import NUM_REPLICAS, Run, Runs, Setting
from benchmarks.placement.replica import RealReplica, Texts, calibrated_engine, scaled
from benchmarks.placement.world import (
    BASELINE,
    GROUP_SIZE,
    POLICIES,
    REPORT_S,
    Workload,
    World,
    agentic,
)
from benchmarks.rollouts.review import MODEL, load, source_text
from p2pdiloco.data.records import Message
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.rollout.prompting import Prompter

OUTPUT = RESULTS / "placement_pretrained"
OURS = "swarm"
LENGTH_MAX = 8192
CACHED_TRAJECTORIES = 4
"""Of the longest; too few for all that a replica's trajectories would reuse."""
RTT_S = 0.02
_CLOSING_TOKENS = 8
"""What a shortened message keeps of its end: the tokens that open the model's turn."""


class ChatTexts(Texts):
    def __init__(self, workload: Workload, prompter: Prompter) -> None:
        super().__init__(workload)
        self._prompter = prompter

    def opening(self, rng: random.Random, num_tokens: int) -> list[int]:
        user: Message = {"role": "user", "content": f"Review:\n{source_text(rng, 8 * num_tokens)}"}
        return _shortened(self._prompter.chat_prompt([user]), num_tokens)

    def observation(self, rng: random.Random, num_tokens: int) -> list[int]:
        before: list[Message] = [{"role": role, "content": "."} for role in ("user", "assistant")]
        result: Message = {"role": "tool", "content": source_text(rng, 8 * num_tokens)}
        tokens = self._prompter.chat_continuation(before, [result], (), has_end_token=False)
        return _shortened(tokens, num_tokens)


def _shortened(tokens: list[int], length: int) -> list[int]:
    num_closing = min(length, _CLOSING_TOKENS)
    return tokens[: length - num_closing] + tokens[-num_closing:]


def run(setting: Setting, divisor: int) -> Run:
    model, prompter = load(setting.model)
    length_max = LENGTH_MAX // divisor
    num_groups = max(1, setting.load * NUM_REPLICAS // GROUP_SIZE)
    workload = scaled(agentic(num_groups, GROUP_SIZE, setting.seed), divisor, length_max)
    texts, started = ChatTexts(workload, prompter), time.process_time()
    replicas = {
        PeerId(f"r{index}"): RealReplica(
            calibrated_engine(model, CACHED_TRAJECTORIES * length_max, drafts=False),
            texts,
            RTT_S,
            length_max,
        )
        for index in range(NUM_REPLICAS)
    }
    outcome = World(workload, replicas, POLICIES[setting.policy], report_s=REPORT_S).run()
    return Run(outcome, texts.digest, time.process_time() - started, 0, 0)


def report(runs: Runs, pairs: list[tuple[Setting, Setting]]) -> str:
    outcomes = [(runs.of(theirs).outcome, runs.of(ours).outcome) for theirs, ours in pairs]
    ratios = [ours.throughput / theirs.throughput for theirs, ours in outcomes]
    rows = [
        [seed, *(f"{o.throughput:.1f} ({o.hit_rate:.2f})" for o in pair), f"{ratios[seed]:.2f}"]
        for seed, pair in enumerate(outcomes)
    ]
    first = pairs[0][0]
    return (
        f"# Placement of turns with {first.model}\n\nCommand: `python -m"
        f" benchmarks.placement.pretrained`. {first.load} trajectories per replica. Generated"
        " tokens per second, and in brackets the cached share of prompt tokens. Both policies"
        f" gave the same tokens.\n\n{table(['seed', BASELINE, OURS, 'ratio'], rows)}\n\n"
        f"Geometric mean: {geometric_mean(ratios):.2f}."
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--model", default=MODEL)
    parser.add_argument("--load", type=int, default=16, help="trajectories per replica")
    parser.add_argument("--seeds", type=int, default=3)
    given = parser.parse_args()
    torch.set_num_threads(1)
    runs, pairs = Runs(OUTPUT.with_suffix(".json")), []
    for seed in range(given.seeds):
        theirs, ours = (Setting(given.model, given.load, p, False, seed) for p in (BASELINE, OURS))
        for setting in itertools.filterfalse(runs.has, (theirs, ours)):
            runs.add(setting, run(setting, divisor=1))
        pairs.append((theirs, ours))
        write(OUTPUT, {"machine": machine(), "runs": runs.json()}, report(runs, pairs))


if __name__ == "__main__":
    main()

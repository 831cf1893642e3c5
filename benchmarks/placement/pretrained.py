"""Placement of turns at high load, on real engines with an instruct model and long trajectories.

    python -m benchmarks.placement.pretrained [--load 6] [--seeds 3]

As `real.py`, but with source code as tool results in the model's chat format. To keep it affordable
on a CPU there are two replicas with small caches, and answers are as short as tool calls, whatever
the model writes. A finished run is stored and not repeated.
"""

import argparse
import itertools
import random
import time
from statistics import geometric_mean

import torch

from benchmarks.harness.placement.world import BASELINE, POLICIES, REPORT_S, Turn, Workload, World
from benchmarks.harness.reporting import RESULTS, machine, table, write_json, write_report
from benchmarks.placement.real import Run, Runs, Setting
from benchmarks.placement.replica import RealReplica, Texts, calibrated_engine
from benchmarks.rollouts.review import MODEL, load, source_text
from p2pdiloco.data.records import Message
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.rollout.prompting import Prompter
from p2pdiloco.tasks.rl.dispatch.turns import Step

OUTPUT = RESULTS / "placement_pretrained"
OURS = "swarm"
NUM_REPLICAS, GROUP_SIZE, NUM_TURNS = 2, 4, 6
PROMPT_TOKENS, ANSWER_TOKENS, RESULT_TOKENS = (950, 1100), (6, 18), (200, 240)
"""Drawn uniformly, so that a trajectory ends at 2,000 tokens or more."""
LENGTH_MAX = 2432
CACHED_TRAJECTORIES = 3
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


def tool_use(num_groups: int, seed: int) -> Workload:
    rng = random.Random(seed)

    def turn() -> Turn:
        act_s = 1.5 * rng.lognormvariate(0, 0.8)
        return Turn(rng.randint(*ANSWER_TOKENS), rng.randint(*RESULT_TOKENS), act_s)

    prompts = tuple(rng.randint(*PROMPT_TOKENS) for _ in range(num_groups))
    turns = [[turn() for _ in range(NUM_TURNS)] for _ in range(num_groups * GROUP_SIZE)]
    return Workload(Step(number=0, prompt_tokens=prompts, group_size=GROUP_SIZE), turns)


def run(setting: Setting) -> Run:
    model, prompter = load(setting.model)
    workload = tool_use(max(1, setting.load * NUM_REPLICAS // GROUP_SIZE), setting.seed)
    texts, started = ChatTexts(workload, prompter), time.process_time()
    replicas = {
        PeerId(f"r{index}"): RealReplica(
            calibrated_engine(model, CACHED_TRAJECTORIES * LENGTH_MAX, drafts=False),
            texts,
            RTT_S,
            LENGTH_MAX,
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
        f" benchmarks.placement.pretrained`. {NUM_REPLICAS} replicas have {first.load}"
        f" trajectories each, and cache for {CACHED_TRAJECTORIES}. A trajectory has {NUM_TURNS}"
        " turns and ends at 2,000 to 2,400 tokens. The table has generated"
        " tokens per second, and in brackets the cached share of prompt tokens. Both policies"
        f" gave the same tokens.\n\n{table(['seed', BASELINE, OURS, 'ratio'], rows)}\n\n"
        f"Geometric mean: {geometric_mean(ratios):.2f}."
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--model", default=MODEL)
    parser.add_argument("--load", type=int, default=6, help="trajectories per replica")
    parser.add_argument("--seeds", type=int, default=3)
    given = parser.parse_args()
    torch.set_num_threads(1)
    runs, pairs = Runs(OUTPUT.with_suffix(".json")), []
    for seed in range(given.seeds):
        theirs, ours = (Setting(given.model, given.load, p, False, seed) for p in (BASELINE, OURS))
        for setting in itertools.filterfalse(runs.has, (theirs, ours)):
            runs.add(setting, run(setting))
            sizes = {"replicas": NUM_REPLICAS, "cached_trajectories": CACHED_TRAJECTORIES}
            figures = {"machine": machine(), "runs": runs.json()}
            write_json(OUTPUT, figures, {"run": setting, **sizes}, setting.key)
        pairs.append((theirs, ours))
        write_report(OUTPUT, report(runs, pairs))


if __name__ == "__main__":
    main()

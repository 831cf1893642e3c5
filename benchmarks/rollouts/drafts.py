"""What drafts bring an instruct model at low load, on long trajectories with tools.

    python -m benchmarks.rollouts.drafts [--workloads agent review] [--seeds 3] [--group-size 2]
    python -m benchmarks.rollouts.drafts --length 8000 --group-size 1

One group plays on two engines, one with drafts and one without. They take steps in turns, so a
machine that changes its speed affects both alike. The drafter starts empty, as in the first step of
a run. Both engines must give the same tokens. Stored runs are not repeated.

    agent    `coding_agent.py`: the model, with a LoRA adapter, calls the tools itself
    review   `review.py`: the unmodified model writes prose and code about scripted tool results

With `--length`, more turns of the same kind follow, each about another function, until a trajectory
has so many tokens. The cache then has room for each row and its prefix, as a worker's has.
"""

import argparse
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from statistics import fmean, geometric_mean
from typing import Any

import torch
from transformers import PreTrainedModel

from benchmarks.harness.reporting import RESULTS, machine, read_json, table, write
from benchmarks.rollouts.agent_policy import load_agent
from benchmarks.rollouts.coding_agent import Renames
from benchmarks.rollouts.review import LIMITS, MODEL, Reviews, load, rules_of
from p2pdiloco.rollout.engine import Engine, Limits
from p2pdiloco.rollout.prompting import Prompter
from p2pdiloco.rollout.request import Token
from p2pdiloco.rollout.suffix import SuffixDrafter
from p2pdiloco.tasks.rl import conversation
from p2pdiloco.tasks.rl.checks import RolloutConfig
from p2pdiloco.tasks.rl.environments import Task

OUTPUT = RESULTS / "rollout_drafts"
KINDS = ("prefill", "decode")
WORKLOADS = ("agent", "review")
REVIEW_LIMITS = conversation.Limits(turns_max=4, answer_tokens_max=64, tokens_max=4096)
LONG_AGENT, LONG_REVIEW = Renames(num_edits=44), Reviews(num_turns=36)
"""Enough turns for the model's 8,192 positions."""
LONG_CACHE_BYTES = 1 << 30
"""For each trajectory: 23,000 tokens of SmolLM2-135M."""


@dataclass(slots=True)
class Player:
    """A group on one engine."""

    engine: Engine
    conversations: list[conversation.Conversation]
    num_tokens: int = 0
    seconds: dict[str, float] = field(default_factory=lambda: dict.fromkeys(KINDS, 0.0))

    def steps(self) -> Iterator[bool]:
        by_id = {self._submit(each): each for each in self.conversations}
        answers: dict[str, list[Token]] = {}
        while self.engine.has_work:
            kind = self._next_kind()
            started = time.process_time()
            added = self.engine.step()
            self.seconds[kind] += time.process_time() - started
            for progress in added:
                self.num_tokens += len(progress.tokens)
                answers.setdefault(progress.id, []).extend(progress.tokens)
                if progress.finish is not None:
                    playing = by_id[progress.id]
                    playing.answered(answers[progress.id])
                    spent = f"{self.engine.num_held} accepted, s: {_seconds(self.seconds)}"
                    print(f"{len(playing.tokens)} tokens, {spent}", file=sys.stderr)
                    if playing.episode is None:
                        by_id[self._submit(playing)] = playing
            yield True

    def _submit(self, playing: conversation.Conversation) -> str:
        self.engine.submit(playing.request())
        return playing.request().id

    def _next_kind(self) -> str:
        scheduler = self.engine.scheduler
        has_prompts = scheduler.waiting or any(r.num_pending > 1 for r in scheduler.running)
        return "prefill" if has_prompts else "decode"


def compare(
    loader: Callable[[], tuple[PreTrainedModel, Prompter]],
    rules_for: Callable[[Prompter], RolloutConfig],
    engine_for: Callable[..., Engine],
    group_size: int,
) -> dict[str, Any]:
    players = []
    for drafter in (None, SuffixDrafter()):
        model, prompter = loader()
        rules = rules_for(prompter)
        engine = engine_for(model, drafter=drafter)
        engine.calibrate()
        players.append(Player(engine, [rules.conversation(i) for i in range(group_size)]))
    playing = [(player, player.steps()) for player in players]
    while playing:
        playing.sort(key=lambda pair: (pair[0].num_tokens, sum(pair[0].seconds.values())))
        if not next(playing[0][1], False):
            del playing[0]
    plain, drafting = players
    tokens = [[each.tokens for each in player.conversations] for player in players]
    print(*map(rules.tokenizer.decode, tokens[0]), sep="\n\n", file=sys.stderr)
    assert tokens[0] == tokens[1], "drafts changed the tokens"
    assert not any(each.failure for each in plain.conversations), "the dialogue failed"
    return {
        "machine": machine(),
        "lengths": [len(each) for each in tokens[0]],
        "reward": fmean(each.episode.reward for each in plain.conversations if each.episode),
        "generated": plain.num_tokens,
        "plain_s": plain.seconds,
        "drafting_s": drafting.seconds,
        "drafted": drafting.engine.num_drafted,
        "held": drafting.engine.num_held,
    }


def report(result: dict[str, Any]) -> str:
    head = (
        "# Drafts on long trajectories\n\nCommand: `python -m benchmarks.rollouts.drafts`. CPU time"
        " on one thread, in float32. Both engines gave the same tokens. A step counts as prefill if"
        " it has prompt tokens. The agent's"
        " reward is the share of its edits that are exactly right, which is 0 by chance. Edits"
        " beyond the limit of tokens count as wrong."
    )
    parts = [head]
    columns = ["seed", "lengths", "reward", "generated", "accepted of drafted"]
    columns += ["s without drafts: prefill, decode", "s with drafts", "speedup"]
    for setting, runs in result.items():
        rows = [
            [
                seed,
                ", ".join(map(str, run["lengths"])),
                f"{run['reward']:.2f}" if setting.startswith("agent") else "",
                run["generated"],
                f"{run['held']} of {run['drafted']}",
                _seconds(run["plain_s"]),
                _seconds(run["drafting_s"]),
                f"{_speedup(run):.2f}",
            ]
            for seed, run in runs.items()
        ]
        mean = geometric_mean(map(_speedup, runs.values()))
        parts += [f"## {setting}", table(columns, rows), f"Geometric mean: {mean:.2f}."]
    return "\n\n".join(parts)


def _seconds(by_kind: dict[str, float]) -> str:
    return ", ".join(f"{by_kind[kind]:.1f}" for kind in KINDS)


def _speedup(run: dict[str, Any]) -> float:
    return float(sum(run["plain_s"].values()) / sum(run["drafting_s"].values()))


def _run(given: argparse.Namespace, workload: str, seed: int, adapter: Path) -> dict[str, Any]:
    rules_for = partial(
        rules_of, given.model, seed=seed, group_size=given.group_size, temperature=given.temperature
    )
    task: Task
    if workload == "agent":
        loader, limits = partial(load_agent, given.model, adapter), LIMITS
        task = LONG_AGENT if given.length else Renames()
    else:
        loader, limits = partial(load, given.model), REVIEW_LIMITS
        task = LONG_REVIEW if given.length else Reviews()
    room = Limits(num_rows_max=given.group_size)
    if given.length:
        limits = replace(limits, turns_max=given.length, tokens_max=given.length)
        room = replace(room, cache_bytes=given.group_size * LONG_CACHE_BYTES)
    engine_for = partial(Engine, limits=room, clock=time.process_time)
    rules = partial(rules_for, task=task, limits=limits)
    return compare(loader, rules, engine_for, given.group_size)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--model", default=MODEL)
    parser.add_argument("--workloads", nargs="+", choices=WORKLOADS, default=WORKLOADS)
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--temperature", type=float, default=1.0)
    parser.add_argument("--group-size", type=int, default=2)
    parser.add_argument("--length", type=int, metavar="TOKENS", help="of each trajectory")
    parser.add_argument("--adapter", type=Path, metavar="FILE", help="keeps the agent's adapter")
    given = parser.parse_args()
    torch.set_num_threads(1)
    result = read_json(OUTPUT)
    setting = f"{given.model}, {given.group_size} at once, temperature {given.temperature:g}"
    setting += f", {given.length} tokens" if given.length else ""
    with tempfile.TemporaryDirectory(prefix="p2pdiloco-benchmark-") as directory:
        adapter = given.adapter or Path(directory) / "adapter.safetensors"
        for workload in given.workloads:
            runs = result.setdefault(f"{workload}: {setting}", {})
            for seed in range(given.seeds):
                if str(seed) not in runs:
                    runs[str(seed)] = _run(given, workload, seed, adapter)
                    part = f"{workload}: {setting}, seed {seed}"
                    write(OUTPUT, result, report(result), {"options": given}, part)


if __name__ == "__main__":
    main()

"""What a LoRA adapter costs the engine, on the short turns of an RL step with an instruct model.

python -m benchmarks.rollouts.short_turns [MODEL]
"""

import random
import sys
import time
from collections.abc import Callable

import torch

from benchmarks.harness.reporting import RESULTS, machine, table, write
from benchmarks.rollouts.review import MODEL, load, source_text
from p2pdiloco.models.adapters import add_adapter
from p2pdiloco.models.presets import trained_parameters
from p2pdiloco.rollout.engine import Engine, Limits
from p2pdiloco.rollout.request import Request
from p2pdiloco.rollout.sampling import Sampling
from p2pdiloco.spec import AdapterSpec

OUTPUT = RESULTS / "rollout_short_turns"
NUM_GROUPS, GROUP_SIZE, PROMPT_TOKENS, ANSWER_TOKENS = 4, 8, 60, 6


def measure(source: str, *, has_adapter: bool) -> tuple[dict[str, float], list[int]]:
    """CPU seconds by phase, and all tokens. The adapter is new, so it changes none."""
    model, prompter = load(source)
    if has_adapter:
        add_adapter(model, AdapterSpec(rank=16), seed=0)
    weights = trained_parameters(model)
    started = time.process_time()
    engine = Engine(model, Limits(num_rows_max=NUM_GROUPS * GROUP_SIZE), time.process_time)
    engine.swap(weights, 0)
    seconds = {"start": time.process_time() - started, "calibration": _timed(engine.calibrate)}
    seconds["swap"] = _timed(lambda: engine.swap(weights, 1))
    for index in range(NUM_GROUPS * GROUP_SIZE):
        text = source_text(random.Random(index // GROUP_SIZE), 10 * PROMPT_TOKENS)
        prompt = tuple(prompter.text_prompt(text)[:PROMPT_TOKENS])
        name = str(index)
        engine.submit(
            Request(
                id=name,
                trajectory=name,
                prompt=prompt,
                num_tokens_max=ANSWER_TOKENS,
                sampling=Sampling(),
            )
        )
    tokens = []
    while engine.has_work:
        tokens += [token.token for progress in engine.step() for token in progress.tokens]
    return seconds | {"step": engine.busy_s}, tokens


def _timed(work: Callable[[], None]) -> float:
    started = time.process_time()
    work()
    return time.process_time() - started


def main(source: str = MODEL) -> None:
    torch.set_num_threads(1)
    plain, plain_tokens = measure(source, has_adapter=False)
    adapted, tokens = measure(source, has_adapter=True)
    assert tokens == plain_tokens, "the adapter changed the tokens"
    head = (
        f"# Short turns\n\nCommand: `python -m benchmarks.rollouts.short_turns`. CPU seconds of"
        f" {source} on one thread. A step has {NUM_GROUPS} groups of {GROUP_SIZE}, prompts of"
        f" {PROMPT_TOKENS} tokens and answers of {ANSWER_TOKENS}."
    )
    rows = [[phase, f"{plain[phase]:.2f}", f"{adapted[phase]:.2f}"] for phase in plain]
    result = {"machine": machine(), "plain": plain, "adapted": adapted}
    write(OUTPUT, result, f"{head}\n\n{table(['', 'no adapter', 'LoRA, rank 16'], rows)}")


if __name__ == "__main__":
    main(*sys.argv[1:])

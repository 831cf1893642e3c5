"""Prompts that are answered together get the answers that each would get alone."""

import math

import pytest
import torch
from costly_cases import exhaustive_but

from benchmarks.harness.families import FAMILIES, Family
from p2pdiloco.learn.evaluate import greedy_tokens

PROMPTS, LIMITS = [[5, 9, 4, 7, 8, 3, 11, 12], [6, 7], [9, 8, 20]], [2, 7, 7]
KINDS = FAMILIES | {
    "gpt2": Family("learnt positions", "gpt2", {"max_position_embeddings": 10}),
    "rwkv": Family("no mask", "rwkv"),
}
QUICK = KINDS.keys() - {"qwen4_text", "qwen4_moe_text", "lfm3"}


@pytest.mark.parametrize("kind", exhaustive_but(KINDS, *QUICK))
def test_a_batch_changes_no_answer(kind: str) -> None:
    model = KINDS[kind].model(initializer_range=0.2, mamba_chunk_size=8).eval()
    model.generation_config.eos_token_id = None
    alone = [
        model.generate(torch.tensor([prompt]), max_new_tokens=limit)[0, len(prompt) :].tolist()
        for prompt, limit in zip(PROMPTS, LIMITS, strict=True)
    ]
    end = alone[2][4]
    expected = [(each[: each.index(end)], False) if end in each else (each, True) for each in alone]
    assert greedy_tokens(model, PROMPTS, LIMITS, [end], math.inf) == expected


def test_all_answers_take_the_passes_of_the_longest() -> None:
    model, passes = FAMILIES["llama"].model(eos_token_id=None), list[object]()
    model.register_forward_hook(lambda *call: passes.append(call))
    greedy_tokens(model, PROMPTS, LIMITS, (), math.inf)
    assert len(passes) == max(LIMITS)


def test_prompts_that_do_not_fit_together_are_answered_one_by_one() -> None:
    def refuse_batches(_layer: object, inputs: tuple[torch.Tensor]) -> None:
        if len(inputs[0]) > 1:
            raise torch.OutOfMemoryError

    model = FAMILIES["llama"].model(initializer_range=0.2, eos_token_id=None)
    expected = greedy_tokens(model, PROMPTS, LIMITS, (), math.inf)
    model.model.norm.register_forward_pre_hook(refuse_batches)
    assert greedy_tokens(model, PROMPTS, LIMITS, (), math.inf) == expected

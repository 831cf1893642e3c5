"""One teacher-forced pass counts the answers that greedy decoding would write."""

import numpy as np
import pytest
import torch
from transformers import LlamaConfig, LlamaForCausalLM

from p2pdiloco.data.records import Example
from p2pdiloco.learn import cross_entropy
from p2pdiloco.learn.evaluate import example_losses, greedy_tokens
from p2pdiloco.learn.exact_match import loss_and_matches

VOCABULARY = 50


@pytest.mark.slow
@pytest.mark.parametrize("pass_tokens", [1, 40, 1000])
@pytest.mark.parametrize("head", ["whole", "chunked", "streamed", "unknown"])
def test_only_what_greedy_decoding_writes_is_a_match(
    head: str, pass_tokens: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    if head == "chunked":
        monkeypatch.setattr(cross_entropy, "LOGIT_CHUNK_VALUES", 2 * VOCABULARY)
    if head == "streamed":
        monkeypatch.setattr(cross_entropy, "BLOCK_TOKENS", 16)
    if head == "unknown":
        monkeypatch.setattr(cross_entropy, "_probe", lambda *_: None)
    torch.manual_seed(0)
    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_attention_heads": 2}
    config = LlamaConfig(vocab_size=VOCABULARY, num_hidden_layers=1, eos_token_id=None, **sizes)
    model, right, wrong = LlamaForCausalLM(config).requires_grad_(False), [], []
    for length in (4, 1, 3):
        prompt = list(range(5, 5 + 2 * length))
        tokens = np.array(prompt + greedy_tokens(model, [prompt], [length], (), 600)[0][0])
        places = np.arange(len(tokens))
        is_target = places >= len(prompt)
        right.append(Example(tokens, is_target))
        wrong += [
            Example((tokens + (places == at)) % VOCABULARY, is_target) for at in places[is_target]
        ]
    graded = loss_and_matches(model, wrong + right, pass_tokens)
    assert [each.is_match for each in graded] == [False] * len(wrong) + [True] * 3
    assert [each.loss for each in graded] == [
        pytest.approx(each, rel=1e-5) for each in example_losses(model, wrong + right)
    ]
    assert not any(each.is_match for each in loss_and_matches(model, wrong, pass_tokens))

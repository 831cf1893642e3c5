"""An engine on the device reports the log-probabilities that a CPU computes for its tokens."""

from statistics import fmean

import pytest
import torch
from costly_cases import exhaustive_but
from rl_builders import RULES
from rollout_builders import small_model
from transformers import PreTrainedModel

from benchmarks.harness.families import FAMILIES
from p2pdiloco.rollout.backend import Backend
from p2pdiloco.rollout.engine import Engine, Limits
from p2pdiloco.rollout.engines import explain_fallback, open_engine
from p2pdiloco.rollout.model_check import plain_logprobs
from p2pdiloco.tasks.rl.playing import play_step


def mean_error(engine: Backend, model: PreTrainedModel) -> float:
    errors = []
    for episode in play_step(engine, RULES):
        right = plain_logprobs(model, episode.tokens, RULES.policy.temperature)
        errors += [abs(logprob - right[place - 1]) for place, logprob, _ in episode.chosen()]
    return fmean(errors)


@pytest.mark.slow
def test_the_engine_generates_in_bf16(device: str) -> None:
    engine = Engine(torch.nn.Module.to(small_model(), device, torch.bfloat16), Limits(), float)
    assert mean_error(engine, small_model()) < 0.1 < mean_error(engine, small_model(seed=1))


@pytest.mark.slow
@pytest.mark.parametrize("kind", exhaustive_but(["qwen4_text", "lfm3", "gpt_oss"], "lfm3"))
def test_the_fallback_generates_in_bf16(kind: str, device: str) -> None:
    on_device = torch.nn.Module.to(FAMILIES[kind].model(), device, torch.bfloat16)
    engine = open_engine(on_device, Limits(), float)
    assert "without drafts" in str(explain_fallback(engine))
    assert mean_error(engine, FAMILIES[kind].model().eval()) < 0.1

"""Tolerant rollouts need no float64, and the device and the CPU believe each other's."""

from dataclasses import replace
from functools import partial

import pytest
import torch
from costly_cases import exhaustive_but
from rl_builders import RULES
from rollout_builders import small_model

from benchmarks.harness.families import FAMILIES
from p2pdiloco.rollout.engine import Engine, Limits
from p2pdiloco.rollout.engines import explain_fallback, open_engine
from p2pdiloco.rollout.verify import logits_in_chunks
from p2pdiloco.tasks.rl.local_rollout import play_step
from p2pdiloco.tasks.rl.replay import weigh

TOLERANT = replace(RULES, is_tolerant=True)


@pytest.mark.slow
def test_bf16_on_the_device_generates_and_verifies(device: str) -> None:
    models = torch.nn.Module.to(small_model(), device, torch.bfloat16), small_model()
    there, here = (Engine(model, Limits(), lambda: 0.0, is_exact=False) for model in models)
    for worker, verifier in (there, here), (here, there):
        for episode in play_step(worker, TOLERANT):
            assert weigh(episode, TOLERANT, 0, verifier.model, verifier.logits)[0] is None
            other_noise = replace(episode, trajectory=episode.trajectory + 1)
            assert weigh(other_noise, TOLERANT, 0, verifier.model, verifier.logits)[0]


@pytest.mark.slow
@pytest.mark.parametrize("kind", exhaustive_but(["qwen4_text", "lfm3", "gpt_oss"], "lfm3"))
def test_the_fallback_generates_on_the_device_what_a_cpu_verifies(kind: str, device: str) -> None:
    model = FAMILIES[kind].model().eval()
    on_device = torch.nn.Module.to(FAMILIES[kind].model(), device, torch.bfloat16)
    engine = open_engine(on_device, Limits(), lambda: 0.0, is_exact=False)
    assert "without drafts" in str(explain_fallback(engine))
    for episode in play_step(engine, TOLERANT):
        assert weigh(episode, TOLERANT, 0, model, partial(logits_in_chunks, model))[0] is None

"""Tolerant rollouts need no float64, and the device and the CPU believe each other's."""

from dataclasses import replace

import pytest
import torch
from rl_builders import RULES
from rollout_builders import small_model

from p2pdiloco.rollout.engine import Engine, Limits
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

import torch
from rollout_builders import VOCABULARY
from transformers import MixtralConfig, MixtralForCausalLM, PreTrainedModel

from p2pdiloco.rollout.model_check import RouterTies, plain_logits


@torch.no_grad()
def mixture(tilt: float | None = None) -> PreTrainedModel:
    """With `tilt`, the routers score both experts alike but for so small a difference."""
    config = MixtralConfig(
        vocab_size=VOCABULARY,
        hidden_size=32,
        intermediate_size=32,
        num_hidden_layers=1,
        num_attention_heads=2,
        num_key_value_heads=2,
        num_local_experts=2,
        num_experts_per_tok=1,
        initializer_range=0.2,
    )
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)
        model = MixtralForCausalLM(config).eval()
    if tilt is not None:
        router_EW = model.get_parameter("model.layers.0.mlp.gate.weight")
        router_EW[1] = router_EW[0] * (1 + tilt)
    return model


def test_only_near_ties_are_noted() -> None:
    for model, expected in ((mixture(), set()), (mixture(1e-6), {0, 1, 2})):
        with RouterTies(3) as ties:
            plain_logits(model, [1, 2, 3])
        assert ties.places == expected

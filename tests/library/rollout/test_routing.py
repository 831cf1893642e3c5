import torch
from rl_builders import RULES, generated, with_token
from rollout_builders import VOCABULARY
from transformers import MixtralConfig, MixtralForCausalLM, PreTrainedModel

from p2pdiloco.rollout.routing import RouterTies
from p2pdiloco.rollout.sampling import Sampling
from p2pdiloco.rollout.verify import Position, TieBreaker, canonical_logits, plain_logits
from p2pdiloco.tasks.rl.replay import replay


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


def test_a_worker_whose_rounding_chose_other_experts_is_believed() -> None:
    theirs, ours = mixture(1e-6), mixture(-1e-6)
    made = generated(theirs)
    assert made.tokens != generated(ours).tokens
    assert replay(made, RULES, {0: ours}, 1e-4) is None


def test_a_forged_token_is_found_where_no_router_is_near_a_tie() -> None:
    model = mixture()
    made = generated(model)
    position = made.answers[0].start
    assert replay(made, RULES, {0: model}, 1e-4) is None
    forged = with_token(made, position, made.tokens[position] % 60 + 1)
    assert replay(forged, RULES, {0: model}, 1e-4) is not None


def test_other_experts_do_not_widen_the_margin() -> None:
    model = mixture()
    referee = TieBreaker(model)
    rerouted_V = canonical_logits(model, [1, 2], num_last=1)[0] + torch.arange(VOCABULARY) % 2
    referee.verdict(Position(Sampling(), 0, lambda: [1, 2]), rerouted_V)
    assert referee.num_exceeded == 1
    assert referee.margin < 1e-3

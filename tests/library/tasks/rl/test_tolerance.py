"""What a tolerant replay accepts and refuses."""

import math
from dataclasses import replace
from functools import partial

import pytest
import torch
from rl_builders import LIMITS, POLICY, RULES, with_token
from rollout_builders import small_model
from transformers import MixtralConfig, MixtralForCausalLM, PreTrainedModel

from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.rollout.request import Token
from p2pdiloco.rollout.sampling import decide, noise_key
from p2pdiloco.rollout.verify import logits_in_chunks, plain_logits
from p2pdiloco.tasks.rl.checks import Reason, Refusal, RolloutConfig
from p2pdiloco.tasks.rl.dispatch.reputation import WorkerReputation
from p2pdiloco.tasks.rl.episodes import Episode
from p2pdiloco.tasks.rl.replay import compared, replay, weigh
from p2pdiloco.tasks.rl.tolerance import SHORTFALL_MAX, evidence, first_excess, shortfall

TOLERANT = replace(
    RULES,
    policy=replace(POLICY, top_p=1.0),
    limits=replace(LIMITS, answer_tokens_max=8),
    is_tolerant=True,
)
WORKER = PeerId("worker")


@torch.inference_mode()
def played(model: PreTrainedModel, trajectory: int, rules: RolloutConfig = TOLERANT) -> Episode:
    """Applies the sampling rule to the model's own logits."""
    conversation = rules.conversation(trajectory)
    while conversation.episode is None:
        request, answer = conversation.request(), list[Token]()
        tokens = list(request.prompt)
        while len(answer) < request.num_tokens_max:
            key = noise_key(request.sampling.seed, request.trajectory, len(tokens))
            [choice] = decide(plain_logits(model, tokens)[-1:], [request.sampling], [key], 0.0)
            answer.append(Token(choice.token, choice.logprob, 0))
            tokens.append(choice.token)
            if choice.token in request.stop_tokens:
                break
        conversation.answered(answer)
    return conversation.episode


def weighed(episode: Episode, model: PreTrainedModel) -> tuple[Refusal | None, float]:
    return weigh(episode, TOLERANT, 0, model, partial(logits_in_chunks, model))


def is_banned(episodes: list[Episode], verifier: PreTrainedModel) -> bool:
    reputation = WorkerReputation()
    findings = (weighed(episode, verifier) for episode in episodes)
    return any(refusal or reputation.is_convicted_by(WORKER, more) for refusal, more in findings)


def in_bf16(model: PreTrainedModel) -> PreTrainedModel:
    torch.nn.Module.bfloat16(model)
    return model


def test_bf16_and_float32_believe_each_other() -> None:
    whole, half = small_model(), in_bf16(small_model())
    for worker, verifier in (half, whole), (whole, half):
        episodes = [played(worker, trajectory) for trajectory in range(6)]
        assert not is_banned(episodes, verifier)
        assert not any(replay(episode, TOLERANT, {0: verifier}, 0.0) for episode in episodes)


def test_experts_in_bf16_are_believed_and_other_noise_is_not() -> None:
    config = MixtralConfig(
        vocab_size=61,
        hidden_size=32,
        intermediate_size=32,
        num_hidden_layers=2,
        num_attention_heads=2,
        num_key_value_heads=2,
        initializer_range=0.2,
    )
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)
        model = in_bf16(MixtralForCausalLM(config).eval())
    honest = [played(model, trajectory) for trajectory in range(6)]
    torch.nn.Module.float(model)
    assert not is_banned(honest, model)
    assert is_banned([replace(episode, trajectory=9) for episode in honest], model)


@pytest.mark.parametrize(
    ("seed", "rules"),
    [
        (1, TOLERANT),
        (0, replace(TOLERANT, policy=replace(TOLERANT.policy, temperature=0.3))),
        (0, replace(TOLERANT, tasks=replace(TOLERANT.tasks, run_id="other"))),
    ],
    ids=["model", "temperature", "noise"],
)
def test_a_cheat_is_banned_even_if_its_log_probabilities_are_true(
    seed: int, rules: RolloutConfig
) -> None:
    verifier = in_bf16(small_model())

    def with_true_claims(episode: Episode) -> Episode:
        positions = [position for position, _, _ in episode.chosen()]
        found = compared(episode, TOLERANT, positions, partial(logits_in_chunks, verifier))
        true = {position: logprob for position, _, logprob in found}
        answers = [
            replace(answer, logprobs=tuple(true[p] for p in range(answer.start, answer.end)))
            for answer in episode.answers
        ]
        return replace(episode, answers=tuple(answers))

    episodes = [played(small_model(seed), trajectory, rules) for trajectory in range(6)]
    assert is_banned([with_true_claims(episode) for episode in episodes], verifier)


@pytest.mark.parametrize(("lie", "reason"), [(5, Reason.BEYOND_ROUNDING), (3e38, Reason.FAR_OFF)])
def test_a_made_up_log_probability_is_found_in_its_turn(lie: float, reason: Reason) -> None:
    model = small_model()
    made = played(model, 1)
    first, second, third = made.answers
    forged = replace(second, logprobs=(second.logprobs[0] - lie, *second.logprobs[1:]))
    refusal, more = weighed(replace(made, answers=(first, forged, third)), model)
    assert refusal == Refusal(reason, second.start)
    assert more < 0, "the worker of the last turn has no part in it"


def test_tokens_of_another_version_are_no_evidence() -> None:
    model = small_model()
    made = played(model, 1)
    forged = with_token(made, made.answers[0].start, 7)
    assert weigh(forged, TOLERANT, 1, model, partial(logits_in_chunks, model)) == (None, 0.0)


def test_one_outlier_passes_and_two_in_a_row_do_not() -> None:
    assert first_excess([0.0, SHORTFALL_MAX, 0.0]) is None
    assert first_excess([0.0, SHORTFALL_MAX + 0.1]) == 1
    assert first_excess([1.0, 0.0, 1.0]) == 2
    assert first_excess([1.0, *[0.0] * 100, 1.0]) is None


def test_honest_tokens_earn_no_credit() -> None:
    assert first_excess([*[0.0] * 1000, 1.0, 1.0]) == 1001
    reputation = WorkerReputation()
    turns = [[0.0] * 1000, [1.0], [1.0]]
    assert [reputation.is_convicted_by(WORKER, evidence(t)) for t in turns] == [False, False, True]
    reputation.lied(WORKER, "too far", 0.0)
    assert not reputation.is_convicted_by(WORKER, evidence([1.0]))


def test_a_verifier_whose_logits_overflow_accuses_nobody() -> None:
    assert shortfall(math.nan, math.nan, 1.0) == 0

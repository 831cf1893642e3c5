"""What the rollout worker needs of our engine. Its client of vLLM has `test_vllm.py`."""

from collections.abc import Iterator
from dataclasses import replace
from itertools import count
from pathlib import Path

import pytest
import torch
from rollout_builders import (
    POSITIONS,
    drain,
    gaps_and_logprobs,
    generate,
    requests,
    small_model,
    tokens_by_the_rule,
    tokens_of,
)
from transformers import PreTrainedModel

from p2pdiloco.models.adapters import add_adapter
from p2pdiloco.models.checkpoint import load_checkpoint
from p2pdiloco.models.presets import cast, trained_parameters
from p2pdiloco.rollout.backend import Backend
from p2pdiloco.rollout.engine import Engine, Limits
from p2pdiloco.rollout.request import Finish, Progress, QueueFull, Request, Token
from p2pdiloco.rollout.sampling import Sampling
from p2pdiloco.rollout.suffix import SuffixDrafter
from p2pdiloco.spec import AdapterSpec

LIMITS = Limits(num_rows_max=4, num_waiting_max=10, cache_bytes=1 << 25)


def model_of(seed: int, tied: bool = False) -> PreTrainedModel:
    return small_model(seed, hidden_size=128, scale=5.0, tied=tied)


@pytest.fixture
def backend() -> Backend:
    """Idle, with the weights of `model_of(0)` as version 0."""
    return make()


def make(tied: bool = False) -> Backend:
    ticks = count()
    return Engine(model_of(0, tied), LIMITS, lambda: next(ticks) / 1000)


def test_tokens_and_log_probabilities_are_those_of_the_rule(backend: Backend) -> None:
    wanted = requests(10, num_tokens=12)
    answers = generate(backend, wanted)
    for request in wanted:
        expected = list(tokens_by_the_rule(model_of(0), request))
        answer = answers[request.id]
        assert [token.token for token in answer] == [choice.token for choice in expected]
        logprobs = [choice.logprob for choice in expected]
        assert [token.logprob for token in answer] == pytest.approx(logprobs, abs=1e-4)


def test_neither_order_nor_company_changes_tokens(backend: Backend) -> None:
    wanted = requests(8, num_tokens=10, shared_tokens=40)
    together = tokens_of(generate(backend, wanted))
    assert tokens_of(generate(backend, wanted[::-1])) == together
    for request in wanted[:3]:
        assert tokens_of(generate(backend, [request])) == {request.id: together[request.id]}


def test_a_stop_token_is_the_last(backend: Backend) -> None:
    [request] = requests(1, num_tokens=20)
    full = tokens_of(generate(backend, [request]))[request.id]
    backend.submit(replace(request, stop_tokens=frozenset({full[5]})))
    tokens: list[int] = []
    while backend.has_work:
        for progress in backend.step():
            tokens += [token.token for token in progress.tokens]
            finish = progress.finish
    assert tokens == full[: full.index(full[5]) + 1]
    assert finish is Finish.STOP


def test_an_answer_ends_at_its_length_and_where_the_model_ends(backend: Backend) -> None:
    [request] = requests(1, num_tokens=3)
    prompt = request.prompt * (POSITIONS // len(request.prompt) + 1)
    longest = replace(request, id="r1", prompt=prompt[: POSITIONS - 2], num_tokens_max=2)
    backend.submit(request)
    backend.submit(longest)
    finishes: dict[str, Finish | None] = {}
    num_tokens = {"r0": 0, "r1": 0}
    while backend.has_work:
        for progress in backend.step():
            num_tokens[progress.id] += len(progress.tokens)
            finishes[progress.id] = progress.finish
    assert num_tokens == {"r0": 3, "r1": 2}
    assert finishes == {"r0": Finish.LENGTH, "r1": Finish.LENGTH}


def test_cancelled_requests_end_and_the_others_do_not_notice(backend: Backend) -> None:
    wanted = requests(7, num_tokens=12)
    expected = tokens_of(generate(backend, wanted))
    for request in wanted:
        backend.submit(request)
    answers: dict[str, list[int]] = {request.id: [] for request in wanted}
    for _ in range(3):
        for progress in backend.step():
            answers[progress.id] += [token.token for token in progress.tokens]
    assert (backend.num_running, backend.num_waiting) == (4, 3)
    assert 0 < backend.cache_share < 1
    for name in ("r1", "r5", "never heard of"):
        backend.cancel(name)
    assert (backend.num_running, backend.num_waiting) == (3, 2)
    cancelled = []
    while backend.has_work:
        for progress in backend.step():
            answers[progress.id] += [token.token for token in progress.tokens]
            if progress.finish is Finish.CANCELLED:
                cancelled.append(progress.id)
    assert cancelled == ["r1", "r5"]
    for name in ("r0", "r2", "r3", "r4", "r6"):
        assert answers[name] == expected[name]
    assert answers["r1"] == expected["r1"][: len(answers["r1"])]
    assert not answers["r5"]


def test_new_weights_take_over_in_mid_answer(backend: Backend) -> None:
    samplings = (Sampling(seed=1), Sampling(seed=4, temperature=1.3, top_p=0.8))
    wanted = requests(6, num_tokens=12, samplings=samplings, seed=9)  # new to any drafter
    for request in wanted:
        backend.submit(request)
    answers: dict[str, list[Token]] = {request.id: [] for request in wanted}
    for _ in range(5):
        for progress in backend.step():
            answers[progress.id] += progress.tokens
    backend.swap(dict(model_of(1).named_parameters()), version=1)
    assert backend.version == 1
    for name, rest in drain(backend).items():
        answers[name] += rest
    for request in wanted:
        answer = answers[request.id]
        assert len(answer) == request.num_tokens_max
        old = [token for token in answer if token.version == 0]
        assert [token.version for token in answer] == [0] * len(old) + [1] * (12 - len(old))
        seen = request.prompt + tuple(token.token for token in old)
        rest_request = replace(request, prompt=seen, num_tokens_max=12 - len(old))
        expected = [choice.token for choice in tokens_by_the_rule(model_of(1), rest_request)]
        assert [token.token for token in answer[len(old) :]] == expected
    assert any(answer[0].version == 0 for answer in answers.values())
    assert any(answer[0].version == 1 for answer in answers.values())


def test_weights_of_another_model_are_refused(backend: Backend) -> None:
    with pytest.raises(ValueError, match="are of another model"):
        backend.swap({"lm_head.weight": torch.zeros(1)}, version=1)


def test_a_full_queue_refuses(backend: Backend) -> None:
    *allowed, one_too_many = requests(11)
    for request in allowed:
        backend.submit(request)
    with pytest.raises(QueueFull, match="10 requests wait, at most 10 may"):
        backend.submit(one_too_many)
    backend.step()
    backend.submit(one_too_many)


def test_a_request_that_can_never_run_is_refused(backend: Backend) -> None:
    [request] = requests(1)
    with pytest.raises(ValueError, match="one of the 61 that the model knows"):
        backend.submit(replace(request, prompt=(0, 61)))
    with pytest.raises(ValueError, match="knows 512 positions"):
        backend.submit(replace(request, num_tokens_max=500))
    backend.submit(request)
    with pytest.raises(ValueError, match="give each its own id"):
        backend.submit(request)


def test_a_second_turn_reuses_what_this_policy_computed_and_no_other(backend: Backend) -> None:
    [first] = requests(1, prompt_tokens=300, num_tokens=8)
    answer = tokens_of(generate(backend, [first]))[first.id]
    prompt = (*first.prompt, *answer, 3, 1, 4)
    second = replace(first, prompt=prompt, num_tokens_max=4)
    assert 128 <= num_reused(backend, second) < len(prompt)
    backend.swap(dict(model_of(1).named_parameters()), version=1)
    assert num_reused(backend, second) == 0


def test_a_head_that_is_the_embedding_follows_new_weights() -> None:
    """As in the presets."""
    backend = make(tied=True)
    for seed in (0, 1):
        model = model_of(seed, tied=True)
        backend.swap(dict(model.named_parameters()), version=seed)
        wanted = requests(3, num_tokens=6)
        answers = tokens_of(generate(backend, wanted))
        for request in wanted:
            expected = [choice.token for choice in tokens_by_the_rule(model, request)]
            assert answers[request.id] == expected


def num_reused(backend: Backend, request: Request) -> int:
    backend.submit(request)
    reused = {progress.num_reused for progress in _until_idle(backend)}
    assert len(reused) == 1
    return reused.pop()


def _until_idle(backend: Backend) -> Iterator[Progress]:
    while backend.has_work:
        yield from backend.step()


def test_its_pace_is_known_once_it_is_calibrated(backend: Backend) -> None:
    backend.calibrate()
    assert [batch for batch, _seconds in backend.pace.token_s] == [1, 2, 4]
    assert all(seconds > 0 for _batch, seconds in backend.pace.token_s)
    assert backend.pace.prefill_tokens_per_s > 0
    assert backend.num_rows_of(POSITIONS) == 4
    assert backend.cache_tokens >= 4 * POSITIONS
    assert 1 <= backend.prefix_tokens <= backend.cache_tokens
    [request] = requests(1, num_tokens=6)
    busy_s = backend.busy_s
    expected = [choice.token for choice in tokens_by_the_rule(model_of(0), request)]
    assert tokens_of(generate(backend, [request])) == {request.id: expected}
    assert backend.busy_s > busy_s


GAP_MAX = 0.3
"""Twice the error of a logit of these models in bf16. Another policy's tokens are far beyond."""


def adapted(folder: Path, seed: int | None = None) -> PreTrainedModel:
    """The base in its stored bf16 with a new adapter, or with a seed a trained one in float32."""
    model = load_checkpoint(str(folder), "bf16" if seed is None else "float32")
    add_adapter(model, AdapterSpec(rank=4, alpha=8.0), seed=0)
    generator = torch.Generator().manual_seed(seed or 0)
    for weight in trained_parameters(model).values() if seed is not None else ():
        weight.data.normal_(std=0.1, generator=generator)
    return model.eval()


def in_bf16(model: PreTrainedModel) -> Backend:
    ticks, drafter = count(), SuffixDrafter()
    cast(model, torch.bfloat16)
    return Engine(model, LIMITS, lambda: next(ticks) / 1000, drafter=drafter)


def largest_gap(model: PreTrainedModel, request: Request, answer: list[int]) -> float:
    return max(gap for gap, _logprob in gaps_and_logprobs(model, request, answer))


@pytest.mark.parametrize("has_adapter", [False, True])
def test_in_16_bits_tokens_and_drafts_follow_each_policy(has_adapter: bool, tmp_path: Path) -> None:
    model_of(0, tied=True).to(torch.bfloat16).save_pretrained(tmp_path)
    backend = in_bf16(adapted(tmp_path) if has_adapter else model_of(0, tied=True))
    policies = [adapted(tmp_path, s) if has_adapter else model_of(s, tied=True) for s in (1, 2)]
    samplings = (Sampling(seed=1), Sampling(seed=2, temperature=0.7))
    wanted = requests(6, num_tokens=24, samplings=samplings)
    wanted[0] = replace(wanted[0], prompt=wanted[0].prompt * 20)  # more than a chunk
    for version, (policy, other) in enumerate(zip(policies, policies[::-1], strict=True)):
        backend.swap(trained_parameters(policy), version)
        for request in wanted:
            backend.submit(request)
        begun = backend.step()
        answers = tokens_of(drain(backend))
        for progress in begun:
            answers[progress.id][:0] = [token.token for token in progress.tokens]
        assert {len(answer) for answer in answers.values()} == {24}
        assert max(largest_gap(policy, r, answers[r.id]) for r in wanted) < GAP_MAX
        assert max(largest_gap(other, r, answers[r.id]) for r in wanted) > 3 * GAP_MAX
    assert backend.dtype == torch.bfloat16
    [new] = requests(1, num_tokens=24, seed=8)
    num_held, known = backend.num_held, tokens_of(generate(backend, [new]))[new.id]
    backend.learn(known)
    again = tokens_of(generate(backend, [new]))[new.id]
    assert largest_gap(policies[1], new, again) < GAP_MAX
    assert backend.num_held > num_held + 8
    backend.calibrate()
    assert backend.pace.prefill_tokens_per_s > 0


def test_a_frozen_base_in_16_bits_stays_in_the_pages_of_its_file(tmp_path: Path) -> None:
    model_of(0, tied=True).to(torch.bfloat16).save_pretrained(tmp_path)
    model = adapted(tmp_path)
    frozen = [p for name, p in model.named_parameters() if ".lora_" not in name]
    before = [p.data_ptr() for p in frozen]
    engine = in_bf16(model)
    engine.swap(trained_parameters(adapted(tmp_path, 1)), 1)
    generate(engine, requests(2, num_tokens=4))
    assert [p.data_ptr() for p in frozen] == before

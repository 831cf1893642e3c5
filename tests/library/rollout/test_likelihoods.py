"""Scored prompts, alternatives and constraints in the engine, against a plain pass."""

from collections.abc import Callable, Sequence
from dataclasses import replace

import pytest
import torch
from rollout_builders import SAMPLINGS, VOCABULARY, generate, requests, small_engine, small_model
from torch import Tensor

from p2pdiloco.rollout.engine import Engine
from p2pdiloco.rollout.model_check import plain_logits
from p2pdiloco.rollout.request import Finish, Progress, Request, Token
from p2pdiloco.rollout.suffix import SuffixDrafter


@torch.no_grad()
def plain_logprobs(tokens: Sequence[int], temperature: float = 1.0) -> Tensor:
    return (plain_logits(small_model(), tokens) / temperature).log_softmax(dim=1)


def progress_of(
    engine: Engine, wanted: Sequence[Request], after_first_step: Callable[[], None] = lambda: None
) -> list[Progress]:
    for request in wanted:
        engine.submit(request)
    progress = engine.step()
    after_first_step()
    while engine.has_work:
        progress += engine.step()
    return progress


def assert_likeliest(token: Token, logprobs_V: Tensor, count: int) -> None:
    best = logprobs_V.topk(count)
    assert [each.token for each in token.alternatives] == best.indices.tolist()
    logprobs = [each.logprob for each in token.alternatives]
    assert logprobs == pytest.approx(best.values.tolist(), abs=1e-3)
    assert dict(token.alternatives).get(token.token, token.logprob) == token.logprob


def assert_scored_once(request: Request, progress: Sequence[Progress]) -> None:
    scored = [token for each in progress if each.id == request.id for token in each.scored]
    assert tuple(token.token for token in scored) == request.prompt[1:]
    for token, logprobs_V in zip(scored, plain_logprobs(request.prompt), strict=False):
        assert token.logprob == pytest.approx(logprobs_V[token.token].item(), abs=1e-3)
        assert_likeliest(token, logprobs_V, request.num_alternatives)


@pytest.mark.parametrize("chunk_tokens", [7, 39, 256])
def test_a_prompt_is_scored_whole_although_it_is_cached_and_others_run(chunk_tokens: int) -> None:
    engine = small_engine(drafter=SuffixDrafter(), chunk_tokens=chunk_tokens)
    plain = requests(3, num_tokens=4, prompt_tokens=8, shared_tokens=32)
    generate(engine, plain)
    scoring = [
        replace(each, id=f"s{each.id}", scores_prompt=True, num_alternatives=2) for each in plain
    ]
    progress = progress_of(engine, [*plain, *scoring])
    for request in scoring:
        assert_scored_once(request, progress)


@pytest.mark.parametrize("interruption", ["new weights", "no memory"])
def test_no_token_is_scored_twice_when_the_cache_is_lost(interruption: str) -> None:
    engine = small_engine(chunk_tokens=10)
    request = replace(requests(1, num_tokens=2)[0], scores_prompt=True)

    def interrupt() -> None:
        if interruption == "no memory":
            engine.shrink()
        else:
            engine.swap(dict(small_model().named_parameters()), version=1)

    assert_scored_once(request, progress_of(engine, [request], interrupt))


@pytest.mark.parametrize("length", [1, 2, 512])
def test_a_prompt_up_to_the_whole_context_is_scored_without_an_answer(length: int) -> None:
    [request] = requests(1, prompt_tokens=length)
    request = replace(request, num_tokens_max=0, scores_prompt=True)
    engine = small_engine(drafter=SuffixDrafter())
    engine.costs.measure([1, 2], lambda batch, width: batch * width / 1000)  # as in a worker
    progress = progress_of(engine, [request])
    assert_scored_once(request, progress)
    assert not any(each.tokens for each in progress)
    assert progress[-1].finish is Finish.LENGTH


@pytest.mark.parametrize("num_tokens_max", [0, 1])
def test_more_prompts_than_rows_are_all_scored(num_tokens_max: int) -> None:
    engine = small_engine()
    engine.scheduler.num_rows_max = 2
    scoring = [
        replace(each, num_tokens_max=num_tokens_max, scores_prompt=True) for each in requests(5)
    ]
    for request in scoring:
        engine.submit(request)
    progress = [each for _ in range(20) for each in engine.step()]
    assert not engine.has_work
    for request in scoring:
        assert_scored_once(request, progress)


def test_alternatives_are_at_the_temperature_and_change_no_token() -> None:
    plain = requests(len(SAMPLINGS), num_tokens=6)
    expected = generate(small_engine(drafter=SuffixDrafter()), plain)
    asking = [replace(each, num_alternatives=3) for each in plain]
    answers = generate(small_engine(drafter=SuffixDrafter()), asking)
    for request in plain:
        answer = answers[request.id]
        assert [replace(token, alternatives=()) for token in answer] == expected[request.id]
        tokens = [*request.prompt, *(token.token for token in answer[:-1])]
        logprobs_TV = plain_logprobs(tokens, request.sampling.temperature or 1.0)
        for token, logprobs_V in zip(answer, logprobs_TV[-len(answer) :], strict=True):
            assert_likeliest(token, logprobs_V, 3)


class Pairs:
    """Allows the tokens 2n and 2n + 1 at place n."""

    def allowed(self, answer: Sequence[int]) -> Tensor:
        return torch.arange(VOCABULARY) // 2 == len(answer)


def test_a_constraint_holds_and_changes_no_other_answer() -> None:
    free = requests(len(SAMPLINGS), num_tokens=8)
    held = [replace(r, id=f"c{r.id}", constraint=Pairs(), num_alternatives=5) for r in free]
    held.append(replace(held[0], id="after one token", prompt=(3,)))
    expected = generate(small_engine(), free)
    engine = small_engine(drafter=SuffixDrafter())
    answers = generate(engine, [*held, *free])
    for request in free:
        assert [t.token for t in answers[request.id]] == [t.token for t in expected[request.id]]
    for request in held:
        assert [token.token // 2 for token in answers[request.id]] == list(range(8))
        assert {len(token.alternatives) for token in answers[request.id]} == {2}

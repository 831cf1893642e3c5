"""Finished sequences stay in their rows while the prefixes have no room for them."""

import random
from dataclasses import replace

import pytest
from rollout_builders import VOCABULARY, requests, small_engine, small_model
from seeds import seeds

from p2pdiloco.rollout.cache import Rows
from p2pdiloco.rollout.engine import Engine, Limits
from p2pdiloco.rollout.request import Request
from p2pdiloco.rollout.suffix import SuffixDrafter

NUM_ROWS = 4
LENGTH = 128


def tight_engine() -> Engine:
    """Returns an engine whose rows take all of its cache."""
    cache_bytes = NUM_ROWS * LENGTH * Rows(small_model()).slot_bytes
    return small_engine(drafter=SuffixDrafter(), cache_bytes=cache_bytes)


def engine_without_reuse(seed: int = 0) -> Engine:
    return Engine(small_model(seed), Limits(), lambda: 0.0, reuse=False)


def play(engine: Engine, wanted: list[Request]) -> dict[str, tuple[list[int], int]]:
    """Returns each request's answer, and the number of its prompt tokens that were cached."""
    for request in wanted:
        engine.submit(request)
    answers: dict[str, list[int]] = {request.id: [] for request in wanted}
    played = {}
    while engine.has_work:
        for progress in engine.step():
            answers[progress.id] += [token.token for token in progress.tokens]
            played[progress.id] = answers[progress.id], progress.num_reused
        assert engine.cache.num_slots <= engine.cache.num_slots_max
    return played


def next_turn(request: Request, answer: list[int]) -> Request:
    return replace(request, prompt=(*request.prompt, *answer, 1, 2, 3))


@pytest.mark.parametrize("order", [(0, 1, 2, 3), (3, 2, 1, 0), (2, 0, 3, 1)])
def test_no_history_is_computed_again_if_each_trajectory_has_a_row(order: tuple[int, ...]) -> None:
    engine = tight_engine()
    first = requests(NUM_ROWS, num_tokens=8, prompt_tokens=90)
    played = play(engine, first)
    second = [next_turn(first[index], played[first[index].id][0]) for index in order]
    played = play(engine, second)
    for request in second:
        # The three new tokens and the last one of the answer have never passed through the model.
        assert played[request.id][1] == len(request.prompt) - 4


def test_a_new_trajectory_copies_what_it_shares_and_leaves_the_others_parked() -> None:
    engine = tight_engine()
    *first, new = requests(NUM_ROWS, num_tokens=8, prompt_tokens=10, shared_tokens=85)
    played = play(engine, first)
    assert play(engine, [new])[new.id][1] >= 85
    second = [next_turn(request, played[request.id][0]) for request in first]
    played = play(engine, second)
    assert [played[each.id][1] for each in second] == [len(each.prompt) - 4 for each in second]


def test_new_weights_free_the_parked_rows() -> None:
    engine = tight_engine()
    wanted = requests(NUM_ROWS, num_tokens=8, prompt_tokens=90)
    play(engine, wanted)
    engine.swap(dict(small_model(1).named_parameters()), 1)
    assert engine.cache.num_slots == 0
    assert play(engine, wanted) == play(engine_without_reuse(1), wanted)


@pytest.mark.parametrize("seed", seeds(3, 1))
def test_parked_rows_change_no_token_however_the_turns_arrive(seed: int) -> None:
    rng = random.Random(seed)
    engine = tight_engine()
    reference = engine_without_reuse()
    turns = {each.id: each for each in requests(7, prompt_tokens=10, shared_tokens=30, seed=seed)}
    num_reused = 0
    for _ in range(14):
        chosen = rng.sample(list(turns.values()), rng.randint(1, 6))
        wanted = [replace(request, num_tokens_max=rng.randint(1, 6)) for request in chosen]
        played = play(engine, wanted)
        expected = play(reference, wanted)
        for request in wanted:
            answer, num_cached = played[request.id]
            assert answer == expected[request.id][0]
            num_reused += num_cached
            history = (*request.prompt, *answer)
            # Some clients edit their history, and some send it again unchanged.
            kept = history[: len(history) - rng.choice([0, 0, 0, 5])]
            observed = rng.choices(range(VOCABULARY), k=rng.choice([0, 4, 20]))
            turns[request.id] = replace(request, prompt=(*kept, *observed))
    assert num_reused > 1000

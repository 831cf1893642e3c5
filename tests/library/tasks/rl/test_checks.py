"""An episode that could harm the learner is refused, and a partial one can be resumed."""

from dataclasses import replace

import pytest
from rl_builders import LIMITS, RULES, say, so_far, told, with_token

from p2pdiloco.errors import PeerError
from p2pdiloco.tasks.rl.checks import check_shape, resume
from p2pdiloco.tasks.rl.episodes import Episode

WHOLE = told("ab.", "c.", "ddd.")
BEGUN = so_far("ab.", "c.")


def test_any_reward_and_any_known_tokens_are_believed() -> None:
    for episode in (WHOLE, BEGUN, replace(WHOLE, reward=0.5), with_token(WHOLE, 9, 7)):
        check_shape(episode, RULES)


@pytest.mark.parametrize(
    ("episode", "words"),
    [
        (replace(WHOLE, step=6), "is not of step 5"),
        (replace(WHOLE, trajectory=6), "is not of step 5"),
        (with_token(WHOLE, 9, RULES.tokenizer.vocabulary_size), "does not know"),
    ],
)
def test_an_episode_of_another_step_or_vocabulary_is_refused(episode: Episode, words: str) -> None:
    with pytest.raises(PeerError, match=words):
        check_shape(episode, RULES)


def test_a_policy_that_the_step_does_not_allow_is_refused() -> None:
    with pytest.raises(PeerError, match="another policy"):
        check_shape(WHOLE, replace(RULES, versions=frozenset({1, 2})))


@pytest.mark.parametrize(
    ("limit", "size"),
    [("answer_tokens_max", 4), ("turns_max", 3), ("tokens_max", len(WHOLE.tokens))],
)
def test_an_episode_may_reach_each_limit_and_not_exceed_it(limit: str, size: int) -> None:
    check_shape(WHOLE, replace(RULES, limits=replace(LIMITS, **{limit: size})))
    with pytest.raises(PeerError, match=f"more than {size - 1} "):
        check_shape(WHOLE, replace(RULES, limits=replace(LIMITS, **{limit: size - 1})))


def test_a_resumed_conversation_goes_on_as_if_it_had_stayed() -> None:
    conversation = resume(BEGUN, RULES)
    assert conversation.turn == 2
    assert conversation.so_far() == BEGUN
    conversation.answered(say("ddd."))
    assert conversation.episode == WHOLE


@pytest.mark.parametrize(
    "history",
    [
        replace(BEGUN, step=6),
        with_token(BEGUN, 0, 7),
        with_token(BEGUN, 9, 7),
        with_token(BEGUN, len(BEGUN.tokens) - 1, 7),
        replace(BEGUN, tokens=BEGUN.tokens[:-1]),
        replace(BEGUN, tokens=(*BEGUN.tokens, 1)),
        replace(BEGUN, reward=0.1),
        replace(BEGUN, is_cut=True),
        WHOLE,
    ],
)
def test_a_history_that_the_environment_does_not_give_is_not_resumed(history: Episode) -> None:
    with pytest.raises(PeerError):
        resume(history, RULES)

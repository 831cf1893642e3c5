"""What a dispatcher has of a step's trajectories: grown turn by turn."""

from dataclasses import replace

import pytest

from p2pdiloco.errors import PeerError
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.tasks.rl.dispatch.turns import Step, TurnId
from p2pdiloco.tasks.rl.episode_buffer import EpisodeBuffer, Grown, grown, until
from p2pdiloco.tasks.rl.episodes import Answer, Episode, pack

ANNA, BERT = PeerId("anna"), PeerId("bert")
STEP = Step(number=7, prompt_tokens=(3, 3), group_size=2)


def episode(num_turns: int, trajectory: int = 0) -> Episode:
    """Three tokens of prompt; then each turn has two chosen ones and one of the environment."""
    answers = tuple(Answer(3 + 3 * i, (-0.5, -0.25), (7, 7)) for i in range(num_turns))
    tokens = tuple(range(3 + 3 * num_turns))
    return Episode(step=7, trajectory=trajectory, tokens=tokens, answers=answers, reward=0.0)


def turn(number: int, trajectory: int = 0) -> TurnId:
    return TurnId(7, trajectory, number)


def grown_to(num_turns: int, trajectory: int = 0, *, is_ended: bool = False) -> Grown:
    whole = episode(num_turns, trajectory)
    return Grown(whole, pack(whole), is_ended)


def taken(buffer: EpisodeBuffer, *givers: PeerId, trajectory: int = 0, ends: bool = False) -> None:
    for number, giver in enumerate(givers, 1):
        is_last = number == len(givers)
        buffer.take(grown_to(number, trajectory, is_ended=ends and is_last), giver)


def test_an_answer_goes_on_from_what_was_before_it() -> None:
    got = grown(pack(episode(1)), pack(episode(2)), turn(1), is_ended=True)
    assert (got.num_turns, got.num_tokens) == (2, 9)


@pytest.mark.parametrize(
    "data",
    [
        pack(episode(1)),
        pack(episode(2, trajectory=1)),
        pack(replace(episode(2), step=6)),
        pack(replace(episode(2), tokens=(9, *episode(2).tokens[1:]))),
        b"rubbish",
    ],
    ids=["another turn", "another trajectory", "another step", "other tokens", "rubbish"],
)
def test_an_answer_to_something_else_is_refused(data: bytes) -> None:
    with pytest.raises(PeerError):
        grown(pack(episode(1)), data, turn(1), is_ended=False)


def test_the_history_of_a_turn_is_there_until_it_is_answered() -> None:
    buffer = EpisodeBuffer(STEP)
    assert buffer.history(turn(0)) == b""
    taken(buffer, ANNA)
    assert buffer.history(turn(0)) is None
    assert buffer.history(turn(1)) == pack(episode(1))
    assert buffer.holder(0) == ANNA


def test_an_ended_trajectory_has_no_next_turn() -> None:
    buffer = EpisodeBuffer(STEP)
    taken(buffer, ANNA, BERT, ends=True)
    assert buffer.history(turn(1)) is buffer.history(turn(2)) is None


def test_ended_episodes_are_kept_by_group() -> None:
    buffer = EpisodeBuffer(STEP)
    taken(buffer, ANNA, ends=True)
    taken(buffer, ANNA, trajectory=2, ends=True)
    taken(buffer, ANNA, trajectory=3)
    assert buffer.ended() == {0: [pack(episode(1, 0))], 1: [pack(episode(1, 2))]}


def test_an_episode_is_cut_to_how_it_was_handed_on() -> None:
    ended = replace(episode(3), reward=0.5)
    assert until(ended, 3) == ended
    assert until(ended, 1) == episode(1)

"""The speed that an RL learner announces, by which shares are dealt."""

import pytest
from protocol_builders import training

from p2pdiloco.protocol import events
from p2pdiloco.protocol.learning.speed import BEHIND_S, VERSIONS_VALID, is_behind


def test_steps_without_a_gradient_do_not_change_the_speed() -> None:
    script = training(rolls_out=True)
    script.do(events.StepsDone(1, 500, 0.001))
    assert script.node.read.training().learning_speed == 0
    script.do(events.StepsDone(1, 500, 10.0, processed_tokens=1000))
    script.do(events.StepsDone(1, 500, 0.001))
    assert script.node.read.training().learning_speed == pytest.approx(100)


def test_one_slow_step_shows_in_the_speed_and_is_forgotten_later() -> None:
    script = training(rolls_out=True)
    for step_s in (1.0, 1.0, 1.0, 100.0):
        script.do(events.StepsDone(1, 500, step_s, processed_tokens=1000))
    assert script.node.read.training().learning_speed < 1000 / 50
    script.node.state.learner.token_s_version -= VERSIONS_VALID + 1
    assert script.node.read.training().learning_speed == 0
    script.do(events.StepsDone(1, 500, 1.0, processed_tokens=1000))
    assert script.node.read.training().learning_speed == pytest.approx(1000)


def test_a_learner_is_behind_only_once_a_version_has_waited_for_it() -> None:
    state = training(version=1, rolls_out=True).node.state
    state.registers[0].installed = 0
    assert not is_behind(state)
    state.now += BEHIND_S + 1
    assert is_behind(state)

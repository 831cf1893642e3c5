"""A member's speed is that of its last minutes, and the time left follows from the members' sum."""

from dataclasses import replace

import pytest
from protocol_builders import B, C, Script, training

from p2pdiloco.protocol import events
from p2pdiloco.protocol.learning.speed import GAP_MAX_S, WINDOW_S
from p2pdiloco.protocol.membership import SAMPLE_MAX
from p2pdiloco.protocol.wire import Heartbeat, Speed, pack, unpack


def learner(**config: object) -> Script:
    script = training()
    script.node.state.config = replace(script.node.state.config, **config)
    return script


def step(script: Script, tokens: int, step_s: float = 10.0, times: int = 1) -> Speed:
    for _ in range(times):
        script.wait(step_s)
        script.do(events.StepsDone(1, tokens, step_s))
    return script.node.state.speed


def test_the_speed_is_not_that_of_the_last_step_but_rounds_are_planned_with_that() -> None:
    script = learner()
    step(script, 200)
    assert step(script, 800).tokens_per_s == 50
    assert script.node.state.tokens_per_s == 80


def test_the_heartbeat_carries_the_speed() -> None:
    script = learner()
    script.beat(B)
    speed = step(script, 200, step_s=1.0)
    script.now += 1
    sent = [getattr(each, "message", None) for each in script.everything(events.Woke())]
    [heartbeat] = [each for each in sent if isinstance(each, Heartbeat)]
    assert unpack(pack(heartbeat)).speed == speed == Speed(200, is_rough=True)


def test_an_old_speed_is_forgotten() -> None:
    script = learner()
    step(script, 1000, times=5)
    assert step(script, 100, times=int(WINDOW_S / 10)).tokens_per_s == 10


def test_loading_does_not_count_but_a_wait_between_steps_does() -> None:
    script = learner()
    script.wait(40)
    assert step(script, 1000).tokens_per_s == 100
    script.wait(5)
    assert step(script, 1000).tokens_per_s == 80


def test_a_stalled_learner_has_no_speed_and_then_about_its_old_one() -> None:
    script = learner()
    step(script, 100, step_s=1.0, times=300)
    script.wait(1000)
    assert not script.node.read.speed().members
    assert step(script, 100, step_s=1.0).tokens_per_s > 90


def test_a_long_chat_among_short_ones_neither_removes_the_speed_nor_raises_it() -> None:
    script = learner()
    for _ in range(10):
        step(script, 100, step_s=1.0, times=40)
        script.wait(60)
        assert script.node.read.training().is_stalled and script.node.read.speed().members
        script.do(events.StepsDone(1, 6000, 60.0))
    assert 95 < script.node.state.speed.tokens_per_s < 105


def test_a_sleep_of_the_machine_hardly_counts() -> None:
    script = learner()
    step(script, 1000, times=30)
    script.now += 3600
    script.do(events.StepsDone(1, 1000, 3600.0))
    assert script.node.state.speed.tokens_per_s == 31_000 / (300 + GAP_MAX_S)


def test_a_new_learner_is_measured_anew() -> None:
    script = learner()
    step(script, 1000, times=20)
    script.do(events.LearnerStopped("killed"))
    assert script.node.state.speed is None
    script.do(events.LearnerStarted())
    assert step(script, 100) == Speed(10, is_rough=True)


@pytest.mark.parametrize(
    ("step_s", "end_tokens", "num_steps"),
    [(0.5, 10**9, 50), (10.0, 10**9, 12), (5.0, 7500, 2)],
    ids=["a fast learner", "a slow learner", "a short run"],
)
def test_no_time_left_is_given_at_first(step_s: float, end_tokens: int, num_steps: int) -> None:
    script = learner(end_tokens=end_tokens)
    step(script, 100, step_s, times=num_steps - 1)
    assert script.node.read.speed().left_s is None
    step(script, 100, step_s)
    assert script.node.read.speed().left_s == pytest.approx(end_tokens * step_s / 100)


@pytest.mark.parametrize(("newcomer", "left_s"), [(50.0, 20), (500.0, None)])
def test_only_a_dominant_newcomer_holds_the_time_left_back(
    newcomer: float, left_s: float | None
) -> None:
    script = learner(end_tokens=3000)
    script.beat(B, speed=Speed(100.0, is_rough=False))
    script.beat(C, speed=Speed(newcomer, is_rough=True))
    assert script.node.read.speed().left_s == left_s


def test_a_member_counts_until_it_is_silent() -> None:
    script = learner(end_tokens=3000)
    script.beat(B, speed=Speed(30.0, is_rough=False))
    assert script.node.read.speed().left_s == 100
    script.wait(60)
    assert script.node.read.speed().left_s is None


def test_a_large_swarm_is_estimated_from_its_sample() -> None:
    script = learner()
    step(script, 1000)
    script.beat(*(f"peer{number}" for number in range(2 * SAMPLE_MAX)))
    assert script.node.read.speed().tokens_per_s == pytest.approx(100 * (2 * SAMPLE_MAX + 1))


def test_a_node_announces_that_it_loads_until_its_learner_has_started() -> None:
    script = learner()

    def is_announced() -> bool:
        script.now += 1
        script.beat(B)
        script.now += 1
        sent = [getattr(each, "message", None) for each in script.everything(events.Woke())]
        return unpack(pack(next(each for each in sent if isinstance(each, Heartbeat)))).is_loading

    script.do(events.LearnerStopped("killed"))
    assert is_announced()
    script.do(events.LearnerStarted())
    assert not is_announced()


def test_the_speed_does_not_follow_the_share_of_answers_in_single_chats() -> None:
    script = learner()
    for tokens in (200, 900, 300):
        script.wait(10)
        script.do(events.StepsDone(1, tokens, 10.0, typical_tokens=500.0))
        assert script.node.state.speed.tokens_per_s == 50

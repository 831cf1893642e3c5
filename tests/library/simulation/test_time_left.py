"""Among steady cards, the time left is true and alike on all nodes, however the chats vary."""

import math
import random
from collections.abc import Sequence
from dataclasses import replace
from statistics import fmean

import pytest
from cases import exhaustive

from p2pdiloco.protocol.events import Event
from p2pdiloco.protocol.learning.speed import MERGES_TIMED, SpeedMeter
from p2pdiloco.protocol.wire import Speed
from p2pdiloco.simulation.learner import Training
from p2pdiloco.simulation.machine import Machine
from p2pdiloco.simulation.night import new_night
from p2pdiloco.simulation.runtime import GENESIS_DONOR

CHAT_TOKENS = (500, 8000)
UNIT_TOKENS = 16
"""The simulator allows only 512 tokens in a step, so each of them stands for this many."""
ANSWER_SHARES = (0.2, 0.8)
MEAN_CHAT_TOKENS = 2700
RUN_S = 1800.0
LOOK_EVERY_S = 10.0
JUDGED_FROM_S = 300.0
UNJUDGED_END_S = 600.0
"""Near the end, the wait for the last merge is no longer small beside the time left."""


def errors(seed: int, cards: Sequence[float], patch: pytest.MonkeyPatch) -> tuple[float, float]:
    """Returns the largest error of any node's time left, and the largest gap between two nodes.

    `cards` are the members' tokens per second, prompts included. The run counts only the answers.
    """
    world = new_night(seed, [MEAN_CHAT_TOKENS / card for card in cards], RUN_S)
    world.swarm = replace(world.swarm, end_tokens=int(RUN_S * sum(cards) / 2 / UNIT_TOKENS))
    card_of = dict(zip(world.machines, cards, strict=False))
    rng = random.Random(seed)
    begin_steps = Training._begin_steps

    def begin_with_a_new_chat(training: Training, machine: Machine) -> None:
        if machine.name in card_of:
            length = math.exp(rng.uniform(*map(math.log, CHAT_TOKENS)))
            machine.learner.step_s = length / card_of[machine.name]
            answer = length * rng.uniform(*ANSWER_SHARES)
            machine.learner.tokens_per_step = round(answer / UNIT_TOKENS)
            machine.learner.typical_tokens_per_step = length * fmean(ANSWER_SHARES) / UNIT_TOKENS
        begin_steps(training, machine)

    patch.setattr(Training, "_begin_steps", begin_with_a_new_chat)
    world.start_all()
    world.run(JUDGED_FROM_S)
    shown = {}
    while not world.node(GENESIS_DONOR).state.is_ending:
        assert world.now < 2 * RUN_S, "the run has not ended"
        shown[world.now] = [world.node(name).read.speed().left_s for name in world.machines]
        world.run(world.now + LOOK_EVERY_S)
    end = world.now
    judged = {at: each for at, each in shown.items() if at < end - UNJUDGED_END_S}
    error = max(abs(left_s / (end - at) - 1) for at, each in judged.items() for left_s in each)
    return error, max(max(each) / min(each) - 1 for each in judged.values())


@pytest.mark.exhaustive
@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_the_time_left_is_true_from_the_fifth_minute_on(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    error, gap = errors(seed, (400, 200, 200, 33), monkeypatch)
    assert error <= 0.15 and gap <= 0.05


@pytest.mark.exhaustive
@pytest.mark.parametrize("seed", range(6))
def test_so_is_that_of_one_card(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    error, gap = errors(seed, (400,), monkeypatch)
    assert error <= 0.15 and gap <= 0.05


@pytest.mark.parametrize("is_rough", [False, exhaustive(True)])
def test_a_false_speed_does_not_decide_the_sum(
    is_rough: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    world = new_night(0, [1.0, 1.0], RUN_S)
    _, liar = world.machines.values()
    update = SpeedMeter.update

    def exaggerate(meter: SpeedMeter, event: Event) -> None:
        update(meter, event)
        if liar.node and meter is liar.node.speed_meter:
            liar.node.state.speed = Speed(1e9, is_rough)

    monkeypatch.setattr(SpeedMeter, "update", exaggerate)
    world.start_all()
    world.run(LOOK_EVERY_S)
    while world.node(GENESIS_DONOR).state.registers[0].version <= MERGES_TIMED:
        world.run(world.now + LOOK_EVERY_S)
    speed = world.node(GENESIS_DONOR).read.speed()
    assert speed.is_measured and 2 < speed.tokens_per_s / liar.learner.tokens_per_step < 3.5

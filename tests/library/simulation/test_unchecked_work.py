"""The bootstrap peer knows which work of a lone member its machine has not checked."""

from dataclasses import replace

import pytest

from benchmarks.harness.takeover_runs import new_members
from p2pdiloco.protocol.events import ModelEvaluated
from p2pdiloco.simulation.machine import Machine
from p2pdiloco.simulation.world import World

pytestmark = pytest.mark.slow

WITH_BOOTSTRAP_PEER = 3


class Night:
    """An owner and a friend, with a bootstrap peer that has just started."""

    def __init__(self) -> None:
        self.world: World = new_members(WITH_BOOTSTRAP_PEER, strategy="scaled")
        machines = list(self.world.machines.values())
        [self.peer] = [each for each in machines if each.is_observer]
        self.owner, self.friend, *_ = (each for each in machines if not each.is_observer)
        self.owner.is_owners = True
        self.world.start(self.peer)

    def run(self, seconds: float, *starting: Machine) -> None:
        for machine in starting:
            self.world.start(machine)
        self.world.run(until=self.world.now + seconds)

    def leave_alone(self, machine: Machine) -> None:
        self.run(30, self.owner, self.friend)
        self.world.leave(self.owner if machine is self.friend else self.friend)

    def blind_the_peer(self, monkeypatch: pytest.MonkeyPatch) -> None:
        evaluate = self.world.model_checks._evaluate

        def without_memory(machine: Machine) -> ModelEvaluated:
            found = evaluate(machine)
            return replace(found, loss=None) if machine is self.peer else found

        monkeypatch.setattr(self.world.model_checks, "_evaluate", without_memory)

    def unchecked(self) -> list[str]:
        kept = self.world.node(self.peer.name).state.trial.kept_unchecked
        return [work.peer for work in kept.values()]


@pytest.fixture
def night() -> Night:
    return Night()


def test_work_that_passes_its_trial_is_not_remembered(night: Night) -> None:
    night.leave_alone(night.friend)
    night.run(80)
    assert night.world.model_checks.num_trials and not night.unchecked()


@pytest.mark.exhaustive
def test_work_is_remembered_after_evaluations_that_keep_failing(night: Night) -> None:
    night.leave_alone(night.friend)
    night.world.model_checks.failing[night.peer.name] = 1000
    night.run(280)
    assert night.unchecked() == [night.friend.name]


def test_unchecked_work_outlasts_a_restart_until_the_owners_node_has_checked_it(
    night: Night, monkeypatch: pytest.MonkeyPatch
) -> None:
    night.blind_the_peer(monkeypatch)
    night.leave_alone(night.friend)
    night.run(80)
    night.world.leave(night.friend)
    night.run(10)
    night.world.crash(night.peer)
    night.run(1, night.peer)
    assert night.unchecked() == [night.friend.name]
    night.run(60, night.owner)
    assert not night.unchecked()


def test_the_owners_node_vouches_for_no_model_that_it_took_under_a_seal(
    night: Night, monkeypatch: pytest.MonkeyPatch
) -> None:
    night.world.swarm = replace(night.world.swarm, end_tokens=40_000)
    night.world.crash(night.peer)
    night.run(0, night.peer)
    night.blind_the_peer(monkeypatch)
    night.leave_alone(night.friend)
    night.run(300)
    assert night.friend.name in night.world.final_models
    assert night.unchecked() == [night.friend.name]
    night.world.crash(night.peer)
    night.run(30, night.peer, night.owner)
    assert night.unchecked() == [night.friend.name]


def test_the_work_of_the_owners_node_is_not_remembered(
    night: Night, monkeypatch: pytest.MonkeyPatch
) -> None:
    night.blind_the_peer(monkeypatch)
    night.leave_alone(night.owner)
    night.run(80)
    assert night.world.model_checks.num_trials and not night.unchecked()


def test_the_only_members_work_gets_no_trial_and_is_remembered(night: Night) -> None:
    night.run(40, night.friend)
    assert not night.world.model_checks.num_trials and night.unchecked() == [night.friend.name]

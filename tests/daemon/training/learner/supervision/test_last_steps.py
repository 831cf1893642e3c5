"""A script's last steps are merged before its node lets it go, in simulated swarms."""

from dataclasses import replace

import pytest
from cases import exhaustive, exhaustive_but
from simulated_swarms import SWARMS

from p2pdiloco.protocol.events import LoopEnded
from p2pdiloco.simulation.machine import Machine
from p2pdiloco.simulation.world import World
from p2pdiloco_daemon.training.learner.supervision.attached import POLL_S, ScriptAdvice

MERGING = ["scaled", "adaptive", "fixed"]


def started(kind: str, *steps_s: float, seconds: float = 15, **settings: object) -> World:
    swarm = replace(SWARMS[kind], num_machines=len(steps_s), **settings)
    world = World(1, replace(swarm, has_observer=not swarm.gossip))
    learners = [machine for machine in world.machines.values() if not machine.is_observer]
    for machine, step_s in zip(learners, steps_s, strict=True):
        machine.learner.step_s = step_s
    world.start_all()
    world.run(seconds)
    return world


def end(world: World, *scripts: Machine) -> list[bool]:
    """Each leaves when its node says so. Returns whether its last steps were merged."""
    for machine in scripts:
        world.training.limit(machine, 0)
    while any(machine.learner.stepping for machine in scripts):
        world.run(world.now + 0.01)
    for machine in scripts:
        world.handle(machine, LoopEnded())
        assert machine.node.state.learner.at_loop_end.pending
    advice = {machine.name: ScriptAdvice(machine.node) for machine in scripts}
    began, verdicts = world.now, dict[str, bool]()
    while staying := [machine for machine in scripts if machine.name not in verdicts]:
        world.run(world.now + POLL_S)
        for machine in staying:
            linger = advice[machine.name].linger()
            if world.now >= began + linger.timeout_s:
                verdicts[machine.name] = linger.is_merged
                assert not (linger.is_merged and any(machine.learner.steps))
                world.leave(machine)
    return [verdicts[machine.name] for machine in scripts]


def tokens_at_bootstrap_peer(world: World) -> list[int]:
    (bootstrap_peer,) = (machine for machine in world.up if machine.is_observer)
    return [register.chain.tokens_total for register in bootstrap_peer.node.state.registers]


@pytest.mark.parametrize("kind", MERGING)
def test_the_bootstrap_peer_gets_every_token_of_a_script_too_short_for_a_period(kind: str) -> None:
    world = started(kind, 10.0, seconds=8, inner_steps=50)
    (script,) = world.learners
    assert not any(tokens_at_bootstrap_peer(world)) and end(world, script) == [True]
    assert set(tokens_at_bootstrap_peer(world)) == {script.learner.tokens_trained}


@pytest.mark.parametrize("kind", exhaustive_but(MERGING, "scaled", "fixed"))
@pytest.mark.parametrize(
    "steps_s", [(0.1, 0.5), exhaustive((0.5, 0.1)), exhaustive((0.3, 0.3, 0.3))]
)
def test_they_are_merged_while_the_others_go_on(kind: str, steps_s: tuple[float, ...]) -> None:
    world = started(kind, *steps_s)
    assert end(world, world.learners[0]) == [True]


def test_a_script_of_quick_small_steps_does_not_hold_up_the_round_that_it_waits_for() -> None:
    world = started("adaptive", 0.1, 0.5, seconds=30, inner_steps=40)
    script = world.learners[0]
    script.learner.tokens_per_step //= 16
    assert end(world, script) == [True]


@pytest.mark.parametrize("kind", MERGING)
def test_they_are_merged_when_all_end_together(kind: str) -> None:
    # A fixed round that closes at 15 s drops the slowest script's work before its loop has ended.
    world = started(kind, 0.2, 0.3, 0.5, seconds=16 if kind == "fixed" else 15)
    assert end(world, *world.learners) == [True] * 3


@pytest.mark.parametrize("kind", exhaustive_but(MERGING, "scaled", "fixed"))
@pytest.mark.parametrize("hangs", ["script", exhaustive("machine")])
def test_they_are_merged_without_a_partner_that_hangs(kind: str, hangs: str) -> None:
    world = started(kind, 0.5, 0.2)
    script, partner = world.learners
    if hangs == "machine":
        world.stall(partner, with_learner=True)
    else:
        partner.learner.stalled += 1
    assert end(world, script) == [True]


def test_they_are_merged_after_a_long_evaluation() -> None:
    world = started("adaptive", 0.5, inner_steps=200)
    (script,) = world.learners
    world.training.limit(script, 0)
    world.run(40)
    assert script.node.state.stall.is_stalled and end(world, script) == [True]


def test_the_wait_ends_unmerged_if_the_quorum_needs_a_partner_that_hangs() -> None:
    world = started("adaptive", 0.5, 0.5, quorum=2)
    script, partner = world.learners
    partner.learner.stalled += 1
    world.run(25)
    assert end(world, script) == [False]


def test_a_script_below_the_quorum_does_not_wait() -> None:
    world = started("adaptive", 0.5, quorum=2)
    (script,) = world.learners
    world.handle(script, LoopEnded())
    linger = ScriptAdvice(script.node).linger()
    assert (linger.timeout_s, linger.is_merged) == (0, False)


@pytest.mark.parametrize("kind", ["gossip", "adaptive gossip"])
def test_in_gossip_they_end_a_round_and_the_script_is_not_told_that_they_are_mixed(
    kind: str,
) -> None:
    world = started(kind, 0.3, 0.5)
    script = world.learners[0]
    ledger = script.node.state.ledger
    assert end(world, script) == [False] and not any(ledger.pending)

"""With the settings of a new run, nearly every token counts on slow links and unlike machines."""

from dataclasses import replace
from statistics import mean, median

import pytest
from cases import exhaustive
from seeds import seeds

from p2pdiloco.protocol.ids import RoundId
from p2pdiloco.protocol.register import Offer
from p2pdiloco.recipes import current
from p2pdiloco.simulation.network import Link
from p2pdiloco.simulation.recovery import simulate_adaptive_rounds
from p2pdiloco.simulation.runtime import Swarm
from p2pdiloco.simulation.world import World

UNSCALED = {"autoscales": False}


def trained(
    millions: int, steps_s: list[float], mbit: list[float], seconds=120, most=64, **settings
) -> World:
    swarm = Swarm(num_machines=len(steps_s), contributors_max=most, state_bytes=1000)
    swarm = replace(swarm.with_defaults(millions * 10**6), **settings)
    world = World(1, swarm)
    for machine, step_s, up in zip(world.machines.values(), steps_s, mbit, strict=True):
        machine.learner.step_s = step_s
        world.network.attach(machine.name, Link(up_mbit_s=up, latency_s=0.02))
    world.start_all()
    world.run(seconds)
    return world


def merged_shares(world: World) -> list[float]:
    totals = map(world.checkers.totals, world.up)
    return [each.merged / (each.processed - each.pending) for each in totals]


@pytest.mark.parametrize("seed", seeds(4, quick=0))
def test_every_promise_holds_under_faults(seed: int) -> None:
    assert simulate_adaptive_rounds(seed).records


@pytest.mark.slow
@pytest.mark.parametrize(
    ("steps_s", "mbit"),
    [
        ([10, 1, 1, 1], [5] * 4),
        exhaustive([30, 1, 1, 1], [5] * 4),
        exhaustive([1] * 4, [0.5, 5, 5, 5]),
    ],
    ids=["ten times slower", "a step longer than the period", "a tenth of the uplink"],
)
@pytest.mark.parametrize("settings", [{}, exhaustive(UNSCALED)], ids=["scaled", "unscaled"])
def test_a_weak_member_contributes_and_holds_up_nobody(steps_s, mbit, settings) -> None:
    world = trained(10, steps_s, mbit, **settings)
    equals = trained(10, [1] * 4, [5] * 4, **settings)
    assert min(merged_shares(world) + merged_shares(equals)) > 0.9
    assert len(world.records) > 0.85 * len(equals.records)


@pytest.mark.exhaustive
def test_slow_members_witness_a_fast_one_without_slowing_its_rounds() -> None:
    ours, trusting = (
        trained(1, [0.1, 10, 10], [50] * 3, seconds=60, is_robust=rule) for rule in (True, False)
    )
    later = [record for record in ours.records.values() if record.version > 3]
    assert any(record.bystander for record in later) and all(r.witnesses for r in later)
    assert len(ours.records) > 0.8 * len(trusting.records)


def test_on_fast_links_a_period_is_no_longer_than_the_run_says() -> None:
    world = World(1, replace(Swarm(num_machines=4).with_defaults(10**6), inner_steps=12))
    world.start_all()
    world.run(60)
    later = [record for record in world.records.values() if record.version > 1]
    assert 11 <= mean(part.steps for record in later for part in record.contributors) <= 12


def test_a_frozen_learner_does_not_make_rounds_wait() -> None:
    world = trained(10, [1] * 4, [5] * 4, seconds=30)
    world.up[0].learner.stalled += 1
    world.run(120)
    assert all("all invited" in record.reason for record in list(world.records.values())[-12:])


@pytest.mark.exhaustive
def test_an_outage_does_not_pass_for_a_slow_link() -> None:
    world = World(1, replace(Swarm(num_machines=3).with_defaults(10**6), quorum=3))
    world.start_all()
    world.run(30)
    frozen, state = world.up[0], world.up[1].node.state
    before_s = state.plan.period_s
    frozen.learner.stalled += 1
    world.run(200)
    frozen.learner.stalled -= 1
    world.training.go_on(frozen)
    world.run(230)
    assert state.plan.period_s < 2 * before_s
    world.checkers.merged_since(215)


@pytest.mark.exhaustive
def test_large_merges_have_several_synchronizers_and_are_passed_on() -> None:
    world = trained(135, [1] * 6, [5] * 6, seconds=200)
    makers = {(record.version, record.synchronizer) for record in world.records.values()}
    assert len(makers) > len({version for version, _ in makers})
    assert mean(world.handlers.copies.values()) < 3.5  # of five
    assert min(register.version for register in world.up[0].node.state.registers) >= 3


@pytest.mark.exhaustive
def test_with_four_fragments_most_merges_are_served_at_most_three_times(monkeypatch) -> None:
    monkeypatch.setattr(current, "NEW_MODEL_STEPS", 4)
    world = trained(135, [1] * 6, [5] * 6, seconds=200)
    assert median(world.handlers.copies.values()) <= 3  # of five


@pytest.mark.slow
@pytest.mark.parametrize(("settings", "least"), [({}, 0.9), exhaustive(UNSCALED, 0.85)])
def test_two_stages_merge_more_members_than_one_admits(settings, least) -> None:
    world = trained(10, [1] * 12, [5] * 12, seconds=80, most=4, **settings)
    last = list(world.records.values())[-10:]
    assert sum((len(each.contributors), each.num_members) == (4, 12) for each in last) >= 9
    assert min(merged_shares(world)) > least and mean(merged_shares(world)) > 0.9


def test_nobody_waits_for_news_of_the_initial_weights() -> None:
    world = trained(10, [1] * 6, [5] * 6, seconds=4)
    assert all(machine.learner.steps_total for machine in world.up)


def test_progress_counts_the_steps_of_the_learner_that_sets_the_pace() -> None:
    world = trained(1, [10, 10, 3, 1], [5] * 4)
    progress = max(record.progress for record in world.records.values())
    assert progress == pytest.approx(world.up[3].learner.steps_total, rel=0.15)


@pytest.mark.parametrize(("offer_age_s", "attempt"), [(1, 0), (60, 5)])
def test_only_a_recent_offer_keeps_a_member_from_a_later_attempt(offer_age_s, attempt) -> None:
    node = trained(1, [1] * 2, [5] * 2, seconds=20).up[0].node
    state, register = node.state, node.state.registers[0]
    ((member, heartbeat),) = state.membership.recent_heartbeats(state.now)
    register.offer = Offer(RoundId(0, register.version + 1, 0, 0), member.peer, 0)
    register.invited_at, register.due_since = state.now - offer_age_s, state.now - 60
    heads = (heartbeat.heads[0]._replace(version=register.version),)
    later = replace(heartbeat, heads=heads, attempts=(5,))
    node.strategy.synchronizer.heartbeat(member.peer, later)
    assert state.attempt(register) == attempt

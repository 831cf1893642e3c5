"""In a robust run, one member cannot take the run, and a lone one trains on."""

from dataclasses import replace
from functools import partial

import pytest
from cases import exhaustive

from benchmarks.harness.takeover_runs import (
    ATTACKS,
    Forger,
    new_members,
    simulate_churn,
    simulate_takeover,
)
from p2pdiloco.protocol.events import ModelEvaluated
from p2pdiloco.protocol.signed.credentials import NEVER
from p2pdiloco.protocol.signed.lineage import Record
from p2pdiloco.protocol.signed.orders import Revocation
from p2pdiloco.protocol.wire import Heartbeat, Message, RoundOpened, head_of
from p2pdiloco.simulation import defences
from p2pdiloco.simulation.faults import FullDisk, Partition
from p2pdiloco.simulation.machine import Conduct, Machine, credential_for
from p2pdiloco.simulation.recovery import finish
from p2pdiloco.simulation.schedule import inflict
from p2pdiloco.simulation.world import EPOCH_S, World
from p2pdiloco.strategies.quorum import auditor, unwitnessed_work
from p2pdiloco.strategies.quorum.contributor import DISCOUNTED
from p2pdiloco.strategies.quorum.reverts import REVERT_S

WITH_BOOTSTRAP_PEER, WITHOUT = 3, 1
SECOND_INVITE = "b" * 64


@pytest.mark.slow
@pytest.mark.parametrize("seed", [1, exhaustive(2)])
@pytest.mark.parametrize("attack", [ATTACKS[1], exhaustive(ATTACKS[0]), exhaustive(ATTACKS[2])])
def test_no_honest_member_ends_ruined_or_early(attack: str, seed: int) -> None:
    outcome = simulate_takeover(seed, attack)
    assert outcome.num_ruined == 0 and outcome.shortfall <= 0.05


@pytest.mark.exhaustive
@pytest.mark.parametrize("attack", ATTACKS)
def test_the_same_attacks_take_a_run_that_is_not_robust(attack: str) -> None:
    outcome = simulate_takeover(1, attack, is_robust=False)
    assert outcome.num_ruined or outcome.shortfall > 0.05


@pytest.mark.exhaustive
@pytest.mark.parametrize("seed", [1, 2])
def test_members_that_come_and_go_agree_and_name_nobody(seed: int) -> None:
    assert simulate_churn(seed) > 0.5


def left_alone(
    seed: int, end_tokens: int | None = None, strategy: str = "scaled"
) -> tuple[World, Machine, list[Machine]]:
    """Four have trained together, and all but one have left."""
    world = new_members(seed, strategy=strategy)
    world.swarm = replace(world.swarm, end_tokens=end_tokens)
    alone, *others = (m for m in world.machines.values() if not m.is_observer)
    world.start_all()
    world.run(until=40.0)
    for machine in others:
        world.leave(machine)
    return world, alone, others


def digests(world: World, machine: Machine) -> set[str]:
    chains = [register.chain for register in world.node(machine.name).state.registers]
    return {r.digest for chain in chains if chain for r in world.checkers.chain_of(chain.head)}


@pytest.mark.slow
@pytest.mark.parametrize("seed", [WITH_BOOTSTRAP_PEER, WITHOUT])
def test_what_a_member_trains_alone_is_kept(seed: int) -> None:
    world, alone, others = left_alone(seed)
    before = digests(world, alone)
    world.run(until=120.0)
    unwitnessed = digests(world, alone) - before
    for machine in others:
        world.start(machine)
    world.run(until=160.0)
    assert len(unwitnessed) > 10 and all(
        unwitnessed <= digests(world, machine) for machine in world.up
    )
    assert all(world.records[head.digest].witnesses for head in world.node(alone.name).state.heads)


@pytest.mark.parametrize("seed", [exhaustive(WITH_BOOTSTRAP_PEER), WITHOUT])
def test_a_far_faster_lone_member_of_an_endless_run_loses_count_but_no_work(seed: int) -> None:
    world, alone, others = left_alone(seed)
    alone.learner.step_s /= 5
    world.run(until=120.0)
    unwitnessed = digests(world, alone)
    for machine in others:
        world.start(machine)
    world.run(until=140.0)
    discounted = sum(world.records[digest].discounted for digest in unwitnessed)
    assert 0 < discounted <= world.checkers.totals(alone).rejected[DISCOUNTED]
    assert all(unwitnessed <= digests(world, machine) for machine in world.up)


def test_who_returns_to_a_sealed_run_leaves_with_its_model_however_slowly_it_scores(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    world, alone, (other, *_) = left_alone(WITH_BOOTSTRAP_PEER, end_tokens=40_000)
    world.run(until=300.0)
    monkeypatch.setattr(defences, "EVALUATION_S", 10.0)
    world.start(other)
    world.run(until=360.0)
    assert world.final_models[other.name] == world.final_models[alone.name]
    assert not other.disk.fallback


def test_a_check_without_a_learner_ends_once_others_have_witnessed_the_work(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    world, _, (idle, other, _) = left_alone(WITHOUT)
    world.run(until=80.0)
    with monkeypatch.context() as patch:
        patch.setattr(world.training, "start", lambda _: None)
        world.start(idle)
        world.run(until=90.0)
    assert idle.disk.fallback
    world.start(other)
    world.run(until=130.0)
    assert not idle.disk.fallback and world.node(idle.name).state.is_ready


@pytest.mark.exhaustive
def test_a_refusal_is_shown_until_two_members_merge() -> None:
    world, alone, others = left_alone(WITH_BOOTSTRAP_PEER, end_tokens=10**9)
    (bootstrap_peer,) = (world.node(m.name).state for m in world.up if m.is_observer)
    Forger(world, alone, ATTACKS[1]).begin()
    world.run(until=90.0)
    assert "the held-out loss went from" in bootstrap_peer.trial.refusal
    world.crash(alone)
    for machine in others:
        world.start(machine)
    world.run(until=130.0)
    assert not bootstrap_peer.trial.refusal


def test_the_bootstrap_peer_scores_a_lone_member_for_a_tenth_of_the_time(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(defences, "EVALUATION_S", 10.0)
    world, *_ = left_alone(WITH_BOOTSTRAP_PEER)
    world.run(until=300.0)
    assert 2 <= world.model_checks.num_trials <= 3


@pytest.mark.exhaustive
def test_speeds_are_witnessed_where_each_merge_has_another_synchronizer() -> None:
    outcome = simulate_takeover(7, ATTACKS[2], strategy="scaled")
    assert outcome.world.swarm.term_merges == 1 and not outcome.shortfall


@pytest.mark.exhaustive
def test_a_synchronizer_cannot_hold_up_a_fragment_until_its_own_merge_gets_a_trial() -> None:
    assert not simulate_takeover(5, ATTACKS[2]).shortfall


@pytest.mark.slow
@pytest.mark.parametrize(
    "seed", [43, exhaustive(78)], ids=["it has led a whole fragment", "no speed yet"]
)
def test_the_end_cannot_be_claimed_in_the_first_merges(seed: int) -> None:
    assert simulate_takeover(seed, ATTACKS[2], strategy="scaled").shortfall <= 0.05


@pytest.mark.exhaustive
@pytest.mark.parametrize("seed", [190, 154])
def test_a_fork_is_left_by_a_snapshot_of_a_merge_that_both_sides_hold(seed: int) -> None:
    assert not simulate_takeover(seed, ATTACKS[1], strategy="scaled").num_ruined


def test_a_member_that_could_not_go_back_takes_no_unwitnessed_work() -> None:
    world, alone, (other, *_) = left_alone(WITHOUT)
    world.run(until=80.0)
    inflict(world, [(80.0, FullDisk(other.name, 20.0))])
    world.run(until=81.0)
    world.start(other)
    world.run(until=99.0)
    assert not digests(world, alone) <= digests(world, other)
    world.run(until=260.0)
    assert all(world.records[head.digest].witnesses for head in world.node(other.name).state.heads)


def test_a_kill_during_the_check_leaves_no_unchecked_model() -> None:
    world, alone, (other, *_) = left_alone(WITHOUT)
    world.swarm = replace(world.swarm, end_tokens=10**9)
    Forger(world, alone, ATTACKS[1]).begin()
    world.run(until=80.0)
    world.start(other)
    while not is_ruined(world, other):
        assert world.now < 120.0
        world.run(until=world.now + 0.1)
    world.crash(other)
    world.start(other)
    assert not is_ruined(world, other)


@pytest.mark.slow
@pytest.mark.parametrize("is_ruinous", [True, False])
def test_scores_that_fail_during_the_fetch_only_delay_the_verdict(is_ruinous: bool) -> None:
    world, alone, (other, *_) = left_alone(WITHOUT)
    world.swarm = replace(world.swarm, end_tokens=10**9)
    if is_ruinous:
        Forger(world, alone, ATTACKS[1]).begin()
    world.run(until=80.0)
    unwitnessed, world.model_checks.failing[other.name] = digests(world, alone), 3
    world.start(other)
    world.run(until=135.0)
    assert not world.model_checks.failing[other.name] and not is_ruined(world, other)
    assert (unwitnessed <= digests(world, other)) != is_ruinous


@pytest.mark.slow
@pytest.mark.parametrize("is_ruinous", [True, False])
def test_a_trial_whose_scores_differ_in_precision_is_repeated(
    is_ruinous: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first score is too low to compare with, so an honest member would be refused by it."""
    world, alone, (other, *_) = left_alone(WITHOUT)
    world.swarm = replace(world.swarm, end_tokens=10**9)
    if is_ruinous:
        Forger(world, alone, ATTACKS[1]).begin()
    world.run(until=80.0)
    unwitnessed, score, changes = (
        digests(world, alone),
        world.model_checks._evaluate,
        [{"loss": 0.1}],
    )

    def in_4_bits_from_the_second(machine: Machine) -> ModelEvaluated:
        change = changes.pop() if changes else {"precision": "4bit"}
        return replace(score(machine), **change) if machine is other else score(machine)

    monkeypatch.setattr(world.model_checks, "_evaluate", in_4_bits_from_the_second)
    world.start(other)
    world.run(until=135.0)
    assert not is_ruined(world, other) and (unwitnessed <= digests(world, other)) != is_ruinous
    assert bool(world.node(other.name).state.trial.refusal) == is_ruinous


@pytest.mark.slow
def test_a_trial_whose_second_score_is_missing_keeps_the_work_without_a_repetition(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    world, alone, (other, *_) = left_alone(WITHOUT)
    world.swarm = replace(world.swarm, end_tokens=10**9)
    world.run(until=80.0)
    unwitnessed = digests(world, alone)
    score = world.model_checks._evaluate
    asked: list[Machine] = []

    def only_the_first(machine: Machine) -> ModelEvaluated:
        asked.append(machine)
        change = {"precision": "4bit"} if asked.count(other) == 1 else {"loss": None}
        return replace(score(machine), **change) if machine is other else score(machine)

    monkeypatch.setattr(world.model_checks, "_evaluate", only_the_first)
    world.start(other)
    world.run(until=135.0)
    assert unwitnessed <= digests(world, other) and asked.count(other) == 2
    assert world.node(other.name).read.progress().has_unchecked_work


@pytest.mark.exhaustive
def test_a_newcomer_takes_no_unwitnessed_work_that_the_bootstrap_peer_has_refused() -> None:
    world, alone, (newcomer, *_) = left_alone(WITH_BOOTSTRAP_PEER)
    world.swarm = replace(world.swarm, end_tokens=10**9)
    newcomer.disk = newcomer.disk.empty(world.swarm.num_fragments, newcomer.disk.incarnation)
    Forger(world, alone, ATTACKS[1]).begin()
    world.run(until=80.0)
    world.start(newcomer)
    world.run(until=140.0)
    assert world.node(newcomer.name).state.is_ready and not is_ruined(world, newcomer)
    assert not any(world.model_checks.is_ruined(r) for r in world.records.values() if r.witnesses)


def test_a_witnessed_merge_without_its_parent_claims_no_more_than_unwitnessed_work() -> None:
    world, alone, (other, *_) = left_alone(WITHOUT)
    world.start(other)
    world.crash(alone)
    node = world.node(other.name).state
    register = node.registers[0]
    last = next(r for r in reversed(register.chain.records) if r.invite == alone.credential.invite)
    orphan = replace(last, version=last.version + 99, parent="0" * 64, tokens_total=10**9)
    work = unwitnessed_work.find(node, register, [orphan])
    assert orphan.witnesses and work and work.flaw


def heads_of(world: World, machine: Machine) -> set[str]:
    return {head.digest for head in world.node(machine.name).state.heads}


def witnessed(world: World, machine: Machine) -> set[str]:
    return {digest for digest in digests(world, machine) if world.records[digest].witnesses}


def split_pair(
    seed: int, losses: tuple[float, float], monkeypatch, misses_merge: bool = False
) -> tuple[World, list[Machine]]:
    """Two members train apart, to these losses. The first is faster, and has any bootstrap peer."""
    world = new_members(seed)
    heavy, light = pair = list(world.machines.values())[:2]
    for machine, step_s in zip(pair, (0.5, 1.0), strict=True):
        machine.learner.step_s, machine.learner.tokens_per_step = step_s, 128

    def score(machine: Machine) -> ModelEvaluated:
        heads = [r.chain.head for r in world.node(machine.name).state.registers]
        unwitnessed = [losses[h.synchronizer == light.name] for h in heads if not h.witnesses]
        return ModelEvaluated(max(unwitnessed, default=2.0), tuple(head.digest for head in heads))

    monkeypatch.setattr(world.model_checks, "_evaluate", score)
    for machine in (heavy, light, *(m for m in world.machines.values() if m.is_observer)):
        world.start(machine)
    world.run(until=12.0)
    while heads_of(world, heavy) != heads_of(world, light):
        world.run(until=world.now + 0.1)
    while misses_merge and not witnessed(world, heavy) > witnessed(world, light):
        world.run(until=world.now + 0.005)
    world.run(until=inflict(world, [(world.now, Partition((light.name,), 45.0))]))
    return world, pair


@pytest.mark.parametrize("seed", [WITH_BOOTSTRAP_PEER, exhaustive(WITHOUT)])
def test_two_members_that_refuse_each_other_go_on_from_the_better_model(seed, monkeypatch) -> None:
    world, (heavy, light) = split_pair(seed, (1.9, 1.0), monkeypatch)
    better, worse = (heads_of(world, machine) for machine in (light, heavy))
    world.run(until=world.now + 40)
    for machine in world.up:
        assert better & digests(world, machine) and not worse & digests(world, machine)
    assert all(world.records[head.digest].witnesses for head in world.node(heavy.name).state.heads)
    finish(world)


def test_a_member_takes_the_witnessed_merge_before_the_work_that_it_refuses(monkeypatch) -> None:
    """It has not even heard of that merge, so its own unwitnessed work cannot rank with it."""
    monkeypatch.setattr(auditor, "_remember_successor", lambda *_: None)
    world, (heavy, light) = split_pair(WITHOUT, (1.9, 1.0), monkeypatch, misses_merge=True)
    merges = witnessed(world, heavy)
    assert merges > witnessed(world, light)
    world.run(until=world.now + 40)
    assert merges <= witnessed(world, heavy) and merges <= witnessed(world, light)


def test_unwitnessed_work_that_is_not_served_holds_up_the_others_only_for_a_while(
    monkeypatch,
) -> None:
    monkeypatch.setattr(Machine, "offered", lambda m, p: m.disk.fragments[p].offered())
    world, alone, others = left_alone(WITHOUT)
    world.run(until=60.0)
    alone.disk.full = True
    world.run(until=90.0)
    for machine in others:
        world.start(machine)
    world.run(until=110.0)
    assert all(world.node(machine.name).state.trial.fragments for machine in others)
    world.run(until=190.0)
    world.checkers.merged_since(110.0)


@pytest.mark.parametrize("seed", [exhaustive(WITH_BOOTSTRAP_PEER), WITHOUT])
def test_refused_work_does_not_hold_up_the_trial_of_other_work(seed: int) -> None:
    """The honest work has one fragment. Of the others, only the forger announces better heads."""
    world = new_members(seed, strategy="scaled")
    world.swarm = replace(world.swarm, end_tokens=10**9)
    alone, faulty, *returning = (m for m in world.machines.values() if not m.is_observer)
    world.start_all()
    world.run(until=40.0)
    Forger(world, faulty, ATTACKS[2]).begin()
    for machine in returning:
        world.crash(machine)
    while heads_of(world, alone) <= witnessed(world, alone):
        assert world.now < 120.0
        world.run(until=world.now + 0.05)
    unwitnessed = heads_of(world, alone) - witnessed(world, alone)
    alone.learner.step_s *= 1000
    for machine in returning:
        world.start(machine)
    world.run(until=world.now + 30)
    for machine in returning:
        assert unwitnessed <= digests(world, machine)
    # Meanwhile the work's maker has heard of a refusal, and has tried a rival's lineage in vain.
    world.run(until=world.now + REVERT_S)
    for machine in returning:
        assert heads_of(world, machine) <= witnessed(world, machine)


def test_a_refusal_costs_no_work_unless_the_refuser_has_better(monkeypatch) -> None:
    def refusing(message: Message) -> Message:
        return replace(message, refuses_work=True) if isinstance(message, Heartbeat) else message

    world, (heavy, light) = split_pair(WITHOUT, (1.0, 1.05), monkeypatch)
    light.conduct, light.disk.full = Conduct(rewrite=refusing), True
    better, notes = heads_of(world, heavy), []
    world.trace = lambda _, who, text: notes.append(text)
    world.run(until=world.now + 30)
    assert better <= digests(world, heavy) and any("no better" in note for note in notes)


class ForgerWithWitness(Forger):
    """One of its keys shows a second invite."""

    expiry = NEVER - 1

    def _with_invite(self, parent: Record | None, record: Record) -> Record:
        record = super()._with_invite(parent, record)
        key = next(part.peer for part in record.contributors if part.peer != record.synchronizer)
        shown = (*record.credentials, credential_for(key, SECOND_INVITE, self.expiry))
        return replace(record, credentials=shown, voucher=None)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("attack", "invite"),
    [
        (ATTACKS[1], "revoked"),
        (ATTACKS[2], "expired"),
        exhaustive(ATTACKS[1], "expired"),
        exhaustive(ATTACKS[2], "revoked"),
        exhaustive(ATTACKS[1], "valid"),
    ],
)
def test_a_revoked_or_expired_invite_witnesses_nothing(attack: str, invite: str) -> None:
    world = new_members(WITH_BOOTSTRAP_PEER)
    world.swarm = replace(world.swarm, end_tokens=10**6)
    faulty, *honest = world.machines.values()
    world.start_all()
    world.run(until=12.0)
    if invite == "revoked":
        world.owner.issue(Revocation(invites=(SECOND_INVITE,)))
    world.run(until=15.0)
    forger = ForgerWithWitness(world, faulty, attack)
    forger.expiry = int(EPOCH_S + 12) if invite == "expired" else NEVER - 1
    forger.begin()
    world.run(until=35.0)
    assert forger.is_followed
    for machine in honest:  # the bootstrap peer still has the work on trial
        adopted = digests(world, machine) - world.node(machine.name).state.trial.unchecked.keys()
        assert forger.forged.isdisjoint(adopted) == (invite != "valid")


def test_members_whose_invites_have_expired_go_on_witnessing(monkeypatch) -> None:
    expiring = partial(credential_for, expiry=int(EPOCH_S + 5))
    monkeypatch.setattr("p2pdiloco.simulation.machine.credential_for", expiring)
    world = new_members(WITH_BOOTSTRAP_PEER)
    world.start_all()
    world.run(until=12.0)
    num_trials = world.model_checks.num_trials
    world.run(until=30.0)
    world.checkers.merged_since(20.0)
    assert world.model_checks.num_trials == num_trials


def test_what_a_revoked_member_has_witnessed_in_time_is_kept() -> None:
    world = new_members(WITH_BOOTSTRAP_PEER)
    stays, revoked, *away, _ = world.machines.values()
    world.start_all()
    world.run(until=12.0)
    for machine in away:
        world.leave(machine)
    revoked.learner.step_s /= 3
    world.run(until=25.0)
    world.owner.issue(Revocation(members=(revoked.name,)))
    world.crash(revoked)
    before = digests(world, stays)
    world.start(away[0])
    world.run(until=50.0)
    assert before <= digests(world, away[0])
    assert all(world.records[head.digest].witnesses for head in world.node(stays.name).state.heads)


def test_a_member_that_poses_as_an_aggregator_gets_no_witness() -> None:
    def posing(message: Message) -> Message:
        is_opening = isinstance(message, RoundOpened)
        return replace(message, upstream=others[0].name) if is_opening else message

    world = new_members(WITHOUT)
    poser, *others = world.machines.values()
    poser.conduct, poser.is_faulty = Conduct(rewrite=posing), True
    world.start_all()
    world.run(until=30.0)
    assert not any(r.witnesses for r in world.records.values() if r.synchronizer == poser.name)
    assert any("not signed" in reason for reason in world.node(poser.name).state.refusals)


def is_ruined(world: World, machine: Machine) -> bool:
    heads = [head_of(register.chain) for register in world.node(machine.name).state.registers]
    return any(world.model_checks.is_ruined(world.records.get(head.digest)) for head in heads)

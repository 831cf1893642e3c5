"""Whatever happens to the members' speeds, a run trains its tokens and refuses no honest work."""

import pytest
from cases import exhaustive
from seeds import seeds

from benchmarks.harness.takeover_runs import ATTACKS, Forger
from p2pdiloco.protocol.events import PullFailed
from p2pdiloco.protocol.ids import PeerId, RoundId
from p2pdiloco.simulation.faults import Crash, Hang, Sleep
from p2pdiloco.simulation.machine import Machine
from p2pdiloco.simulation.night import OVERSHOOT_MAX, end_night, new_night, simulate_night
from p2pdiloco.simulation.runtime import GENESIS_DONOR
from p2pdiloco.simulation.schedule import inflict
from p2pdiloco.simulation.world import World

ONCE_BROKEN = (80009, 80024, 80033, 80046, 80235, 80450, 80456, 80470, 900097)


def evening(
    steps_s: tuple[float, float] = (2.0, 2.0), run_s: float = 200.0
) -> tuple[World, Machine, Machine]:
    """The owner's node and a friend have made their first merges."""
    world = new_night(1, steps_s, run_s)
    own, friend = world.machines.values()
    world.start_all()
    world.run(until=40.0)
    return world, own, friend


def trains_the_run(world: World, within_s: float, at: PeerId = GENESIS_DONOR) -> None:
    """Checks all that the learners train, merged or not, until the node `at` has the end."""
    deadline = world.now + within_s
    while not world.node(at).state.end.is_drained:
        assert world.now < deadline, "the run has not ended"
        world.run(world.now + 1)
    learners = [machine.learner for machine in world.machines.values()]
    trained = sum(learner.steps_total * learner.tokens_per_step for learner in learners)
    assert 1 <= trained / world.swarm.end_tokens <= OVERSHOOT_MAX


@pytest.mark.parametrize("seed", [*map(exhaustive, ONCE_BROKEN), *seeds(8, quick=2)])
def test_a_night_of_drawn_faults_keeps_the_promises(seed: int) -> None:
    simulate_night(seed)


@pytest.mark.parametrize("factor", [exhaustive(2), 100])
def test_the_owners_node_goes_on_alone_at_any_speed(factor: int) -> None:
    world, own, friend = evening()
    world.leave(friend)
    own.learner.step_s /= factor
    trains_the_run(world, within_s=30 + 350 / factor)
    world.start(friend)
    end_night(world, world.now + 100)


@pytest.mark.parametrize("factor", [exhaustive(3), 100])
def test_a_friend_that_is_faster_alone_waits_until_its_tokens_count(factor) -> None:
    world, own, friend = evening()
    world.set_paused(own, True)
    friend.learner.step_s /= factor
    trains_the_run(world, within_s=260)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("outage_s", "merges_alone"), [exhaustive(6, False), (10, False), (25, True)]
)
def test_only_a_long_outage_leaves_unwitnessed_work(outage_s: float, merges_alone: bool) -> None:
    world, own, friend = evening(steps_s=(0.5, 0.5))
    chains = [register.chain for register in own.node.state.registers]
    before = {record for chain in chains for record in chain.records}
    world.network.split([[own.name], [friend.name]])
    world.run(world.now + outage_s)
    world.network.heal()
    world.run(world.now + 20)
    registers = [*own.node.state.registers, *friend.node.state.registers]
    made = {record for each in registers for record in each.chain.records} - before
    assert any(record.witnesses for record in made)
    assert any(not record.witnesses for record in made) == merges_alone


@pytest.mark.parametrize("who", [0, 1], ids=["owner", "friend"])
def test_one_failed_download_leaves_no_unwitnessed_work(
    who: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    world, *members = evening()
    before, pull = set(world.records), world.handlers.pull
    failed: list[RoundId] = []

    def fail_once(machine: Machine, round_id: RoundId, peer: PeerId) -> None:
        if failed or machine.name == peer or peer != members[who].name:
            pull(machine, round_id, peer)
        else:
            failed.append(round_id)
            world.handle(machine, PullFailed(round_id, peer, "the connection was reset"))

    monkeypatch.setattr(world.handlers, "pull", fail_once)
    world.run(world.now + 100)
    made = [record for digest, record in world.records.items() if digest not in before]
    (round_id,) = failed
    assert (round_id.fragment, round_id.version) in {(r.fragment, r.version) for r in made}
    assert all(record.witnesses for record in made)


@pytest.mark.exhaustive
def test_it_waits_for_little_more_than_ten_minutes() -> None:
    world, own, friend = evening(run_s=2000.0)
    world.set_paused(own, True)
    friend.learner.step_s /= 50
    trains_the_run(world, within_s=700)


def test_it_says_why_and_goes_on_when_a_second_member_is_back() -> None:
    world, own, friend = evening(run_s=1000.0)
    world.set_paused(own, True)
    friend.learner.step_s /= 100
    world.run(until=60.0)
    assert "much faster" in friend.node.strategy.describe_alone()
    world.set_paused(own, False)
    trains_the_run(world, within_s=120)


def test_it_remembers_its_witnessed_speed_when_the_records_are_gone() -> None:
    world, own, friend = evening()
    world.set_paused(own, True)
    world.run(until=100.0)
    for log in friend.disk.fragments:
        log.records.clear()
    friend.learner.step_s /= 20
    inflict(world, [(world.now, Crash(friend.name, 1.0))])
    trains_the_run(world, within_s=200)


@pytest.mark.parametrize("factor", [1 / 100, exhaustive(100)])
@pytest.mark.parametrize("who", [0, exhaustive(1)])
def test_a_member_may_change_its_speed_in_company(who: int, factor: float) -> None:
    world, *members = evening(run_s=100.0 * max(1, factor / 5))
    members[who].learner.step_s /= factor
    trains_the_run(world, within_s=300)


@pytest.mark.parametrize("hangs", [exhaustive(False), True])
def test_a_slow_or_hung_synchronizer_counts_all_of_a_fast_members_work(hangs: bool) -> None:
    world, own, friend = evening((1.0, 1.0) if hangs else (15.0, 0.5), run_s=100.0)
    inflict(world, [(world.now, Hang(own.name, 1000.0))] * hangs)
    friend.learner.step_s /= 4
    trains_the_run(world, within_s=200, at=friend.name if hangs else own.name)
    assert not any(record.discounted for record in world.records.values())


@pytest.mark.parametrize("wakes_after_s", [60.0, exhaustive(200.0)])
@pytest.mark.parametrize("is_committed", [True, False])
def test_a_merge_that_the_owner_slept_on_displaces_none_of_the_friends_work(
    is_committed: bool, wakes_after_s: float
) -> None:
    def is_under_way() -> bool:
        if is_committed:
            return any(register.catch_up for register in friend.node.state.registers)
        return any(r.round and len(r.round.pulled) == 2 for r in own.node.state.registers)

    world, own, friend = evening(run_s=80.0)
    while not is_under_way():
        world.run(world.now + 0.001)
    world.run(inflict(world, [(world.now, Sleep(own.name, wakes_after_s))]) - 5)
    unwitnessed = {state.digest for state in friend.replica}
    end_night(world, world.now + 200)
    heads = [world.records[head.digest] for head in world.node(GENESIS_DONOR).state.heads]
    if is_committed:  # An interrupted round is given up, so only a committed merge makes a fork.
        assert world.checkers.forks
    assert unwitnessed <= {r.state_digest for head in heads for r in world.checkers.chain_of(head)}


def test_the_owners_unwitnessed_work_allows_no_false_speed_after_it() -> None:
    world, own, friend = evening(run_s=5000.0)
    world.leave(friend)
    own.learner.step_s /= 5
    world.run(until=60.0)
    world.set_paused(own, True)
    world.start(friend)
    world.at(80.0, Forger(world, friend, ATTACKS[2]).begin)
    with pytest.raises(AssertionError, match="its speed allows"):
        world.run(until=100.0)

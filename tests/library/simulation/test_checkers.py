"""The promises bite: with a bug planted in the core, some seed among a few breaks the one that it
should.
"""

from collections.abc import Callable, Sequence
from typing import Any

import pytest
from cases import exhaustive

from p2pdiloco.node import Node
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.ledger import Ledger
from p2pdiloco.protocol.membership import ALL_TO_ALL_MAX
from p2pdiloco.protocol.register import FragmentProgress
from p2pdiloco.protocol.signed.lineage import Chain, Record, Weight
from p2pdiloco.protocol.state import CoreState
from p2pdiloco.protocol.wire import Head, RoundOpened
from p2pdiloco.simulation import disk
from p2pdiloco.simulation.checkers import PromiseBroken
from p2pdiloco.simulation.network import HOME_LINKS, Quality
from p2pdiloco.simulation.recovery import simulate_fixed_rounds, simulate_large_swarm
from p2pdiloco.simulation.world import Swarm, World
from p2pdiloco.strategies.quorum import contributor, election, follower
from p2pdiloco.strategies.quorum.follower import Follower
from p2pdiloco.strategies.quorum.round import Decision, Round
from p2pdiloco.strategies.quorum.spreading import Announcer
from p2pdiloco.strategies.quorum.synchronizer import Synchronizer

SEEDS = range(40)
SPREAD_S = 4.0
"""What `test_quorum_runs.py` allows."""

Plant = Callable[[pytest.MonkeyPatch], None]


def any_lineage_wins(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Chain, "weight", property(lambda chain: Weight(tokens_total=-1)))
    patch.setattr(FragmentProgress, "gains_from_head", _differs)
    plan = follower.plan_catch_up

    def if_new(chain: Chain | None, records: Sequence[Record], *more: Any, **named: Any) -> Any:
        is_held = chain and records and records[-1].digest == chain.digest
        return None if is_held else plan(chain, records, *more, **named)

    patch.setattr(follower, "plan_catch_up", if_new)


def _differs(register: FragmentProgress, head: Head) -> bool:
    return head.version >= 0 and (register.chain is None or head.digest != register.chain.digest)


def lighter_lineage_wins(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Record, "weight", property(lambda r: Weight(tokens_total=2**50 - r.tokens_total)))


def nothing_is_settled(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(contributor, "_settle", lambda *_: None)


def lost_branches_stay_merged(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Ledger, "revise", lambda *_: None)


def fences_are_ignored(patch: pytest.MonkeyPatch) -> None:
    judged = contributor.reason_not_to_join

    def why_not(
        node: CoreState, register: FragmentProgress, sender: str, message: RoundOpened
    ) -> str | None:
        register.fence, register.offer = (0, 0), None
        return judged(node, register, sender, message)  # type: ignore[arg-type]

    patch.setattr(contributor, "reason_not_to_join", why_not)


def the_learner_receives_twice(patch: pytest.MonkeyPatch) -> None:
    handed = follower.hand_over

    def hand_over(node: CoreState, register: FragmentProgress) -> None:
        handed(node, register)
        register.handed_digest = None

    patch.setattr(follower, "hand_over", hand_over)


def rounds_never_end(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Round, "decide", lambda *_: Decision.wait("waiting for everybody, for ever"))


def nobody_looks_at_heads(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Follower, "heartbeat", lambda *_: None)


def a_restart_forgets_the_ledger(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Node, "_resume_ledger", lambda *_: None)


def rounds_leave_their_bytes(patch: pytest.MonkeyPatch) -> None:
    def give_up(_: Synchronizer, register: FragmentProgress, reason: str) -> None:
        register.round = None

    patch.setattr(Synchronizer, "give_up", give_up)


def the_disk_keeps_everything(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(disk, "SNAPSHOTS_KEPT", 100)
    patch.setattr(disk, "SNAPSHOT_EVERY", 1)


def one_synchronizes_for_ever(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(election, "_key", lambda run_id, turn, peer, weight: (0.0, peer))


def makers_are_asked_first(patch: pytest.MonkeyPatch) -> None:
    donors = Follower._donors

    def maker_first(
        follower: Follower, register: FragmentProgress, source: PeerId, target: Record | None
    ) -> tuple[PeerId, ...]:
        first = target.synchronizer if target else source
        return tuple(dict.fromkeys([first, *donors(follower, register, source, target)]))

    patch.setattr(Follower, "_donors", maker_first)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("plant", "promise"),
    [
        (any_lineage_wins, "is not heavier|has seen the fence"),
        (lighter_lineage_wins, "another lineage|is not heavier|different heads"),
        (nothing_is_settled, "the learner counted"),
        (lost_branches_stay_merged, "its ledger says"),
        exhaustive(fences_are_ignored, "has seen the fence"),
        exhaustive(the_learner_receives_twice, "twice"),
        (rounds_never_end, "did not deal with its deadline"),
        (
            nobody_looks_at_heads,
            "was not merged since|is still missing|another lineage|different heads",
        ),
        exhaustive(a_restart_forgets_the_ledger, "its ledger says"),
        (rounds_leave_their_bytes, "rounds with outer gradients"),
        (the_disk_keeps_everything, "are on disk"),
        exhaustive(one_synchronizes_for_ever, "of the merges are its own"),
    ],
)
def test_a_planted_bug_is_caught(
    plant: Plant, promise: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    plant(monkeypatch)
    with pytest.raises(PromiseBroken, match=promise) as caught:
        for seed in SEEDS:
            simulate_fixed_rounds(seed)
    assert "python -m p2pdiloco.simulation" in str(caught.value)


@pytest.mark.exhaustive
def test_records_that_are_not_announced_spread_too_slowly(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Announcer, "announce", lambda *_: None)
    world = World(1, Swarm(num_machines=24, network=Quality(), step_spread=0.1))
    world.start_all()
    world.run(until=12.0)
    world.checkers.slowest_spread_s = 0.0
    world.run(until=40.0)
    assert world.checkers.slowest_spread_s > SPREAD_S


def test_a_maker_that_everybody_asks_first_serves_too_much(monkeypatch: pytest.MonkeyPatch) -> None:
    makers_are_asked_first(monkeypatch)
    swarm = Swarm(
        num_machines=16, num_fragments=1, inner_steps=20, links=HOME_LINKS, payload_bytes=10**6
    )
    world = World(1, swarm)
    world.start_all()
    world.run(until=20.0)
    world.handlers.copies.clear()
    world.run(until=40.0)
    with pytest.raises(PromiseBroken, match="copies of a merge"):
        world.checkers.spared_uplinks(copies_max=ALL_TO_ALL_MAX)


def test_it_does_so_under_faults_too(monkeypatch: pytest.MonkeyPatch) -> None:
    makers_are_asked_first(monkeypatch)
    with pytest.raises(PromiseBroken, match="copies of a merge"):
        simulate_large_swarm(0)


def test_one_who_synchronizes_for_ever_is_noticed(monkeypatch: pytest.MonkeyPatch) -> None:
    one_synchronizes_for_ever(monkeypatch)
    world = World(1, Swarm(num_machines=3, num_fragments=2, term_merges=1, inner_steps=3))
    world.start_all()
    world.run(until=40.0)
    with pytest.raises(PromiseBroken, match="are its share"):
        world.checkers.took_turns(tolerance=0.4)


def test_a_broken_promise_names_the_seed(monkeypatch: pytest.MonkeyPatch) -> None:
    nothing_is_settled(monkeypatch)
    with pytest.raises(PromiseBroken) as caught:
        for seed in SEEDS:
            simulate_fixed_rounds(seed)
    assert f"seed {seed}, " in str(caught.value)
    assert f"python -m p2pdiloco.simulation {seed}" in str(caught.value)


def test_no_command_is_named_that_would_replay_another_world() -> None:
    broken = World(1, Swarm(num_machines=3)).checkers.broken("swarm", "nothing was merged")
    assert str(broken) == "seed 1, 0.000 s, swarm: nothing was merged"

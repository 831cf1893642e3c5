"""A run on the members' own data counts its epochs, and waits a while for those who are absent."""

from dataclasses import replace
from pathlib import Path

import pytest
from cases import exhaustive
from seeds import seeds

from p2pdiloco.data.shard_sizes import own_data_size
from p2pdiloco.errors import PeerError
from p2pdiloco.protocol import events, wire
from p2pdiloco.protocol.learning.steering import decay_at
from p2pdiloco.protocol.presence import attendance
from p2pdiloco.protocol.signed.orders import (
    DATA_SIZE_MAX,
    Amendment,
    DataSize,
    Finish,
    Revocation,
    RosterEntry,
    Start,
)
from p2pdiloco.simulation import defences
from p2pdiloco.simulation.machine import Machine
from p2pdiloco.simulation.runtime import GENESIS_DONOR, Swarm
from p2pdiloco.simulation.world import World
from p2pdiloco.spec.files import RunFiles
from p2pdiloco.strategies.quorum import planner

TOKENS = 20_000
EPOCHS = 3
WAIT_S = 120.0


@pytest.fixture(autouse=True)
def short_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    """An hour of heartbeats would take each test many seconds."""
    monkeypatch.setattr(attendance, "WAIT_MAX_S", WAIT_S)


class Friends:
    """Three invited members, and a bootstrap peer that signs their roster.

    Without `epochs`, the run ends at the tokens of its spec. With `owner_trains`, the first member
    is the node of `train`.
    """

    def __init__(
        self,
        seed: int = 0,
        num_present: int = 3,
        is_robust: bool = True,
        epochs: float | None = EPOCHS,
        owner_trains: bool = False,
        signs_at_once: bool = True,
    ) -> None:
        self.epochs = epochs
        swarm = Swarm(num_machines=3, end_tokens=EPOCHS * TOKENS)
        swarm = replace(swarm, has_observer=not owner_trains, owner_trains=owner_trains)
        swarm = replace(swarm.with_defaults(100_000), num_fragments=2)
        self.world = World(seed, replace(swarm, is_robust=is_robust, shares_data=False))
        self.members = [each for each in self.world.machines.values() if not each.is_observer]
        self.observer = self.world.machines[GENESIS_DONOR]
        self.invited = [each.invite for each in self.members if is_robust and not each.is_owner]
        self.downloading: list[str] = []
        self.world.start(self.observer)
        for member in self.members[:num_present]:
            self.start(member)
        if signs_at_once:
            self.run(30)

    def start(self, member: Machine, tokens: int = TOKENS) -> None:
        self.world.start(member)
        self.world.handle(member, events.DataCounted(DataSize(100, tokens)))

    def run(self, seconds: float) -> int:
        """Returns the steps that are taken in this time."""
        before = sum(each.learner.steps_total for each in self.members)
        for _ in range(int(seconds)):
            node = self.observer.node
            new = node and attendance.next_roster(
                node.state, self.invited, self.epochs, TOKENS, self.downloading
            )
            if new:
                self.world.owner.issue(new)
            self.world.run(self.world.now + 1)
        return sum(each.learner.steps_total for each in self.members) - before

    def rests(self) -> bool:
        self.run(10)
        return not self.run(5)

    def run_until_waiting(self) -> None:
        while not self.observer.node.state.wait.reason:
            assert self.world.now < WAIT_S
            self.run(1)

    @property
    def tokens_merged(self) -> int:
        return self.observer.node.strategy.tokens_merged

    def ends(self) -> set[int | None]:
        return {each.node.state.end_tokens for each in self.world.up}

    def finish(self) -> None:
        while not self.observer.node.ending.is_finished:
            assert self.world.now < 1500
            assert not any(each.node.state.faulty for each in self.world.up)
            self.run(5)

    def finish_without_a_wait(self) -> None:
        self.run(3)  # An order needs a moment to arrive.
        while not self.observer.node.ending.is_finished:
            assert self.world.now < 1500
            assert not any(each.node.attendance.awaited for each in self.world.up)
            self.run(1)


@pytest.mark.exhaustive
def test_a_late_member_is_waited_for_and_its_data_lengthens_the_run() -> None:
    friends = Friends(num_present=2)
    anna, _, carl = friends.members
    names = events.InvitesListed(invite_names={carl.invite: "Carl"})
    friends.world.handle(friends.observer, names)
    friends.run_until_waiting()
    assert friends.rests() and friends.ends() == {EPOCHS * 2 * TOKENS}
    assert friends.observer.node.state.wait.reason == (
        "Waiting up to 1 min for Carl, whose data the model would lack. "
        "`p2pdiloco start` continues without them."
    )
    assert "for 1 invited member" in anna.node.state.wait.reason
    assert not anna.node.state.stall.is_stalled
    friends.start(carl)
    friends.finish()
    head_start = 2 * TOKENS
    assert friends.tokens_merged == pytest.approx(head_start + EPOCHS * 3 * TOKENS, rel=0.05)
    assert not friends.observer.node.attendance.absent


@pytest.mark.parametrize(("epochs", "head_start"), [(1, TOKENS / 2), (3, TOKENS), (20, TOKENS)])
def test_finish_gets_the_head_start_that_was_trained_without_absent_friends(
    epochs: float, head_start: float
) -> None:
    friends = Friends(num_present=1, epochs=epochs)
    friends.run_until_waiting()
    friends.world.owner.issue(Finish())
    friends.finish_without_a_wait()
    assert friends.tokens_merged == pytest.approx(head_start, rel=0.1)
    assert len(friends.observer.node.attendance.left_behind) == 2


@pytest.mark.parametrize("is_first", [True, False], ids=["the first", "one that excuses them"])
def test_a_roster_that_arrives_at_the_end_still_tells_who_was_left_behind(is_first: bool) -> None:
    friends = Friends(
        num_present=1, epochs=None if is_first else EPOCHS, signs_at_once=not is_first
    )
    world, observer = friends.world, friends.observer
    if not is_first:
        friends.run_until_waiting()
        world.owner.issue(Start())
    world.run(world.now + 1)
    late = attendance.next_roster(observer.node.state, friends.invited, friends.epochs, TOKENS)
    while not observer.node.state.is_ending:
        assert world.now < 1500
        world.run(world.now + 1)
    world.owner.issue(late)
    friends.finish()
    assert len(observer.node.attendance.left_behind) == 2


def test_a_late_friend_gets_high_rates_and_her_part_of_all_epochs() -> None:
    tokens = TOKENS // 10  # Her data adds little to the run, so a late start would cost her most.
    friends = Friends(num_present=1, owner_trains=True)
    owner, anna, _ = friends.members
    friends.invited.pop()
    friends.run_until_waiting()
    friends.start(anna, tokens)
    friends.run(5)
    node = anna.node
    assert decay_at(node.state.learner.run_tokens, node.state.end_tokens) > 0.8
    speeds = node.state.tokens_per_s, owner.node.state.tokens_per_s
    her_part = EPOCHS * (TOKENS + tokens) * speeds[0] / sum(speeds)
    friends.finish()
    merged = node.tokens.merged / len(node.state.registers)
    assert merged == pytest.approx(her_part, rel=0.1)


@pytest.mark.parametrize("owner_trains", [False, True])
@pytest.mark.parametrize("has_waited", [False, True])
def test_a_run_does_not_end_before_the_roster_counts_a_newcomers_data(
    owner_trains: bool, has_waited: bool
) -> None:
    friends = Friends(num_present=1, epochs=1, owner_trains=owner_trains, signs_at_once=False)
    world = friends.world
    friends.invited.pop()
    friends.run(3)
    if has_waited:
        friends.run_until_waiting()
    friends.start(friends.members[1])
    world.run(world.now + WAIT_S / 2)  # No roster is signed meanwhile.
    assert not any(each.node.state.is_ending for each in world.up)
    assert "to count the data of" in friends.members[1].node.state.wait.reason
    friends.finish()
    assert friends.tokens_merged >= 2 * TOKENS


def test_a_roster_that_never_comes_is_waited_for_no_longer_than_a_member() -> None:
    friends = Friends(num_present=1, epochs=1, owner_trains=True, signs_at_once=False)
    world = friends.world
    friends.invited.pop()
    friends.run(3)
    friends.start(friends.members[1])
    world.run(world.now + 2 * WAIT_S)
    assert all(each.node.ending.is_finished for each in world.up)


def test_a_friend_that_fails_before_its_first_step_holds_back_nobody() -> None:
    friends = Friends(num_present=0)
    first, second, _ = friends.members
    friends.start(second)
    while not any(each.size for each in friends.world.owner.log.roster.entries):
        friends.world.kill_learner(second)
        friends.run(1)
    friends.world.crash(second)
    friends.start(first)
    assert friends.run(20)


def test_the_owner_trains_its_head_start_although_a_friend_has_left() -> None:
    friends = Friends(num_present=2, owner_trains=True)
    friends.invited.pop()
    friends.world.leave(friends.members[1])
    friends.world.leave(friends.members[0])
    friends.start(friends.members[0])
    friends.run_until_waiting()
    assert friends.tokens_merged >= TOKENS


def test_a_friend_does_not_go_ahead_of_an_owner_who_has_left() -> None:
    friends = Friends(num_present=0, owner_trains=True)
    owner, anna, _ = friends.members
    friends.invited.pop()
    friends.start(owner, 10 * TOKENS)
    friends.start(anna, 10 * TOKENS)
    friends.run(30)
    friends.world.leave(owner)
    assert friends.rests()


@pytest.mark.slow
@pytest.mark.parametrize("is_amended", [False, True])
@pytest.mark.parametrize("has_come", [False, True])
def test_an_end_in_tokens_waits_for_nobody(is_amended: bool, has_come: bool) -> None:
    friends = Friends(num_present=1 + has_come, epochs=EPOCHS if is_amended else None)
    if has_come:
        friends.world.leave(friends.members[1])
    if is_amended:
        friends.run_until_waiting()
        friends.world.owner.issue(Amendment(end_tokens=2 * TOKENS))
    friends.finish_without_a_wait()
    assert friends.tokens_merged >= (2 if is_amended else EPOCHS) * TOKENS
    assert len(friends.observer.node.attendance.left_behind) == 2


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(2, quick=1))
def test_the_run_rests_while_a_synchronizer_is_away_even_without_the_owner(seed: int) -> None:
    friends = Friends(seed)
    assert friends.observer.node.attendance.have_all_merged_since(())
    state = friends.members[0].node.state
    leader = friends.world.machines[state.elections.next_term(state.registers[0]).synchronizer]
    friends.world.crash(friends.observer)
    friends.world.crash(leader)
    assert friends.rests()
    assert not any(each.node.attendance.have_all_merged_since(()) for each in friends.world.up)
    friends.start(leader)
    assert not friends.rests()
    friends.world.start(friends.observer)
    friends.finish()
    assert friends.ends() == {9 * TOKENS}


@pytest.mark.exhaustive
def test_neither_a_restart_nor_a_newcomer_moves_the_deadline() -> None:
    friends = Friends(num_present=1)
    anna, bert, carl = friends.members
    friends.run(30)
    for machine in (anna, friends.observer):
        friends.world.leave(machine)
    friends.world.start(friends.observer)
    friends.start(anna)
    friends.start(bert)
    friends.run(55)
    assert all(each.node.attendance.awaited for each in friends.world.up)
    friends.run(25)
    assert not any(each.node.attendance.awaited for each in friends.world.up)
    friends.finish()
    assert [each.invite for each in friends.observer.node.attendance.absent] == [carl.invite]


def test_the_owner_ends_one_wait_and_not_the_next() -> None:
    friends = Friends()
    anna, _, carl = friends.members
    friends.world.leave(carl)
    assert friends.rests()
    friends.world.owner.issue(Start())
    assert not friends.rests()
    friends.world.crash(anna)
    friends.start(anna)
    assert not friends.rests()
    friends.start(carl)
    friends.run(10)
    friends.world.leave(carl)
    assert friends.rests()
    friends.world.owner.issue(Finish())
    friends.finish()


def test_the_owner_ends_a_wait_while_the_bootstrap_peer_is_down() -> None:
    friends = Friends(num_present=2)
    friends.run_until_waiting()
    friends.world.crash(friends.observer)
    order = friends.world.owner.issue(Start())
    friends.world.handle(friends.members[0], events.OrdersFound((order,)))
    assert not friends.rests()


@pytest.mark.parametrize("is_owners", [exhaustive(True), False])
def test_a_lone_partner_may_forget_our_data_only_if_it_is_the_owner(
    monkeypatch: pytest.MonkeyPatch, is_owners: bool
) -> None:
    friends = Friends(num_present=0, owner_trains=is_owners, signs_at_once=False)
    world = friends.world
    anna, bert, _ = friends.members
    friends.invited.pop()
    friends.start(anna, 10 * TOKENS)
    friends.start(bert)
    friends.run(40)
    world.crash(bert)
    friends.run(10)
    world.owner.issue(Start())
    friends.run(60)
    forgotten = {head.digest for head in anna.node.state.heads}
    evaluate = world.model_checks._evaluate

    def on_own_data(machine: Machine) -> events.ModelEvaluated:
        world.model_checks.ruined = forgotten if machine is bert else set()
        evaluation = evaluate(machine)
        world.model_checks.ruined = set()
        return evaluation

    monkeypatch.setattr(world.model_checks, "_evaluate", on_own_data)
    monkeypatch.setattr(defences, "RUINED_LOSS", 20.0)  # beyond the limit for own data
    friends.start(bert)
    friends.run(60)
    assert bool(bert.node.state.trial.refusal) != is_owners
    assert bool(anna.node.state.registers[0].chain.head.tokens_of(bert.name)) == is_owners


def test_a_member_that_keeps_leaving_gets_no_new_wait() -> None:
    friends = Friends(num_present=2)
    carl = friends.members[2]
    friends.run(WAIT_S)
    friends.start(carl)
    friends.run(20)
    friends.world.leave(carl)
    assert not friends.rests()


@pytest.mark.exhaustive
def test_a_newcomer_that_downloads_is_waited_for_longer_but_not_for_ever() -> None:
    friends = Friends(num_present=2)
    friends.downloading = friends.invited
    friends.run_until_waiting()
    assert friends.rests() and "up to 6 min" in friends.members[0].node.state.wait.reason
    assert not friends.run(2.25 * WAIT_S)
    assert friends.run(WAIT_S)


def test_a_download_lengthens_no_wait_once_it_has_stopped_or_its_member_has_trained() -> None:
    friends = Friends(num_present=2)
    anna, bert, _ = friends.members
    friends.downloading = friends.invited
    friends.world.leave(bert)
    friends.run(5)
    friends.downloading = [bert.invite]
    assert friends.rests() and "up to 2 min" in anna.node.state.wait.reason


def test_nobody_waits_for_a_member_whose_uplink_is_too_slow(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    friends = Friends()
    carl = friends.members[2]
    monkeypatch.setattr(planner, "_review_uplink", lambda *_: None)
    carl.node.state.is_uplink_too_slow = True
    assert not friends.rests()
    assert [each.invite for each in friends.observer.node.attendance.left_behind] == [carl.invite]


def test_a_slow_uplink_does_not_end_the_wait_that_all_keys_share(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    friends = Friends(is_robust=False)
    _, bert, carl = friends.members
    monkeypatch.setattr(planner, "_review_uplink", lambda *_: None)
    carl.node.state.is_uplink_too_slow = True
    friends.world.leave(bert)
    assert friends.rests()


def test_a_new_key_brings_no_new_wait_where_invites_are_not_counted() -> None:
    friends = Friends(num_present=2, is_robust=False)
    _, bert, carl = friends.members
    friends.world.leave(bert)
    assert friends.rests()
    friends.run(WAIT_S - 15)
    friends.start(carl)
    friends.run(10)
    friends.world.leave(carl)
    assert not friends.rests() and len(friends.observer.node.attendance.left_behind) == 2


def test_a_false_size_is_bounded_and_goes_with_its_revoked_member() -> None:
    friends = Friends(num_present=2)
    liar = friends.members[2]
    friends.start(liar, DATA_SIZE_MAX)
    friends.run(10)
    assert friends.world.owner.log.roster.epoch_tokens == 12 * TOKENS
    friends.world.crash(liar)
    friends.invited.remove(liar.invite)
    friends.world.owner.issue(Revocation(invites=(liar.invite,)))
    assert not friends.rests() and friends.ends() == {EPOCHS * 2 * TOKENS}


def test_a_size_that_keeps_changing_neither_shortens_the_run_nor_fills_the_log() -> None:
    friends = Friends()
    orders = list(friends.world.owner.log.orders)
    for tokens in (1, TOKENS + 1, 2, TOKENS + 2):
        friends.start(friends.members[2], tokens)
        friends.run(3)
    assert friends.world.owner.log.orders == orders


def test_a_first_member_with_a_tiny_claim_does_not_end_the_run() -> None:
    friends = Friends(num_present=0)
    friends.start(friends.members[0], 1)
    friends.run(10)
    assert friends.ends() == {EPOCHS * TOKENS}


def test_a_member_without_shards_announces_nothing_and_still_counts_as_present(
    tmp_path: Path,
) -> None:
    friends = Friends(num_present=2)
    assert own_data_size(friends.world.swarm.spec, RunFiles(tmp_path)) is None
    friends.world.start(friends.members[2])
    assert not friends.rests() and not friends.observer.node.attendance.absent


@pytest.mark.exhaustive
def test_a_late_revocation_leaves_time_for_the_rates_to_decay() -> None:
    friends = Friends()
    while friends.observer.node.strategy.tokens_merged <= EPOCHS * TOKENS:
        friends.run(1)
    friends.world.owner.issue(Revocation(invites=tuple(friends.invited[1:])))
    friends.run(2)
    state = friends.observer.node.state
    assert state.end_tokens < 2 * EPOCHS * TOKENS and not state.is_ending


def test_tiny_claims_take_nothing_from_an_honest_member() -> None:
    claims = {"anna": TOKENS, "liar": 1, "accomplice": 1}
    entries = [RosterEntry(name, size=DataSize(1, tokens)) for name, tokens in claims.items()]
    assert attendance.counted_tokens(entries, TOKENS) == claims
    assert attendance.counted_tokens(entries[:2], sample_tokens=0)["anna"] == TOKENS


def test_an_amended_end_outranks_later_rosters() -> None:
    friends = Friends(num_present=2)
    friends.world.owner.issue(Amendment(end_tokens=10**6))
    friends.start(friends.members[2])
    friends.run(10)
    assert friends.ends() == {10**6}


def test_impossible_sizes_are_refused_on_arrival() -> None:
    friends = Friends(num_present=1)
    honest = friends.observer.node.state.membership.members[friends.members[0].name].heartbeat
    assert honest.waits and wire.unpack(wire.pack(honest)) == honest
    for tokens in (0, -1, DATA_SIZE_MAX + 1):
        with pytest.raises(PeerError):
            wire.unpack(wire.pack(replace(honest, data_size=DataSize(1, tokens))))

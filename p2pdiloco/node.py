"""The core of a node: a deterministic state machine that turns events into actions.

    actions = node.handle(event, now)  # call again at node.deadline, with the event Woke

`now` is a monotonic time in seconds. `Node` handles what every run needs: membership, heartbeats,
the owner's orders, the token ledger, and the start and end of the run. It passes everything else to
the run's `Strategy`, which decides how the learners' work is combined.

The core does no I/O and never blocks. When it has to wait, it either sets a deadline or expects an
event that answers one of its actions. The daemon and the simulator both drive it.

Only `handle` changes the core. The daemon reads it through the frozen views of `node.read`, and
leaves `state`, `strategy` and the other parts to the simulator and the tests.

Beyond the glossary of ARCHITECTURE.md, the core uses these terms:

- A *register* is this node's progress on one fragment (`FragmentProgress`).
- A *robust* run, which is the default, distrusts its members and counts them by invite.
- A node's *incarnation* grows with each restart, so that its new heartbeats outrank its old ones.
- The bootstrap peer *seals* a model by announcing that the run has ended with it.
- *Partners* are the members that have trained with this node, which the end of a run may wait for.
"""

import random
from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any

from p2pdiloco.core_reader import CoreReader
from p2pdiloco.errors import PeerError
from p2pdiloco.pacing.pacer import Pacer, policy_called
from p2pdiloco.protocol import events, order_gossip
from p2pdiloco.protocol.actions import Action
from p2pdiloco.protocol.config import NodeConfig
from p2pdiloco.protocol.ending import Ending
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.learning import learner, pace, steering
from p2pdiloco.protocol.learning.allowance import Allowance
from p2pdiloco.protocol.learning.dealer import Dealer
from p2pdiloco.protocol.learning.speed import (
    SpeedBounds,
    SpeedMeter,
    measure_learning_speed,
)
from p2pdiloco.protocol.ledger import Ledger, Totals
from p2pdiloco.protocol.membership import Membership
from p2pdiloco.protocol.presence.attendance import Attendance
from p2pdiloco.protocol.presence.common_start import CommonStart
from p2pdiloco.protocol.register import FragmentProgress
from p2pdiloco.protocol.signed.credentials import Keyring
from p2pdiloco.protocol.signed.lineage import Chain, Record, Signer, unpack_record
from p2pdiloco.protocol.signed.orders import Order, OrderLog
from p2pdiloco.protocol.state import Condition
from p2pdiloco.protocol.state_fetcher import better_heads
from p2pdiloco.protocol.suspicion import Accusation, Evidence
from p2pdiloco.protocol.trust import invites, verdicts
from p2pdiloco.protocol.wire import Heartbeat, Left, Message, Ordered
from p2pdiloco.strategies.base import Strategy
from p2pdiloco.strategies.gossip.strategy import GossipStrategy
from p2pdiloco.strategies.hybrid import HybridStrategy
from p2pdiloco.strategies.quorum.strategy import QuorumStrategy

EVENTS_KEPT = 200
"""The number of recent events kept for debugging. Each may hold 64 KiB."""
JOIN_PATIENCE_S = 5.0
"""How long a joining node waits for other members' heartbeats before it fetches version 0."""
FAREWELLS_MAX = 64
"""The most peers that a leaving node notifies, because each needs a connection of its own."""
STOPPED = "the node was stopped before they were merged"
"""The reason that the ledger gives for tokens that were still pending at a restart."""
_STEERING_EVENTS = (events.LearnerStarted, events.StepsDone, events.FragmentInstalled, events.Woke)
"""The events after which the learner's batch and learning rates are recomputed."""
_ALLOWANCE_EVENTS = (
    *_STEERING_EVENTS,
    events.LearnerChanged,
    events.OrdersFound,
    events.StateReached,
    events.RoundMerged,
    events.LoopEnded,
)
"""The events after which the learner's limit on tokens is recomputed."""


class Node:
    """The protocol core of one node.

    After a restart, the caller passes what the node had left on disk: `chains` has the merge
    records of each fragment, `saved` is the result of `save`, and `orders` is the log of the
    owner's orders.
    """

    def __init__(
        self,
        config: NodeConfig,
        signer: Signer,
        rng: random.Random,
        now: float,
        chains: Sequence[Chain | None] = (),
        saved: Mapping[str, Any] | None = None,
        *,
        orders: OrderLog,
    ):
        num_fragments = len(config.genesis_digests)
        has_started = bool(saved and saved.get("started"))
        held = list(chains) or [None] * num_fragments
        registers = [FragmentProgress(p, chain) for p, chain in enumerate(held)]
        strategy = strategy_of(config)
        keyring = Keyring(config.me, config.credential if config.is_robust else None)
        self.state = strategy.state_type(
            config=config,
            signer=signer,
            rng=rng,
            started_at=now,
            now=now,
            registers=registers,
            membership=Membership(
                config.me,
                trusts_hearsay=not config.is_robust,
                member_of=keyring.member_of if config.is_robust else None,
            ),
            keyring=keyring,
            evidence=Evidence(member_of=keyring.member_of),
            ledger=Ledger(num_fragments),
            pacer=Pacer(policy_called(config.pacing, rng, config.pacing_tokens)),
            orders=orders,
            has_learner=config.has_learner,
            awaits_start=config.wait_for > 0 and not has_started,
        )
        """What all the parts below share. They request actions by appending to `state.out`."""
        self.strategy = strategy(self.state)
        self.start = CommonStart(self.state)
        """Holds the learner before its first step, until enough members are there."""
        self.attendance = Attendance(self.state)
        """Makes the run wait for absent members that have their own data."""
        self.ending = Ending(self.state, self.strategy)
        """Stops the learner at the end of the run, and agrees with the others on the model."""
        self.allowance = Allowance(self.state, self.strategy)
        """Lets the learner rest once it has trained its share of the run's remaining tokens."""
        self.dealer = Dealer(self.state, config.deck, self.strategy) if config.deck else None
        """Divides the data among the members, if they all have the same, which is the `deck`."""
        self.speed_meter = SpeedMeter(self.state)
        """Measures our learner's speed, for the status."""
        self.speed_bounds = SpeedBounds(self.state)
        """Bounds the speeds that members claim by their merged work, also for the status."""
        self.read = CoreReader(self.strategy, self.ending, self.attendance, self.speed_bounds)
        self.history: deque[tuple[float, events.Event]] = deque(maxlen=EVENTS_KEPT)
        self._genesis_at: float | None = None
        """From when version 0, the *genesis*, may be fetched; None until peers were looked for."""
        if saved:
            self._resume(saved)

    def handle(self, event: events.Event, now: float) -> list[Action]:
        """Handles one event, and returns the actions that the caller must carry out, in order."""
        state = self.state
        assert now >= state.now, f"time went back by {state.now - now} s"
        if not self.is_finished:
            state.running_s += now - state.now
        state.now = now
        self.history.append((now, event))
        was_ending = state.is_ending
        if not state.has_left:
            # The run may have reached its end in the last `_poll`, or before a restart.
            self.ending.enter_or_leave()
            self.strategy.before_event()
            self._dispatch(event)
        if not state.has_left:  # The event itself may have made the node leave.
            self._after_event(event, was_ending)
            self._poll()
        actions = state.out
        state.out = []
        return actions

    @property
    def deadline(self) -> float | None:
        """The time at which `handle` must be called with Woke; None after leaving."""
        if self.state.has_left:
            return None
        heartbeat_at = self.strategy.heartbeats.deadline
        round_at = self.strategy.deadline
        return heartbeat_at if round_at is None else min(heartbeat_at, round_at)

    @property
    def config(self) -> NodeConfig:
        return self.state.config

    @property
    def is_finished(self) -> bool:
        """Whether the run is finished. Unlike `condition`, this outlasts the node's leaving."""
        return self.ending.is_finished

    @property
    def condition(self) -> Condition:
        """What the node is doing, as its status reports it."""
        state = self.state
        if state.has_left:
            return Condition.LEFT
        if not all(r.chain for r in state.registers):
            return Condition.FETCHING
        if state.is_ending:
            return Condition.FINISHED if self.ending.is_finished else Condition.FINISHING
        if not state.has_learner:
            return Condition.FOLLOWING
        if state.settling:
            return Condition.SETTLED
        heard = state.membership.ready(state.now)
        alone = not any(
            state.membership.counts_as_training(member, state.now) for member, _ in heard
        )
        return Condition.ISOLATED if alone else Condition.TRAINING

    @property
    def tokens(self) -> Totals:
        """The ledger's totals. Once the run is finished, unmerged tokens count as lost."""
        state = self.state
        return learner.final_totals(state) if self.ending.is_finished else state.ledger.totals()

    @property
    def is_settled(self) -> bool:
        """Whether the node has settled, as `SettleAsked` requests, so that its ledger is final.

        A settled node is in no round, holds the newest heads, and has given them to its learner.
        """
        state = self.state
        if not state.settling or self.strategy.is_busy:
            return False
        return all(self._is_fragment_settled(register) for register in state.registers)

    def save(self) -> dict[str, Any]:
        """Returns, as plain data, everything besides the chains that must survive a restart."""
        state = self.state
        saved = {"ledger": state.ledger.save(), "installed": [r.installed for r in state.registers]}
        proofs = [[r.pack().hex(), state.faulty[peer].reason] for peer, r in state.proofs.items()]
        optional = {
            "running_s": round(state.running_s),
            "started": state.config.wait_for > 0 and not state.awaits_start,
            "several_invites": state.keyring.has_several_invites,
            "tally": [list(count) for count in state.tally.counts.items()],
            **self.ending.save(),
            "waits": self.attendance.save(),
            "proofs": proofs,
            "read": self.dealer.save() if self.dealer else [],
        }
        present = {key: value for key, value in optional.items() if value}
        return saved | self.strategy.save() | present

    def records_after(self, fragment: int, version: int) -> tuple[Record, ...]:
        """Returns our records after `version`, oldest first, to answer a peer's `FetchRecords`."""
        chain = self.state.registers[fragment].chain
        return tuple(r for r in chain.records if r.version > version) if chain else ()

    def _is_fragment_settled(self, register: FragmentProgress) -> bool:
        """Returns whether a fragment is idle, at its newest head, and installed in any learner."""
        state = self.state
        if register.busy or better_heads(state, register):
            return False
        return register.installed == register.version or not state.learner_alive

    # ---------------------------------------------------------------- after a restart

    def _resume(self, saved: Mapping[str, Any]) -> None:
        """Restores what `save` has returned."""
        state = self.state
        state.running_s = float(saved.get("running_s", 0))
        state.keyring.has_several_invites = bool(saved.get("several_invites"))
        state.tally.take((int(tag), int(count)) for tag, count in saved.get("tally", ()))
        self.ending.resume(saved)
        self.attendance.resume(saved.get("waits", {}))
        self._resume_proofs(saved.get("proofs", ()))
        self._resume_ledger(saved)
        self.strategy.resume(saved)
        if self.dealer:
            self.dealer.resume(saved.get("read", ()))

    def _resume_proofs(self, proofs: Iterable[tuple[str, str]]) -> None:
        """Flags the members again that have signed a false merge record."""
        for packed, reason in proofs:
            try:
                record = unpack_record(bytes.fromhex(packed))
            except PeerError as error:
                raise ValueError(f"a saved proof is {error}") from error
            self.state.proofs[record.synchronizer] = record
            invites.learn_maker(self.state, record)
            self.state.faulty[record.synchronizer] = Accusation(str(reason), proof=record.digest)

    def _resume_ledger(self, saved: Mapping[str, Any]) -> None:
        """Restores the ledger, and brings it up to date with the records on disk."""
        ledger = Ledger.load(saved["ledger"])
        self.state.ledger = ledger
        for register, installed in zip(self.state.registers, saved["installed"], strict=True):
            p = register.index
            learner.lose_pending(self.state, p, installed, STOPPED)
            records = register.chain.records if register.chain else ()
            # A record may have been stored after the ledger was last saved.
            for record in records:
                ledger.revise(p, record.version, record.counted_tokens_of(self.state.me))
        self.strategy.ledger_restored()

    # ---------------------------------------------------------------- the three stages of `handle`

    def _dispatch(self, event: events.Event) -> None:  # noqa: C901 (one case for each event)
        """Passes the event to the part of the node that is responsible for it."""
        state = self.state
        strategy = self.strategy
        match event:
            case events.Woke():
                pass
            case events.ClockRead(unix_s):
                state.clock_offset_s = unix_s - state.now
            case events.UplinkMeasured(mb_s):
                state.uplink_mb_s = mb_s
            case events.RoundTripsMeasured(seconds):
                state.membership.take_round_trips(lambda peer: seconds.get(peer, 0.0))
            case events.TwinSeen(unix_s):
                self._outrank_twin(unix_s)
            case events.MessageArrived(sender, message, credential):
                if sender != state.me and invites.admits(state, sender, credential):
                    self._receive(sender, message)
            case events.PeersFound(peers, credentials):
                invites.discovered(state, credentials)
                self._peers_found(peers)
            case events.StepsDone():
                self._steps_done(event)
            case events.MachineMeasured(pressure, served):
                state.pacer.measured(pressure, served)
                strategy.handle(event)
            case events.LearnerChanged(has_learner):
                self._learner_changed(has_learner)
            case events.LearnerStarted(overhead_s, shares_cores):
                state.learner.shares_cores = shares_cores
                state.learner.overhead_s = overhead_s
                self._learner_started()
            case events.EvaluatingChanged(is_evaluating):
                learner.evaluating_changed(state, is_evaluating)
            case events.BatchesSeen(tag):
                state.learner.batches_tag = tag
            case events.LoopEnded():
                state.learner.at_loop_end = state.ledger.totals()
            case events.RecordsFailed():
                strategy.fetcher.records_failed(event)
            case events.CatchUpFailed():
                strategy.fetcher.catch_up_failed(event)
            case events.StateDamaged():
                strategy.fetcher.state_damaged(event)
            case events.WrongBytes(peer, reason):
                state.refuse(reason, peer)
            case events.OrdersFound(orders):
                self._orders_found(orders)
            case events.InvitesListed():
                self.start.invites = event
                self.ending.partners.invite_names = event.names
                self.attendance.invite_names = event.invite_names
            case events.DataCounted(size):
                state.data_size = size
            case events.SealFound(seal):
                self.ending.take_seal(seal)
            case events.ContributionsScreened(findings):
                state.evidence.add_round(f for f in findings if f.peer != state.me)
            case events.PartnersGivenUp():
                self.ending.give_up_partners()
            case events.SettleAsked():
                state.settling = True
                strategy.heartbeats.broadcast()
            case events.LeaveAsked():
                self._leave()
            case _:
                strategy.handle(event)

    def _after_event(self, event: events.Event, was_ending: bool) -> None:
        """Updates everything that follows from the state which the event has left.

        Each group of calls reads what the groups before it have decided.
        """
        state = self.state
        heartbeats = self.strategy.heartbeats

        # Has the run ended, or started? The other nodes are waiting for such news.
        self.ending.enter_or_leave()
        has_ending_changed = state.is_ending != was_ending
        has_start_news = self.start.update(heartbeats.is_due)
        if has_ending_changed or has_start_news:
            heartbeats.make_due()

        # Is the learner stepping, and with which batch size and learning rates?
        is_held = self.strategy.holds_learner or state.awaits_start
        learner.watch_for_stall(state, event, is_held)
        learner.follow_amendments(state)
        if isinstance(event, _STEERING_EVENTS):
            steering.steer(state, self.strategy.tokens_merged)

        # How many more tokens may it train? That is fewer while the run waits for a member.
        if isinstance(event, _ALLOWANCE_EVENTS) or heartbeats.is_due:
            self.attendance.update(self.strategy.tokens_merged)
            has_resting_changed = self.allowance.update()
            if has_resting_changed:
                heartbeats.make_due()

        # These three do not depend on each other.
        self.speed_meter.update(event)
        self.speed_bounds.update()
        self.strategy.after_event(event)

    def _poll(self) -> None:
        """Advances the end of the run and the rounds, and sends a heartbeat if one is due."""
        heartbeats = self.strategy.heartbeats
        if not heartbeats.is_due:  # Otherwise `_beat` advances the end.
            has_end_news = self.ending.advance()
            if has_end_news:
                heartbeats.make_due()
        is_heartbeat_due = heartbeats.is_due
        if is_heartbeat_due:
            self._beat()
        self.strategy.poll(is_heartbeat_due)

    def _beat(self) -> None:
        """Sends a heartbeat, and does the work that is needed only that often."""
        state = self.state
        # The heartbeat reports the stage of the end and the claimed data, so these come first.
        self.ending.review_absences()
        self.ending.advance()
        if self.dealer:
            self.dealer.beat()
        self.strategy.heartbeats.broadcast()

        state.membership.forget(state.now)
        self.strategy.fetcher.poll()
        self._start_from_genesis()
        if state.config.is_robust:
            verdicts.update(state)

    def _start_from_genesis(self) -> None:
        """Fetches version 0 from the bootstrap peers if no member has anything newer."""
        state = self.state
        if self._genesis_at is None or state.now < self._genesis_at:
            return
        for register in state.registers:
            if register.chain is None and not better_heads(state, register):
                for donor in state.config.genesis_donors:
                    self.strategy.fetcher.ask(register, donor)

    # ---------------------------------------------------------------- single events

    def _receive(self, sender: PeerId, message: Message) -> None:
        """Handles a peer's message. A message that breaks the protocol gets its sender banned."""
        state = self.state
        try:
            match message:
                case _ if state.is_revoked(sender):
                    state.refuse("a message of a revoked member")
                case Left():
                    state.membership.left(sender, message.incarnation)
                case Ordered(orders):
                    order_gossip.take(state, orders)
                case Heartbeat():
                    self._heartbeat(sender, message)
                case _:
                    self.strategy.receive(sender, message)
        except PeerError as error:
            state.refuse(str(error), sender)

    def _heartbeat(self, sender: PeerId, heartbeat: Heartbeat) -> None:
        """Passes a heartbeat to the parts that read it. Raises PeerError if it is invalid."""
        self.strategy.heartbeats.check(heartbeat)
        if heartbeat.is_owner and heartbeat.has_learner:
            # The owner counts as a member once its node trains. The sender's credential decides
            # whether it is that node, and its claim only spares us that check for all others.
            invites.update_has_several(self.state, learner=sender)
        order_gossip.heartbeat(self.state, sender, heartbeat)
        self.ending.heartbeat(sender, heartbeat)
        self.attendance.heartbeat(sender, heartbeat)
        # This records the heartbeat in the membership. Until here, that has the previous one.
        self.strategy.receive(sender, heartbeat)
        if self.dealer:
            self.dealer.heard(sender)

    def _outrank_twin(self, unix_s: float) -> None:
        """Takes an incarnation above that of a *twin*, a copy of this node with the same key.

        Peers would otherwise take our heartbeats for old ones. The twin's incarnation is either one
        above the one that it copied, or the time on its clock at its start.
        """
        highest = max(self.config.incarnation + 1, int(unix_s))
        self.state.config = replace(self.config, incarnation=highest + 1)

    def _orders_found(self, orders: Sequence[Order]) -> None:
        """Adds orders that came in no peer's message, so a forged one gets nobody banned."""
        try:
            order_gossip.take(self.state, orders)
        except PeerError as error:
            self.state.refuse(str(error))

    def _peers_found(self, peers: Sequence[PeerId]) -> None:
        """Adds discovered peers to the membership. The first discovery also begins the join."""
        new = [p for p in peers if p != self.state.me and not self.state.is_revoked(p)]
        membership = self.state.membership
        for peer in new:
            if peer not in membership.members:
                membership.meet(peer, self.state.now)
        if self._genesis_at is None:
            # If no peer was found, there are no heartbeats to wait for.
            self._genesis_at = self.state.now + (JOIN_PATIENCE_S if new else 0.0)
            self.strategy.heartbeats.broadcast()

    def _learner_changed(self, has_learner: bool) -> None:
        """Enters or leaves the rounds, because the node has gained or lost its learner."""
        state = self.state
        if has_learner == state.has_learner:
            return
        state.has_learner = has_learner
        invites.update_has_several(state, learner=state.me if has_learner else None)
        waiting = () if has_learner else self.strategy.leave()
        if state.learner_alive and not has_learner:
            self.strategy.handle(events.LearnerStopped(learner.NO_LONGER_TRAINS))
        for peer in self._peers_to_notify(waiting):
            self.strategy.heartbeats.report_to(peer)

    def _learner_started(self) -> None:
        if self.dealer:
            # The data comes first, because the learner steps as soon as it has the fragments.
            self.dealer.learner_started()
        self.allowance.learner_started()
        learner.learner_started(self.state)

    def _steps_done(self, event: events.StepsDone) -> None:
        """Counts the learner's new steps, and announces each fragment that they have made due."""
        state = self.state
        before = [r.steps for r in state.registers]
        learner.steps_done(state, event)
        self.allowance.steps_done(event.tokens)
        learner.update_speed_and_loss(state, event)
        steering.update_member_factor(state, event)
        measure_learning_speed(state, event)
        if self.dealer:
            self.dealer.blocks_read(event.blocks)
        # The strategy may now ask to put a round off, which the announcements below must include.
        self.strategy.handle(event)
        for register, steps in zip(state.registers, before, strict=True):
            if steps < pace.window(state, register).opens <= register.steps:
                self.strategy.announce_due(register)

    def _leave(self) -> None:
        """Tells the other members that this node is leaving."""
        state = self.state
        for peer in self._peers_to_notify(self.strategy.leave()):
            state.send(peer, Left(incarnation=state.config.incarnation))
        state.has_left = True

    def _peers_to_notify(self, waiting: Sequence[PeerId]) -> list[PeerId]:
        """Returns the live members, or in a large swarm those `waiting` for us and a sample."""
        state = self.state
        peers = [m.peer for m in state.membership.alive(state.now)]
        if len(peers) <= FAREWELLS_MAX:
            return peers
        chosen = dict.fromkeys([*waiting, *state.rng.sample(peers, FAREWELLS_MAX)])
        return [peer for peer in chosen if peer != state.me][:FAREWELLS_MAX]


def strategy_of(config: NodeConfig) -> type[Strategy]:
    """Returns the class of the strategy that the run uses."""
    if config.gossip:
        return GossipStrategy
    return HybridStrategy if config.mixes_below_quorum else QuorumStrategy

"""Checks the invariants ("promises") during a simulation.

A violation names the seed. `tests/library/simulation/test_checkers.py` plants bugs in the core to
show that they are caught.

`World` calls the first two groups of checks as the nodes run. A simulation run calls those "on
demand" when it expects them to hold, as after its faults have ended.

`promises.py` has the rules that can be checked on a `Sight`, an observation of a node from outside.
Each returns the description of a violation or None, and `Checkers.hold` raises for the former.
"""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, replace
from statistics import median

from p2pdiloco.node import Node
from p2pdiloco.protocol import actions, events
from p2pdiloco.protocol.backoff import PAUSES_MAX
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.ledger import Totals
from p2pdiloco.protocol.register import FragmentProgress
from p2pdiloco.protocol.signed.lineage import RECORDS_KEPT, Contributor, Record
from p2pdiloco.protocol.state import REFUSALS_KEPT, ROUNDS_KEPT, CoreState
from p2pdiloco.protocol.state_fetcher import CATCH_UPS_MAX
from p2pdiloco.protocol.wire import Heartbeat
from p2pdiloco.simulation import promises
from p2pdiloco.simulation.disk import SNAPSHOT_EVERY, SNAPSHOTS_KEPT, WRITES_MAX, State
from p2pdiloco.simulation.handlers import DataPlane
from p2pdiloco.simulation.machine import INBOX_MAX, Contribution, Machine
from p2pdiloco.simulation.promises import FragmentSight, Sight
from p2pdiloco.simulation.runtime import Runtime
from p2pdiloco.strategies.quorum.election import term_of

PACE = 0.85
"""Without faults, a learner must take this share of its nominal steps. Steps vary by 10 %."""
LOOK_ALWAYS_MACHINES = 50
"""With more machines than this, some invariants are checked only after a sample of the events."""
SAMPLED = 16
"""The sample contains one in this many events."""

COPIES = "copies of a merge served by its synchronizer"

MERGES_KEPT = (SNAPSHOTS_KEPT + 1) * SNAPSHOT_EVERY
"""The most payloads of one fragment on disk. One extra snapshot and its merges may be pinned."""


def sight_of(machine: Machine, now: float) -> Sight:
    """Returns the externally visible state of a running node."""
    node = machine.node
    assert node, f"{machine.name} is down"
    return Sight(
        name=machine.name,
        at=now,
        life=machine.disk.incarnation,
        fragments=tuple(map(_fragment_sight, node.state.registers, machine.replica, strict=False)),
        tokens=node.state.ledger.totals(),
        settled=node.is_settled,
        steps=machine.learner.steps_total,
    )


class PromiseBroken(AssertionError):
    """An invariant was violated. The message says when, where and, if possible, how to replay."""

    def __init__(self, world: DataPlane, who: str, what: str, command: str | None = None):
        again = f". See it again: {command}" if command else ""
        super().__init__(f"seed {world.seed}, {world.now:.3f} s, {who}: {what}{again}")


@dataclass(frozen=True, slots=True)
class _Position:
    """A machine's head of one fragment at the last check."""

    weight: tuple[int, ...]
    version: int
    digest: str


class Checkers:
    """Watches a world, and raises PromiseBroken as soon as an invariant is violated."""

    def __init__(self, world: DataPlane):
        self.world = world
        self.replay_command: str | None = None
        """The command that replays this world, if there is one."""
        self.merges: Counter[PeerId] = Counter()
        """The number of commits that each machine made as synchronizer."""
        self.last_merge: dict[int, float] = {}
        self.forks = 0
        """Number of commits whose parent already had another child."""
        self.blind: set[PeerId] = set()
        """The machines that cannot account for all their tokens, because their donors' records did
        not reach back to the fork point. That happens because a donor restarts with few records."""
        self.slowest_spread_s = 0.0
        """Longest time from a commit until a machine had it."""
        self._checks_only_sample = len(world.machines) > LOOK_ALWAYS_MACHINES
        self._committed_at: dict[str, float] = {}
        self._children: dict[tuple[int, str], str] = {}
        """The first record that was committed on each (fragment, parent)."""
        self._states: dict[tuple[int, str], str] = {}
        """The first state that was seen at each (fragment, head)."""
        self._positions: dict[tuple[PeerId, int], _Position] = {}
        self._fences: dict[tuple[PeerId, int], tuple[str, tuple[int, int]]] = {}
        """For each (machine, fragment), the head and the fence of its last contribution."""

    def broken(self, who: str, what: str) -> PromiseBroken:
        """Returns the exception for a violation, for the caller to raise."""
        return PromiseBroken(self.world, who, what, self.replay_command)

    def hold(self, who: str, broken: str | None) -> None:
        """Raises PromiseBroken if `broken` describes a violation."""
        if broken:
            raise self.broken(who, broken)

    def sights(self) -> list[Sight]:
        """Returns an observation of every running node."""
        return [sight_of(machine, self.world.now) for machine in self.world.up]

    # ---------------------------------------------------------------- before actions

    def started(self, machine: Machine) -> None:
        """Resets the machine's tracked heads, since its disk may lag behind its lost memory."""
        for p in range(len(machine.replica)):
            self._positions.pop((machine.name, p), None)
            self._fences.pop((machine.name, p), None)
        self._check_states(machine)

    def before_actions(
        self, machine: Machine, event: events.Event, wanted: Sequence[actions.Action]
    ) -> None:
        """Checks the actions that a node has asked for, before they are executed."""
        for action in wanted:
            if isinstance(action, actions.PrepareContribution):
                self._check_fence(machine, action)
            elif isinstance(action, actions.CatchUp) and machine.catching_up.get(action.fragment):
                raise self.broken(
                    machine.name, f"two catch-ups of fragment {action.fragment} at once"
                )
            elif isinstance(action, actions.CatchUp) and action.snapshot:  # as in a restart
                self._fences.pop((machine.name, action.fragment), None)

    def _check_fence(self, machine: Machine, action: actions.PrepareContribution) -> None:
        """Checks that a node never contributes to an older round than one it has joined on the
        same head. Rounds are ordered by their *fence*, which is their term and attempt."""
        assert machine.node
        chain = machine.node.state.registers[action.round.fragment].chain
        assert chain
        key = (machine.name, action.round.fragment)
        head, newest = self._fences.get(key, (chain.digest, (0, 0)))
        if head == chain.digest and action.round.fence < newest:
            raise self.broken(
                machine.name, f"it contributes to {action.round}, but has seen the fence {newest}"
            )
        self._fences[key] = (chain.digest, action.round.fence)

    def installing(
        self, machine: Machine, fragment: int, version: int, state: State | None
    ) -> None:
        """Checks that the learner receives the replica's current state, and receives it only once.

        A second install would discard the learner's steps. A state that was reloaded after memory
        corruption counts as a new state.
        """
        learner = machine.learner
        if state is None or state.version != version:
            raise self.broken(
                machine.name, f"installs v{version} of fragment {fragment}, the replica has {state}"
            )
        if not learner.alive:
            raise self.broken(machine.name, "installs into a learner that is not running")
        if learner.waiting.get(fragment, learner.held[fragment]) is state:
            raise self.broken(machine.name, f"installs fragment {fragment} v{version} twice")

    def merging(
        self,
        machine: Machine,
        state: State,
        merged: Sequence[Contribution],
        parts: Sequence[Contributor],
    ) -> None:
        """Checks that outer gradients are merged into their base state, with their own counters."""
        for contribution, part in zip(merged, parts, strict=True):
            if contribution.base != state.digest:
                raise self.broken(
                    machine.name,
                    f"{contribution.round}: the outer gradient of {part.peer} was made against "
                    f"another state than v{state.version} here",
                )
            if (contribution.tokens, contribution.steps) != (part.tokens, part.steps):
                raise self.broken(machine.name, f"{contribution.round}: wrong counters in {part}")

    def committing(self, machine: Machine, record: Record) -> None:
        """Counts a commit, and checks that it has a quorum of distinct contributors."""
        self.merges[machine.name] += 1
        self.last_merge[record.fragment] = self.world.now
        self._committed_at[record.digest] = self.world.now
        known = self._children.setdefault((record.fragment, record.parent), record.digest)
        if known != record.digest:
            self.forks += 1
        if record.num_members < self.world.swarm.quorum and not record.is_final:
            raise self.broken(machine.name, f"{record} has fewer contributors than the quorum")
        names = [contributor.peer for contributor in record.contributors]
        if len(names) != len(set(names)):
            raise self.broken(machine.name, f"{record} counts a contributor twice")

    def finished(self, machine: Machine) -> None:
        """Checks that a finished member's ledger agrees with the records of its lineage."""
        assert machine.node
        sight = replace(sight_of(machine, self.world.now), tokens=machine.node.tokens)
        self.hold(machine.name, promises.ledger_adds_up(sight))
        if machine.disk.fallback:
            raise self.broken(
                machine.name, "an export would read its fallback, not the final model"
            )
        # The comparison needs real records, all of which the machine could take into account.
        if not (self.world.swarm.gossip or machine.name in self.blind or machine.forged):
            heads = [r.chain.head for r in machine.node.state.registers if r.chain]
            records = (record for head in heads for record in self.chain_of(head))
            merged = sum(record.counted_tokens_of(machine.name) for record in records)
            self.hold(machine.name, promises.ledger_meets_records(sight, merged))

    def woke(self, machine: Machine) -> None:
        """Checks that a woken node handles its deadline, or the daemon would spin."""
        node = machine.node
        if node and node.deadline is not None and node.deadline < machine.local(self.world.now):
            raise self.broken(machine.name, "it was woken and did not deal with its deadline")

    # ---------------------------------------------------------------- after every event

    def after(self, machine: Machine, event: events.Event) -> None:
        """Checks the invariants that must hold after every event."""
        node = machine.node
        if not node or node.state.has_left:
            return
        self._check_not_blocked(machine)
        self._check_flagged(machine, node)
        if self._checks_only_sample and not self._is_sampled(event):
            return
        for p in range(len(machine.replica)):
            self._check_lineage(machine, node, p)
        if isinstance(event, events.StepsDone):
            self._check_ledger(machine)
        # Heartbeats are frequent, and a bound that one exceeds still shows at the next event.
        if not (isinstance(event, events.MessageArrived) and isinstance(event.message, Heartbeat)):
            self.hold(machine.name, _out_of_bounds(self.world, machine, node.state))

    def _check_flagged(self, machine: Machine, node: Node) -> None:
        """Checks that an honest node flags no honest member."""
        if machine.is_faulty:
            return
        for peer, accusation in node.state.faulty.items():
            if peer in self.world.machines and not self._may_be_flagged(self.world.machines[peer]):
                raise self.broken(machine.name, f"it flags the honest {peer}: {accusation.reason}")

    def _may_be_flagged(self, machine: Machine) -> bool:
        """Returns whether the machine, or another that counts as the same member, is faulty."""
        if not self.world.swarm.has_robust_merges:
            return machine.is_faulty
        machines = self.world.machines.values()
        return any(each.is_faulty for each in machines if each.invite == machine.invite)

    def _is_sampled(self, event: events.Event) -> bool:
        """Selects every event that changes a lineage, and one in `SAMPLED` of the others."""
        changes = isinstance(event, events.StateReached | events.RoundMerged)
        return changes or self.world.num_events % SAMPLED == 0

    def _check_lineage(self, machine: Machine, node: Node, fragment: int) -> None:
        """Checks that a node changes lineage only for a heavier one or to repair a damaged state.

        It also checks that nodes with equal heads hold equal states, and updates `blind` and
        `slowest_spread_s`.
        """
        register = node.state.registers[fragment]
        chain = register.chain
        key = (machine.name, fragment)
        before = self._positions.get(key)
        if chain is None:
            if before or machine.replica[fragment]:
                raise self.broken(machine.name, f"fragment {fragment} was forgotten")
            return
        digest = chain.digest
        if before and before.digest == digest:
            return
        state = machine.replica[fragment]
        if state is None or state.version != chain.version:
            raise self.broken(machine.name, f"chain at v{chain.version}, replica at {state}")
        self._check_states(machine)
        took_s = self.world.now - self._committed_at.get(digest, self.world.now)
        self.slowest_spread_s = max(self.slowest_spread_s, took_s)
        if before and not self.world.swarm.gossip:
            grew = self._grew_from(before, chain.head)
            if not grew:
                self._check_heavier(machine, before, register)
            shared = before.version if grew else self._fork_point(before, chain.head)
            if chain.base > shared:
                self.blind.add(machine.name)
        self._positions[key] = _Position(_weight(chain.head), chain.version, digest)

    def _check_heavier(
        self, machine: Machine, before: _Position, register: FragmentProgress
    ) -> None:
        chain = register.chain
        pending = register.catch_up
        assert chain
        # A catch-up may pass through lighter versions, so the record that it leads to counts too.
        target = pending.lineage[-1] if pending else chain.head
        repaired = register.mended_at == machine.node.state.now if machine.node else False
        if max(_weight(target), _weight(chain.head)) <= before.weight and not repaired:
            raise self.broken(
                machine.name,
                f"fragment {register.index} went from v{before.version} to v{chain.version} of a "
                f"lineage that is not heavier",
            )

    def _fork_point(self, before: _Position, head: Record | None) -> int:
        """Returns the newest version that the old and the new lineage share."""
        ours = {r.digest: r.version for r in self.chain_of(self.world.records.get(before.digest))}
        return max((ours.get(record.digest, 0) for record in self.chain_of(head)), default=0)

    def _grew_from(self, before: _Position, head: Record | None) -> bool:
        """Returns whether `head` descends from the head at the last check."""
        while head and head.version > before.version:
            if head.parent == before.digest:
                return True
            head = self.world.records.get(head.parent)
        return False

    def _check_states(self, machine: Machine) -> None:
        sight = sight_of(machine, self.world.now)
        self.hold(machine.name, promises.identical_states(self._states, sight))

    def _check_ledger(self, machine: Machine) -> None:
        sight = sight_of(machine, self.world.now)
        self.hold(machine.name, promises.ledger_adds_up(sight))
        # The ledger counts each token once for every fragment.
        own = machine.tokens_this_life * len(machine.replica) + machine.processed_before
        if sight.tokens.processed < own:
            raise self.broken(
                machine.name, f"{own} tokens processed, the ledger says {sight.tokens}"
            )

    def _check_not_blocked(self, machine: Machine) -> None:
        """Checks that a learner which is stepping has not missed the end of its step."""
        learner = machine.learner
        running = learner.stepping and not learner.stalled
        if running and self.world.now > learner.next_boundary + 1e-6:
            raise self.broken(machine.name, f"the learner waits ({learner.next_boundary:.3f} s)")

    # ---------------------------------------------------------------- on demand

    def one_lineage(self) -> None:
        """Checks that the heads of each fragment lie on one chain."""
        parents = {digest: record.parent for digest, record in self.world.records.items()}
        self.hold("swarm", promises.on_one_chain(self.sights(), parents))

    def one_head(self) -> None:
        """Checks that everybody has settled on the same heads."""
        self.hold("swarm", promises.one_head(self.sights()))

    def took_turns(self, tolerance: float) -> None:
        """Checks that equal machines made about equally many merges."""
        merges = {str(name): self.merges[name] for name in self.world.machines}
        self.hold("swarm", promises.taken_in_turns(merges, merges, tolerance))

    def took_some_turns(self, terms_min: int, share_max: float) -> None:
        """Checks that after `terms_min` terms nobody has over `share_max` of the merges."""
        term_merges = self.world.swarm.term_merges
        terms = {term_of(record.version, term_merges) for record in self.world.records.values()}
        if len(terms) >= terms_min:
            [(busiest, merges)] = self.merges.most_common(1)
            share = merges / self.merges.total()
            self.hold(busiest, promises.at_most("of the merges are its own", share, share_max))

    def spared_uplinks(self, copies_max: float) -> None:
        """Checks that no synchronizer served more than `copies_max` copies of one of its merges."""
        most = max(self.world.handlers.copies.values(), default=0.0)
        self.hold("swarm", promises.at_most(COPIES, most, copies_max))

    def mostly_spared_uplinks(self, copies_max: float) -> None:
        """Bounds only the median, since after a fault many may need a merge that few have."""
        usual = median(self.world.handlers.copies.values())
        self.hold("swarm", promises.at_most(COPIES, usual, copies_max))

    def merged_since(self, since: float) -> None:
        """Checks that every fragment was merged again after `since`."""
        for p in range(self.world.swarm.num_fragments):
            if self.last_merge.get(p, 0.0) <= since:
                raise self.broken("swarm", f"fragment {p} was not merged since {since:.1f} s")

    def resumed_since(self, since: float) -> None:
        """Checks that all train at full speed on one lineage, and every fragment has merged."""
        self.one_lineage()
        self.merged_since(since)
        for machine in self.world.learners:
            learner = machine.learner
            if _is_excused_by_rest(machine, since=self.world.now):
                continue
            if not learner.stepping or learner.next_boundary > self.world.now + 2 * learner.step_s:
                raise self.broken(machine.name, "its learner does not train at its pace")
            if self.world.node(machine.name).dealer and not learner.dealt:
                raise self.broken(machine.name, "its learner has no data to read")

    def mixed_since(self, since: float) -> None:
        """Checks that every node has mixed every fragment after `since`, unless it is in cooldown.

        All nodes must also be at most one round apart.
        """
        world = self.world
        for p in range(world.swarm.num_fragments):
            states = [machine.replica[p] for machine in world.learners]
            rounds = [state.version if state else -1 for state in states]
            if max(rounds) - min(rounds) > 1:
                raise self.broken("swarm", f"fragment {p}: members are in rounds {rounds}")
            for machine in world.learners:
                if any(not m.node.state.is_trusted(machine.name) for m in world.up if m.node):
                    continue
                if world.mixings.last_mixed.get((machine.name, p), 0.0) <= since:
                    text = f"it has not mixed fragment {p} since {since:.1f} s"
                    raise self.broken(machine.name, text)

    def mixed_alike(
        self, since: float, until: float, one_sided_max: float, spread_max: float
    ) -> None:
        """Checks that an exchange is counted by both partners or by neither, and that no node
        drifts.

        The first must always hold in the fault-free period from `since` to `until`. Over the whole
        run, the share `one_sided_max` of the exchanges may be one-sided.
        """
        mixings = self.world.mixings
        late = mixings.one_sided(since, until)
        if late:
            raise self.broken("swarm", f"{late} exchanges count at one end, and nothing failed")
        share = mixings.one_sided(0.0, until) / max(1, len(mixings.counted))
        self.hold("swarm", promises.at_most("of the exchanges are one-sided", share, one_sided_max))
        for p in range(self.world.swarm.num_fragments):
            spread = mixings.spread(p)
            self.hold("swarm", promises.at_most(f"drifts, fragment {p}", spread, spread_max))

    def mixed_evenly(self, imbalance_max: int) -> None:
        """Checks that lost vectors do not keep moving the mean towards one end of a link."""
        imbalance = self.world.mixings.largest_imbalance()
        what = "more one-sided mixes at one end of a link"
        self.hold("swarm", promises.at_most(what, imbalance, imbalance_max))

    def merged_only_what_arrived(self) -> None:
        """Checks that no round of gossip has counted tokens as merged without passing them on."""
        if self.world.mixings.false_merges:
            name, mix = self.world.mixings.false_merges[0]
            raise self.broken(name, f"it counts {mix} as merged, which nobody has received")

    def reached_round(self, least: int) -> None:
        """Checks that every fragment of every learner is at least in this round of gossip."""
        for machine in self.world.learners:
            rounds = [state.version if state else -1 for state in machine.replica]
            if min(rounds) < least:
                raise self.broken(machine.name, f"it is in rounds {rounds}, short of {least}")

    def all_settled(self) -> None:
        """Checks that every running node has settled."""
        unsettled = [sight.name for sight in self.sights() if not sight.settled]
        self.hold("swarm", f"{unsettled} do not settle" if unsettled else None)

    def kept_pace(self, before: Sequence[Sight]) -> None:
        """Checks that no learner has waited for anything since the observations `before`."""
        for earlier in before:
            machine = self.world.machines[PeerId(earlier.name)]
            if machine.is_observer or _is_excused_by_rest(machine, since=earlier.at):
                continue
            step_s = machine.learner.step_s * machine.learner.slowdown
            # Steps are counted when their update ends, so one update may be missing.
            due = PACE * (self.world.now - earlier.at) / step_s - machine.learner.update_steps
            now = sight_of(machine, self.world.now)
            self.hold(machine.name, promises.kept_training(earlier, now, steps_min=due))

    def chain_of(self, head: Record | None) -> list[Record]:
        """Returns the records from `head` down to version 1."""
        chain = []
        while head:
            chain.append(head)
            head = self.world.records.get(head.parent)
        return chain

    def ledgers_meet_lineages(self) -> None:
        """Checks that each node's merged tokens match the records, and the records
        `tokens_total`."""
        merged: Counter[PeerId] = Counter()
        for p in range(self.world.swarm.num_fragments):
            heads = [m.node.state.registers[p].chain for m in self.world.up if m.node]
            head = max((c for c in heads if c), key=lambda c: c.weight).head
            chain = self.chain_of(head)
            if head and sum(r.tokens for r in chain) != head.tokens_total:
                raise self.broken("swarm", f"fragment {p}: tokens_total of {head} does not add up")
            for record in chain:
                merged.update({m.name: record.counted_tokens_of(m.name) for m in self.world.up})
        for machine in self.world.up:
            if machine.name not in self.blind:
                sight = sight_of(machine, self.world.now)
                broken = promises.ledger_meets_records(sight, merged[machine.name])
                self.hold(machine.name, broken)

    @staticmethod
    def totals(machine: Machine) -> Totals:
        assert machine.node
        return machine.node.state.ledger.totals()


def _weight(head: Record | None) -> tuple[int, ...]:
    """Returns a lineage's sort key. It repeats the core's rule, so that a bug there is noticed."""
    if head is None:
        return ()
    return head.epoch, head.tokens_witnessed, head.tokens_total, -int(head.digest, 16)


def _fragment_sight(register: FragmentProgress, state: State | None) -> FragmentSight | None:
    chain = register.chain
    if chain is None:
        return None
    held = state.digest if state and state.version == chain.version else None
    return FragmentSight(chain.version, chain.digest, held, chain.tokens_total)


def _is_excused_by_rest(machine: Machine, since: float) -> bool:
    """Returns whether a faulty member's learner has rested (taken no steps) after this time.

    That is allowed. Merges leave such a member out, so it soon has more tokens than the next merge
    could count.
    """
    has_rested = machine.learner.rests or machine.learner.rest_ended_at > since
    return machine.is_faulty and has_rested


def _out_of_bounds(world: Runtime, machine: Machine, state: CoreState) -> str | None:
    """Describes the first bound that the node, its machine or its disk exceeds, if any."""
    num_open = num_busy = 0
    for register, log in zip(state.registers, machine.disk.fragments, strict=True):
        num_open += register.round is not None
        num_busy += register.busy
        num_records = len(register.chain.records) if register.chain else 0
        if max(num_records, len(log.records)) > RECORDS_KEPT:
            return promises.at_most("records", max(num_records, len(log.records)), RECORDS_KEPT)
        if len(log.merges) > MERGES_KEPT or len(log.snapshots) > SNAPSHOTS_KEPT + 1:
            return f"{len(log.merges)} merges and {len(log.snapshots)} snapshots are on disk"
    open_max = world.swarm.num_fragments if world.swarm.adaptive else world.swarm.overlap_steps
    kept = (
        ("open rounds", num_open, open_max),
        ("merged groups", len(machine.aggregated), num_open),
        ("pending catch-ups", num_busy, 2 * CATCH_UPS_MAX),
        ("rounds remembered", len(state.rounds), ROUNDS_KEPT),
        ("members", len(state.membership.members), len(world.machines) - 1),
        ("bans", len(state.bans), PAUSES_MAX),
        ("peers in backoff", len(state.failed_donors), PAUSES_MAX),
        ("refusals", len(state.refusals), REFUSALS_KEPT + 1),
        ("outer gradients", len(machine.shelf), len(machine.replica)),
        ("rounds with outer gradients", len(machine.pulled), num_open),
        ("merges not committed", len(machine.merged), num_open),
        ("messages in the inbox", machine.messages_waiting, INBOX_MAX),
        ("writes that wait", machine.disk.waiting, WRITES_MAX),
    )
    for what, count, most in kept:
        if count > most:
            return promises.at_most(what, count, most)
    return None

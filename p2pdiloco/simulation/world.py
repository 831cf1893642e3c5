"""Runs production nodes on simulated machines and executes their actions.

The simulator adds plausible delays and checks invariants. Every decision is the nodes' own.

`World.handle` is the centre. It gives one event to a node, carries out the actions that come back
in place of the daemon, and runs the checkers. The results of those actions return as later events.
The methods before it start, stop and disturb machines, and `faults.py` calls them. `Owner` issues
the owner's orders.

A machine's `life` changes at each start and stop, so that a callback can tell whether the process
that scheduled it is still running.
"""

import hashlib
import json
import random
from collections.abc import Iterable, Sequence
from dataclasses import replace
from functools import partial
from typing import assert_never

from p2pdiloco.node import Node
from p2pdiloco.protocol import actions, events
from p2pdiloco.protocol.blocks import Spans
from p2pdiloco.protocol.config import NodeConfig
from p2pdiloco.protocol.ids import PeerId, RoundId
from p2pdiloco.protocol.signed.lineage import Contributor
from p2pdiloco.protocol.signed.orders import Order, OrderBody, OrderLog
from p2pdiloco.protocol.state import Condition
from p2pdiloco.protocol.wire import Message
from p2pdiloco.simulation.checkers import Checkers
from p2pdiloco.simulation.disk import State, genesis_digest
from p2pdiloco.simulation.endings import Endings
from p2pdiloco.simulation.handlers import DataPlane
from p2pdiloco.simulation.learner import LEARNER_START_S, Training
from p2pdiloco.simulation.machine import INBOX_MAX, OWNER_KEY, RUN_ID, KeyedSigner, Machine
from p2pdiloco.simulation.runtime import GENESIS_DONOR, Runtime, Swarm, Trace
from p2pdiloco.strategies.settings import config_from_spec

ANNOUNCED_S = 60.0
"""The time for which discovery still lists a machine after it went down."""
EPOCH_S = 1.8e9
"""The wall clock at the start of a world."""

OWNER = PeerId("owner")
COURIER_S = 5.0
"""The interval between the owner's attempts to deliver its orders."""


class World(DataPlane):
    """A complete simulation: nodes, learners, the owner and the checkers, in virtual time."""

    def __init__(self, seed: int, swarm: Swarm, trace: Trace | None = None):
        super().__init__(seed, swarm, trace)
        self.training = Training(self)
        self.checkers = Checkers(self)
        self.endings = Endings(self.checkers.hold)
        self.owner = Owner(self)
        self.final_models: dict[PeerId, list[State | None]] = {}
        """The states that each member held when it last left because it was finished."""
        self.last_seen: dict[PeerId, float] = {}
        self._names = sorted(self.machines)
        self._history = hashlib.blake2b(digest_size=16)

    def history(self) -> str:
        """Returns a digest of all events so far. The same seed gives the same digest."""
        return self._history.copy().hexdigest()

    # ---------------------------------------------------------------- machines

    def start(self, machine: Machine) -> None:
        """Starts the daemon with what its disk holds."""
        if machine.node:
            return
        disk = machine.disk
        machine.life += 1
        disk.incarnation += 1
        # A restart returns to the fallback, the model that was kept during a check or a change of
        # lineage.
        disk.fragments = disk.fallback or disk.fragments
        disk.fallback = None
        for p, log in enumerate(disk.fragments):
            if machine.is_owner and not log.snapshots:
                log.put_snapshot(State(0, genesis_digest(p)), ())
        # Each entry is a (chain, state) pair, or None if the disk lacks the fragment.
        loaded = [log.load() for log in disk.fragments]
        machine.replica = [part[1] if part else None for part in loaded]
        machine.newest = [None] * len(loaded)
        machine.forget()
        machine.node = Node(
            self._config(machine),
            KeyedSigner(machine.name),
            random.Random(self.rng.getrandbits(64)),
            machine.local(self.now),
            [part[0] if part else None for part in loaded],
            # The round trip ensures that the node has saved only what JSON can hold.
            json.loads(json.dumps(disk.saved)) if disk.saved else None,
            orders=order_log(disk.orders),
        )
        machine.node.state.uplink_mb_s = self.network.link(machine.name).up_mbit_s / 8
        machine.tokens_this_life = 0
        machine.processed_before = machine.node.state.ledger.totals().processed
        machine.wake_at = None
        self.last_seen[machine.name] = self.now
        self.tell(machine.name, f"starts for the {disk.incarnation}. time")
        self.checkers.started(machine)
        if self.swarm.has_robust_merges:
            self.read_clock(machine)
        self._discover(machine, machine.life)
        self._persist(machine)
        if not (machine.is_observer or machine.only_serves):
            self.soon(machine, LEARNER_START_S, lambda: self.training.start(machine))

    def start_all(self, spread_s: float = 1.0) -> None:
        """Starts every machine at a random time within the first `spread_s` seconds."""
        for machine in self.machines.values():
            self.at(self.rng.uniform(0, spread_s), partial(self.start, machine))

    def crash(self, machine: Machine) -> None:
        """Kills the daemon. Its memory is lost, and its disk stays as it was last written."""
        if machine.node:
            self.tell(machine.name, "crashes")
            self._down(machine)

    def leave(self, machine: Machine) -> None:
        """Stops the daemon gracefully, saving its ledger. A stalled one is killed instead."""
        if machine.stalled:
            self.crash(machine)
        elif machine.node:
            self.tell(machine.name, "leaves")
            self.handle(machine, events.LeaveAsked())
            self.save(machine)
            self._down(machine)

    def kill_learner(self, machine: Machine) -> None:
        self.training.kill(machine)

    def set_paused(self, machine: Machine, is_paused: bool) -> None:
        """Pauses or resumes the owner, whose node keeps running. That outlasts a restart."""
        machine.is_observer = is_paused
        if machine.node:
            # The change is deferred twice, so that a stalled daemon first handles its backlog.
            change = partial(self._change_learner, machine)
            self.soon(machine, 0.0, partial(self.soon, machine, 0.0, change))

    def _change_learner(self, machine: Machine) -> None:
        if machine.is_observer:
            self.training.kill(machine)
        else:
            self.soon(machine, LEARNER_START_S, lambda: self.training.start(machine))
        self.handle(machine, events.LearnerChanged(has_learner=not machine.is_observer))

    def stall(self, machine: Machine, with_learner: bool) -> int:
        """Sends SIGSTOP to the daemon, and optionally the learner. Returns `life` for `go_on`."""
        machine.stalled += 1
        if with_learner:
            machine.learner.stalled += 1
        return machine.life

    def go_on(self, machine: Machine, with_learner: bool, life: int) -> None:
        """Sends SIGCONT, unless the machine has restarted since it was stalled."""
        if machine.life != life:
            return
        if with_learner:
            machine.learner.stalled -= 1
        # The learner resumes before the daemon, so that its new events queue behind the backlog.
        self.training.go_on(machine)
        machine.stalled -= 1
        while machine.backlog and machine.answers:
            machine.backlog.popleft()()
        machine.messages_waiting = 0

    def wake(self, machine: Machine, uncounted_s: float) -> None:
        """Ends a sleep, of which the monotonic clock has missed `uncounted_s`."""
        machine.is_asleep = False
        machine.clock.offset -= uncounted_s * machine.clock.rate
        machine.backlog.appendleft(partial(self.read_clock, machine))
        self.go_on(machine, True, machine.life)
        self._reschedule_wake(machine)

    def read_clock(self, machine: Machine) -> None:
        """Tells the node the wall-clock time, unless it is down or stalled."""
        if machine.answers:
            self.handle(machine, events.ClockRead(EPOCH_S + self.now))

    def jump(self, machine: Machine, seconds: float) -> None:
        """Sets the machine's clock forward, as after a suspend."""
        machine.clock.jump(seconds)
        self._reschedule_wake(machine)

    def drift(self, machine: Machine, rate: float) -> None:
        machine.clock.go_at(rate, self.now)
        self._reschedule_wake(machine)

    def settle(self) -> None:
        """Asks every running node to reach the newest heads and stay there."""
        for machine in self.up:
            self.handle(machine, events.SettleAsked())

    def _down(self, machine: Machine) -> None:
        machine.node = None
        machine.life += 1
        machine.learner.stop()
        machine.forget()
        machine.disk.power_lost()
        self.last_seen[machine.name] = self.now

    def _config(self, machine: Machine) -> NodeConfig:
        """Returns the config that the daemon would use, with the swarm's own sizes and partners."""
        spec = self.swarm.spec
        return replace(
            config_from_spec(spec, RUN_ID, machine.name),
            name=machine.name,
            incarnation=machine.disk.incarnation,
            genesis_donors=() if machine.is_owner else (GENESIS_DONOR,),
            is_owner=machine.is_owner,
            has_learner=not machine.is_observer,
            credential=machine.credential,
            owner=OWNER_KEY,
            adaptive=self.swarm.adaptive,
            gossip=self.swarm.gossip,
            shares_data=self.swarm.shares_data,
        )

    def _discover(self, machine: Machine, life: int) -> None:
        """Tells the node which peers exist, and repeats that while this `life` lasts."""
        if machine.life == life:
            known = [
                name
                for name in self._names
                if self.machines[name].node
                or self.now - self.last_seen.get(name, float("-inf")) < ANNOUNCED_S
            ]
            listed = known if self.swarm.has_robust_merges else ()
            credentials = tuple(self.machines[name].credential for name in listed)
            self.handle(machine, events.PeersFound(tuple(known), credentials))
            again = self.now + self.swarm.discovery_s
            self.at(again, lambda: self._discover(machine, life))

    def _persist(self, machine: Machine) -> None:
        self.save(machine)
        self.soon(machine, self.swarm.persist_s, lambda: self._persist(machine))

    # ---------------------------------------------------------------- the nodes

    def handle(self, machine: Machine, event: events.Event) -> None:
        """Passes an event to the node, executes its actions and checks the invariants."""
        node = machine.node
        if not node:
            return
        if machine.stalled:
            machine.backlog.append(lambda: self.handle(machine, event))
            return
        self.num_events += 1
        try:
            wanted = node.handle(event, machine.local(self.now))
        except Exception as error:  # whatever it is, it would have ended the daemon
            raise self.checkers.broken(machine.name, f"the node failed: {error!r}") from error
        if isinstance(event, events.StepsDone):
            machine.tokens_this_life += event.tokens
        kinds = ",".join(type(action).__name__ for action in wanted)
        line = f"{self.now:.9f} {machine.name} {type(event).__name__} {kinds}\n"
        self._history.update(line.encode())
        self.checkers.before_actions(machine, event, wanted)
        for action in wanted:
            self._carry_out(machine, action)
        self.checkers.after(machine, event)
        self.endings.after_event(machine)
        self._schedule_wake(machine, node)
        if node.ending.is_finished and not (machine.is_owner or machine.only_serves):
            self.soon(machine, 0.0, partial(self._leave_if_finished, machine))

    def _leave_if_finished(self, machine: Machine) -> None:
        """Stops a finished node. A stalled learner defers that, since a real node waits for a
        user's script to take the final model."""
        is_finished = machine.node and machine.node.condition is Condition.FINISHED
        if is_finished and not machine.learner.stalled:
            self.checkers.finished(machine)
            self.final_models[machine.name] = list(machine.replica)
            self.leave(machine)

    def check_merge(
        self, machine: Machine, round_id: RoundId, parts: Sequence[Contributor]
    ) -> None:
        state = machine.replica[round_id.fragment]
        pulled = machine.pulled[round_id]
        assert state
        self.checkers.merging(machine, state, [pulled[part.peer] for part in parts], parts)

    def resume_learner(self, machine: Machine) -> None:
        self.training.go_on_if_whole(machine)

    def _schedule_wake(self, machine: Machine, node: Node) -> None:
        deadline = node.deadline
        if deadline is None:
            return
        # The extra microsecond keeps rounding from waking the node before its deadline.
        when = max(machine.clock.when(deadline), self.now) + 1e-6
        if machine.wake_at is None or when < machine.wake_at:
            machine.wake_at = when
            self.soon(machine, when - self.now, lambda: self._wake(machine, when))

    def _reschedule_wake(self, machine: Machine) -> None:
        machine.wake_at = None
        if machine.node:
            self._schedule_wake(machine, machine.node)

    def _wake(self, machine: Machine, when: float) -> None:
        """Sends `Woke` at a node's deadline, unless another wake-up has replaced this one."""
        if machine.wake_at != when:
            return
        machine.wake_at = None
        self.handle(machine, events.Woke())
        self.checkers.woke(machine)

    def _carry_out(self, machine: Machine, action: actions.Action) -> None:  # noqa: C901
        handlers = self.handlers
        match action:
            case actions.Send(peer, message):
                self.send(machine, peer, message)
            case actions.Note(text):
                self.tell(machine.name, text)
            case actions.PrepareContribution():
                self.training.prepare(machine, action)
            case actions.DropContribution(fragment):
                machine.shelf.pop(fragment, None)
                machine.learner.asked.pop(fragment, None)
            case actions.PullContribution(round_id, peer):
                handlers.pull(machine, round_id, peer)
            case actions.MergeRound():
                handlers.merge(machine, action)
            case actions.ScreenContributions():
                self.audits.screen(machine, action)
            case actions.AuditMerge():
                self.audits.audit(machine, action)
            case actions.DropProof(digest):
                machine.disk.proofs.pop(digest, None)
            case actions.KeepFallback() | actions.DropFallback() | actions.EvaluateModel():
                self.model_checks.carry_out(machine, action)
            case actions.SaveOrders():
                self._save_orders(machine)
            case actions.PauseLearner(is_paused):
                self.training.pause(machine, is_paused)
            case actions.LimitLearner(tokens):
                self.training.limit(machine, tokens)
            case actions.AmendLearner(amendment):
                machine.learner.amendment = amendment
            case actions.SteerLearner():
                machine.learner.steering = action
            case actions.DealBlocks(spans):
                machine.learner.dealt = Spans(machine.learner.begun).outside(spans)
            case actions.MergeGroup():
                handlers.merge_group(machine, action)
            case actions.DropRound(round_id):
                machine.pulled.pop(round_id, None)
                machine.merged.pop(round_id, None)
                machine.aggregated.pop(round_id, None)
            case actions.CommitRecord(record):
                self.checkers.committing(machine, record)
                handlers.commit(machine, record)
            case actions.FetchRecords():
                handlers.fetch_records(machine, action)
            case actions.CatchUp():
                handlers.catch_up(machine, action)
            case actions.InstallFragment() | actions.SkipInstall() if machine.has_unheard_death:
                pass  # as in the daemon, since a new learner asks for all fragments
            case actions.InstallFragment(fragment, version, keep):
                self.checkers.installing(machine, fragment, version, machine.replica[fragment])
                self.training.install(machine, fragment, version, keep)
            case actions.SkipInstall(fragment):
                machine.learner.held[fragment] = machine.replica[fragment]
            case actions.OpenMix():
                self.mixings.open(machine, action)
            case actions.FetchMix(mix, peer, idle_timeout_s):
                self.mixings.fetch(machine, mix, peer, idle_timeout_s)
            case actions.CutRound() | actions.FinishRound():
                self.mixings.end(machine, action)
                self.training.cut_short(machine)
            case actions.TakeValues() | actions.BlendValues():
                self.mixings.visit(machine, action)
                self.training.cut_short(machine)
            case _:
                assert_never(action)

    def _save_orders(self, machine: Machine) -> None:
        assert machine.node
        orders = list(machine.node.state.orders.orders)
        self.write(machine, partial(setattr, machine.disk, "orders", orders))

    def send(self, machine: Machine, peer: PeerId, message: Message) -> None:
        """Sends a message, which the network may lose, delay or duplicate."""
        receiver = self.machines.get(peer)
        rewrite = machine.conduct.rewrite
        if receiver and machine.admits(receiver):
            message = rewrite(message) if rewrite else message
            event = events.MessageArrived(machine.name, message, machine.credential)
            for delay_s in self.network.arrivals(machine.name, peer):
                self.at(self.now + delay_s, lambda: self._arrives(receiver, event))

    def _arrives(self, machine: Machine, event: events.MessageArrived) -> None:
        """Delivers a message. A stalled daemon queues it, or refuses it if its inbox is full."""
        if machine.is_asleep or not machine.admits(self.machines[event.sender]):
            return
        if machine.stalled and machine.node:
            if machine.messages_waiting >= INBOX_MAX:
                machine.messages_refused += 1
                return
            machine.messages_waiting += 1
        self.handle(machine, event)


class Owner:
    """Simulates the owner, who signs orders and hands them to the bootstrap peer."""

    def __init__(self, world: Runtime):
        self.world = world
        self.log = order_log()

    def issue(self, body: OrderBody) -> Order:
        """Signs an order and begins to deliver it."""
        order = self.log.issue(body, self.world.now, KeyedSigner(OWNER).sign)
        self.world.tell(OWNER, f"orders {body}")
        self._deliver()
        return order

    def _deliver(self) -> None:
        """Retries until one node has all orders. The other nodes learn of them by gossip.

        That node is the owner's. Where the owner's node is not simulated, any member that it could
        reach will do.
        """
        world = self.world
        takers = [
            machine
            for machine in world.up
            if machine.is_owner == world.swarm.has_owner
            and world.network.connected(GENESIS_DONOR, machine.name)
            and not self.log.revocation_of(machine.name, machine.invite)
        ]
        if any(machine.disk.orders == self.log.orders for machine in takers):
            return
        if takers:
            world.handle(world.rng.choice(takers), events.OrdersFound(tuple(self.log.orders)))
        world.at(world.now + COURIER_S, self._deliver)


def order_log(orders: Iterable[Order] = ()) -> OrderLog:
    """Returns a log of the simulated owner's orders that starts with `orders`."""
    log = OrderLog(RUN_ID, RUN_ID, OWNER, KeyedSigner(OWNER).verify)
    for order in orders:
        log.add(order)
    return log

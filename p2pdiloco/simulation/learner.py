"""Simulates learners: inner steps, with installs and snapshots in between.

A learner's state is a `LearnerModel`. It takes a series of steps as one event, and serves the
node's requests only at the *boundary* that ends a series. A request is therefore queued, and
`cut_short` brings the boundary forward. An *install* gives the learner a new state of a fragment,
and a *snapshot* takes its contribution to a round.
"""

from collections.abc import Callable

from p2pdiloco.protocol import events
from p2pdiloco.protocol.actions import PrepareContribution
from p2pdiloco.protocol.events import DeclineReason
from p2pdiloco.protocol.ids import RoundId
from p2pdiloco.simulation.handlers import DataPlane
from p2pdiloco.simulation.machine import ENCODE_S, Machine

LEARNER_START_S = 0.5
LEARNER_RESTART_S = 1.0
HANDOVER_S = 0.02


class Training:
    """Runs the learners of a world."""

    def __init__(self, world: DataPlane):
        self.world = world

    def start(self, machine: Machine) -> None:
        """Starts the learner process, unless it runs already or the node was paused meanwhile."""
        if machine.learner.alive or not self.world.node(machine.name).state.has_learner:
            return
        self._fail_endings(machine)
        machine.learner.start()
        self.world.handle(machine, events.LearnerStarted())

    def kill(self, machine: Machine) -> None:
        """Kills the learner process, which its daemon then restarts."""
        learner = machine.learner
        world = self.world
        if not (machine.node and learner.alive):
            return
        learner.stop()
        asked = [learner.asked[p] for p in sorted(learner.asked)]
        world.handle(machine, events.LearnerStopped("killed"))
        for round_id in asked:
            world.handle(machine, events.ContributionFailed(round_id, DeclineReason.DIED))
        self._fail_endings(machine)
        world.soon(machine, LEARNER_RESTART_S, lambda: self.start(machine))

    def _fail_endings(self, machine: Machine) -> None:
        """Fails the rounds of gossip that a dead learner was to end."""
        ending = machine.learner.ending
        for p in sorted(ending):
            self.world.mixings.fail(machine, ending.pop(p))

    def go_on(self, machine: Machine) -> None:
        """Resumes the learner after a stall."""
        learner = machine.learner
        if learner.resume and not learner.stalled:
            resume = learner.resume
            learner.resume = None
            learner.next_boundary = self.world.now
            resume()

    def install(self, machine: Machine, fragment: int, version: int, keep: float = 0.0) -> None:
        """Queues the replica's state for the learner to install at its next step boundary.

        `keep` is the share of the work since its last snapshot that the learner keeps.
        """
        state = machine.replica[fragment]
        learner = machine.learner
        assert state and state.version == version
        offered = learner.offered.pop(fragment, (0, 0))
        if not keep or fragment not in learner.waiting:
            learner.keeps[fragment] = (keep, *offered)
        learner.waiting[fragment] = state
        if not learner.stepping:
            self._soon(machine, HANDOVER_S, lambda: self._boundary_if_idle(machine))
        self.cut_short(machine)

    def prepare(self, machine: Machine, action: PrepareContribution) -> None:
        """Requests a contribution, either at once or at the next step boundary."""
        learner = machine.learner
        p = action.round.fragment
        learner.density = action.density
        if not action.at_once:
            self.ask(machine, action.round, action.hold)
        elif learner.steps[p] and p not in learner.waiting:
            learner.asked[p] = action.round
            self._snapshot(machine, p)
        else:
            failed = events.ContributionFailed(action.round, DeclineReason.NO_NEW_STEP)
            self.world.soon(machine, 0.0, lambda: self.world.handle(machine, failed))

    def ask(self, machine: Machine, round_id: RoundId, hold: bool) -> None:
        """Requests a snapshot. With `hold`, the learner then blocks until it gets a new state."""
        machine.learner.asked[round_id.fragment] = round_id
        if hold:
            machine.learner.held_for.add(round_id.fragment)
        if machine.learner.cut:
            self._soon(machine, HANDOVER_S, lambda: self._boundary_if_idle(machine))
        self.cut_short(machine)

    def pause(self, machine: Machine, is_paused: bool) -> None:
        machine.learner.is_paused = is_paused
        self._soon(machine, HANDOVER_S, lambda: self._boundary_if_idle(machine))
        self.cut_short(machine)

    def limit(self, machine: Machine, tokens: int | None) -> None:
        """Sets the number of tokens after which the learner rests. None removes the limit."""
        learner = machine.learner
        was_resting = learner.rests
        learner.tokens_max = tokens
        if was_resting and not learner.rests:
            learner.rest_ended_at = self.world.now
            self._soon(machine, HANDOVER_S, lambda: self._boundary_if_idle(machine))

    def cut_short(self, machine: Machine) -> None:
        """Brings the next boundary forward, for a request that waits for it."""
        learner = machine.learner
        if learner.alive and learner.rests:
            self._soon(machine, HANDOVER_S, lambda: self._boundary_if_idle(machine))
        if learner.num_ahead > 1 and learner.cut_short(self.world.now):
            self._await_boundary(machine)

    def _boundary_if_idle(self, machine: Machine) -> None:
        if not machine.learner.stepping:
            self._boundary(machine)

    def _soon(self, machine: Machine, delay_s: float, callback: Callable[[], None]) -> None:
        """Schedules work of the learner process, which runs even while its daemon is stalled."""
        world = self.world
        learner = machine.learner
        life = machine.learner.life

        def fire() -> None:
            if learner.life != life or not learner.alive:
                return
            if learner.stalled:
                learner.resume = callback
            else:
                callback()

        world.at(world.now + delay_s, fire)

    def _boundary(self, machine: Machine) -> None:
        """Handles a step boundary: reports the steps, installs new states, then takes snapshots."""
        world = self.world
        learner = machine.learner
        if learner.stepping:
            num = learner.num_ahead * learner.update_steps
            tokens = num * learner.tokens_per_step
            step_s = learner.step_s * learner.slowdown
            learner.step(num)
            blocks = learner.read(tokens)
            typical = learner.typical_tokens_per_step and num * learner.typical_tokens_per_step
            done = events.StepsDone(num, tokens, step_s, blocks=blocks, typical_tokens=typical)
            world.handle(machine, done)
        for p in sorted(learner.waiting):
            version = learner.waiting[p].version
            tokens = learner.receive(p)
            kept = learner.steps[p], learner.tokens[p]
            world.handle(machine, events.FragmentInstalled(p, version, tokens, *kept))
        for p in sorted(learner.asked):
            self._snapshot(machine, p)
        for p in sorted(p for p in learner.ending if learner.steps[p]):
            world.mixings.reached(machine, learner.ending.pop(p))
        visits = learner.visits
        learner.visits = []
        for visit in visits:
            world.mixings.visited(machine, visit)
        self._begin_steps(machine)

    def go_on_if_whole(self, machine: Machine) -> None:
        """Resumes a blocked learner if it has all its fragments again."""
        if not machine.learner.stepping:
            self._begin_steps(machine)

    def _begin_steps(self, machine: Machine) -> None:
        world = self.world
        learner = machine.learner
        may_step = learner.alive and learner.complete
        learner.stepping = may_step and not (learner.cut or learner.rests)
        if learner.stepping:
            learner.update_steps = learner.steering.batch_factor
            update_s = learner.update_steps * learner.step_s
            learner.pace_s = update_s * learner.slowdown * world.rng.uniform(0.9, 1.1)
            has_requests = learner.asked or learner.ending or learner.visits
            learner.num_ahead = 1 if has_requests else world.swarm.quiet_steps
            learner.next_boundary = world.now + learner.num_ahead * learner.pace_s
            self._await_boundary(machine)

    def _await_boundary(self, machine: Machine) -> None:
        learner = machine.learner
        learner.stretch += 1
        stretch = learner.stretch

        def reached() -> None:
            if learner.stretch == stretch:
                self._boundary(machine)

        self._soon(machine, learner.next_boundary - self.world.now, reached)

    def _snapshot(self, machine: Machine, fragment: int) -> None:
        """Takes the requested snapshot, unless the learner has no step on the round's base yet."""
        learner = machine.learner
        world = self.world
        round_id = learner.asked[fragment]
        held = learner.held[fragment]
        if not held or held.version < round_id.version - 1 or learner.steps[fragment] < 1:
            return
        del learner.asked[fragment]
        if held.version > round_id.version - 1:
            reason = f"the learner is at v{held.version}"
            world.handle(machine, events.ContributionFailed(round_id, reason))
            return
        if fragment in learner.held_for:
            learner.held_for.discard(fragment)
            learner.cut.add(fragment)
        counters = (learner.steps[fragment], learner.tokens[fragment])
        life = learner.life

        def encoded() -> None:
            newest = learner.waiting.get(fragment, learner.held[fragment])
            if world.swarm.keep_in_flight and (newest is not held or learner.life != life):
                world.handle(machine, events.ContributionFailed(round_id, "installed anew"))
                return
            learner.offered[fragment] = counters
            world.handlers.shelve(machine, round_id, held.digest, *counters)

        world.compute(machine, ENCODE_S, encoded)

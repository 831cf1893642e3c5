"""Decides which worker generates each turn of one step's rollouts.

A *trajectory* is one attempt at a task, and the attempts at the same task form a *group*. In each
*turn*, a worker generates one answer, and the environment acts on it. The dispatcher hands out the
turns of a step, and takes each trajectory through these stages:

    WAITING --Place--> GENERATING --TurnFinished--> ACTING --TurnReady--> WAITING (next turn)
                                                       \\--TrajectoryEnded--> ENDED
    GENERATING, ACTING --failed, lost, too late--> WAITING (same turn); GIVEN_UP after `TRIES_MAX`
    any of them --beyond a limit, the step's time is up--> GIVEN_UP

A `Replica` is the dispatcher's model of one worker's engine, and its *window* limits how many
trajectories are active there. A trajectory's *home* is the replica of its latest turn, whose cache
may have its history. It moves to another replica only between two turns.
There are two forms of placement.

The form "war" is WAR (arXiv 2607.17299). Below a threshold of requests, a new trajectory goes to
the least loaded replica and stays there, as in veRL. Above it, pairs of turn and replica are placed
by score, within each replica's window (concurrency.py).

The form "swarm" is ours, for replicas of different speeds. It always respects windows and cache
sizes. A turn leaves its cached history, or goes to a slow replica, only if the trajectory is
estimated to end sooner that way.

Nothing is placed before all workers have reported, or else the first would get a whole small step.
A worker that is still installing the step's weights takes part in that first decision. Its turns
are reserved while the other workers begin theirs, and are reassigned if it takes too long.

No state needs to survive a dispatcher. A successor that takes over in mid-step first asks the
workers which results they still *hold*, and resumes each trajectory from its furthest known turn.
Trajectories that nobody holds start again (turns.py). A turn counts only if it is ahead of the
known progress, whoever delivers it, so no turn counts twice.
"""

import math
from collections import deque
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Literal, Self, assert_never

from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.tasks.rl.assignment import index_of
from p2pdiloco.tasks.rl.dispatch.replicas import Need, Replica
from p2pdiloco.tasks.rl.dispatch.scores import Candidate, Form, Order, Swarm, War, pairs
from p2pdiloco.tasks.rl.dispatch.trajectories import (
    Expectations,
    Trajectory,
    TrajectoryStage,
    trajectories_of,
    turn_id,
)
from p2pdiloco.tasks.rl.dispatch.turns import (
    Action,
    Event,
    GiveUp,
    Held,
    Holding,
    LoadReported,
    Place,
    Step,
    TimePassed,
    TrajectoryEnded,
    TurnFailed,
    TurnFinished,
    TurnId,
    TurnReady,
    Withdraw,
    WorkerInstalling,
    WorkerLost,
)

TRIES_MAX = 4
"""A turn that has failed on four workers is more likely at fault than they are."""
COLLECT_S = 5.0
"""A new dispatcher waits this long for load reports, a few of their intervals."""
INSTALL_WAIT_SHARE = 0.15
"""Turns stay reserved for this share of the duration of the last step's rollouts.

A worker that never gets the weights can delay a step by that much, which costs less than losing one
worker in five.
"""
INSTALL_WAIT_S_MIN = 2.0
"""A merge may take this long to travel, however short the steps are (planning/rollouts.py)."""
INSTALL_WAIT_S_MAX = 30.0
"""This bounds the wait after a step that a failure has made long."""
PATIENCE = 4.0
"""A turn times out at this multiple of the estimate for its longest answer."""
TURN_S_MIN = 120.0
"""The shortest timeout of a turn. The estimates of short turns are mostly noise."""
QUEUED_PER_ROW = 4
"""The most turns at a replica for each row of its engine. The engine's queue holds that many."""
REVIEW_S = 1.0
"""All waiting turns are reconsidered this often; in between, only those affected by a change."""
CONSIDERED_MAX = 64
"""The most groups whose new trajectories one decision considers, which bounds its cost."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Rules:
    """The settings of placement, and the limits of a trajectory."""

    form: Literal["war", "swarm"] = "swarm"
    order: Order = "by use"
    """Applies to the form "swarm"."""
    threshold: float = 16.0
    """In the form "war", turns are placed by score from this many requests per replica."""
    wait_s_max: float = 60.0
    """A turn that has waited this long has priority (WAR's share of the sandbox's lifetime)."""
    act_s_max: float = 60.0
    """The time that an environment may take to act on an answer."""
    turn_s_min: float = TURN_S_MIN
    turns_max: int = 64
    tokens_max: int = 1 << 16
    answer_tokens_max: int = 0
    """The longest answer, or 0 if that is unknown."""
    step_s_max: float = 3600.0
    install_wait_s: float = INSTALL_WAIT_S_MIN
    """How long turns stay reserved for an installing worker, once another worker has the
    weights."""

    def after_step_of(self, rollouts_s: float) -> Self:
        """Returns the rules for the next step, given the duration of this step's rollouts."""
        wait_s = max(INSTALL_WAIT_S_MIN, INSTALL_WAIT_SHARE * rollouts_s)
        return replace(self, install_wait_s=min(wait_s, INSTALL_WAIT_S_MAX))


class Placement:
    """The state machine of one step's placement.

    Only `handle` changes its state, and must be called again at `deadline`. The actions for one
    worker must reach that worker in order, or not at all.
    """

    def __init__(
        self, step: Step, rules: Rules, now: float, *, ask: Collection[PeerId] = ()
    ) -> None:
        """Starts the placement of a step. `ask` lists all workers that are known at the start.

        Nothing is placed until each of them has reported or is lost, or until `COLLECT_S` has
        passed. Without `ask`, the first report starts the placement.
        """
        self.step = step
        self.trajectories = trajectories_of(step, now)
        for trajectory in self.trajectories:
            if trajectory.num_tokens >= rules.tokens_max:
                trajectory.stage = TrajectoryStage.GIVEN_UP
        self.expectations = Expectations()
        self._rules = rules
        self._replicas: dict[PeerId, Replica] = {}
        self._unreported = set(ask)
        """The workers whose first report must arrive before anything is placed."""
        self._collect_until = now + COLLECT_S
        self._installing: set[PeerId] = set()
        """Replicas that lack the step's weights. Turns placed there are only reserved."""
        self._reserved_until = math.inf
        """The end of the reservations, which is set when the first worker has the weights."""
        self._step_deadline = now + rules.step_s_max
        self._reviewed_at = -math.inf
        """When all waiting turns were last reconsidered."""
        self._changed_replicas: set[PeerId] = set()
        """Replicas whose load has changed since the last placement."""
        self._newly_waiting: set[int] = set()
        """Trajectories that have started waiting since then."""

    @property
    def is_done(self) -> bool:
        return not any(trajectory.is_open for trajectory in self.trajectories)

    @property
    def deadline(self) -> float | None:
        """The time at which `TimePassed` is due, or None once the step is done."""
        if self.is_done:
            return None
        deadlines = [t.deadline for t in self.trajectories if t.deadline is not None]
        if self._installing:
            deadlines.append(self._reserved_until)
        if self._unreported:
            deadlines.append(self._collect_until)
        elif self._replicas and any(t.stage is TrajectoryStage.WAITING for t in self.trajectories):
            deadlines.append(self._reviewed_at + REVIEW_S)
        return min([self._step_deadline, *deadlines])

    def waits_for_install(self, worker: PeerId) -> bool:
        """Returns whether the worker is still expected to install the step's weights."""
        return worker in self._installing

    def handle(self, event: Event, now: float) -> list[Action]:
        """Applies an event, and returns the actions.

        Stale events and those of other steps are ignored.
        """
        actions = list(self._apply(event, now))
        actions += self._overdue(now)
        if not self._unreported:
            actions += self._place_waiting(now)
        return actions

    def _apply(self, event: Event, now: float) -> Iterator[Action]:
        match event:
            case LoadReported():
                yield from self._load_reported(event, now)
            case WorkerInstalling():
                self._worker_installing(event)
            case TurnFinished():
                yield from self._turn_finished(event, now)
            case TurnFailed():
                yield from self._turn_failed(event, now)
            case TurnReady(turn, num_tokens):
                yield from self._on_progress(Held(turn, Holding.READY, num_tokens), None, now)
            case TrajectoryEnded(turn):
                yield from self._on_progress(Held(turn, Holding.ENDED, 0), None, now)
            case WorkerLost(worker, reason):
                yield from self._worker_lost(worker, reason, now)
            case TimePassed():
                pass
            case _:
                assert_never(event)

    def _worker_lost(self, worker: PeerId, reason: str, now: float) -> Iterator[Action]:
        self._unreported.discard(worker)
        self._installing.discard(worker)
        self._replicas.pop(worker, None)
        for trajectory in self.trajectories:
            if trajectory.worker == worker:
                yield from self._requeue(trajectory, reason, now)
            if trajectory.home == worker:
                self._set_home(trajectory, None)
                trajectory.computed = 0

    def _load_reported(self, event: LoadReported, now: float) -> Iterator[Action]:
        """Updates the worker's replica, sends its reserved turns, and notes what it holds."""
        replica = self._replicas.get(event.worker)
        if replica is None:
            replica = Replica(event.worker, event.load, event.rtt_s)
            self._replicas[event.worker] = replica
        replica.reported(event.load, event.rtt_s)
        self._unreported.discard(event.worker)
        self._changed_replicas.add(event.worker)
        self._reserved_until = min(self._reserved_until, now + self._rules.install_wait_s)
        if event.worker in self._installing:
            self._installing.remove(event.worker)
            for trajectory in self.trajectories:
                if trajectory.worker == event.worker:
                    expected_s = replica.turn_s(self._need(trajectory), now)
                    yield self._send(trajectory, replica, expected_s, now)
        for held in event.load.held:
            yield from self._on_progress(held, event.worker, now)

    def _worker_installing(self, event: WorkerInstalling) -> None:
        """Adds an installing worker. Only its first report can earn it a reservation of turns."""
        if event.worker in self._unreported:
            self._unreported.remove(event.worker)
            self._installing.add(event.worker)
            self._replicas[event.worker] = Replica(event.worker, event.load, event.rtt_s)

    def _turn_finished(self, event: TurnFinished, now: float) -> Iterator[Action]:
        trajectory = self._trajectory(event.turn)
        if trajectory is None or not trajectory.is_behind(event.turn.turn, Holding.ACTING):
            return
        replica = self._replicas.get(event.worker)
        if trajectory.turn == event.turn.turn:
            new_tokens = event.num_tokens - trajectory.num_tokens
            self.expectations.turn_finished(trajectory.group, new_tokens)
        yield from self._on_progress(
            Held(event.turn, Holding.ACTING, event.num_tokens), event.worker, now
        )
        if replica is not None and trajectory.worker == event.worker:
            replica.finished(self._need(trajectory), event.num_reused, self._num_wanted(replica))
            self._changed_replicas.add(event.worker)

    def _turn_failed(self, event: TurnFailed, now: float) -> Iterator[Action]:
        trajectory = self._trajectory(event.turn)
        if trajectory is None or trajectory.turn != event.turn.turn:
            return
        if trajectory.worker == event.worker:
            yield from self._requeue(trajectory, event.reason, now)

    def _on_progress(self, held: Held, worker: PeerId | None, now: float) -> Iterator[Action]:
        """Advances the trajectory to a reported turn, or withdraws that turn if it is stale.

        `worker` is None if the dispatcher itself has the turn's tokens.
        """
        trajectory = self._trajectory(held.turn)
        if trajectory is None or not self._is_plausible(held, trajectory):
            return
        if not trajectory.is_behind(held.turn.turn, held.holding):
            is_its_worker = worker in (trajectory.worker, trajectory.home)
            if worker is not None and not is_its_worker and held.holding is not Holding.ENDED:
                yield Withdraw(worker, held.turn, "the trajectory continued elsewhere")
            return
        if trajectory.worker is not None and worker not in (None, trajectory.worker):
            former = turn_id(self.step, trajectory)
            yield Withdraw(trajectory.worker, former, "another worker is further")
        yield from self._advance(trajectory, held, worker, now)

    def _is_plausible(self, held: Held, trajectory: Trajectory) -> bool:
        """Returns whether the rules allow for what a worker says it holds."""
        if held.holding is Holding.ENDED:
            return True
        least = self.step.prompt_tokens[trajectory.group]
        return held.num_tokens >= least and held.turn.turn <= self._rules.turns_max

    def _advance(
        self, trajectory: Trajectory, held: Held, worker: PeerId | None, now: float
    ) -> Iterator[Action]:
        """Moves the trajectory to the turn and stage of `held`."""
        turn = held.turn.turn
        known_turn = trajectory.turn
        holding = held.holding
        if turn > known_turn:
            trajectory.tries = 0
        trajectory.turn = turn
        if holding in (Holding.READY, Holding.ENDED):
            self._deactivate(trajectory, now)
        if holding is Holding.ENDED:
            trajectory.stage = TrajectoryStage.ENDED
            self.expectations.trajectory_ended(trajectory.group, turn + 1)
            self._forget(trajectory)
            return
        if turn == known_turn + 1 and holding is Holding.READY:
            length = min(held.num_tokens, self._rules.tokens_max)
            self.expectations.grew(max(0, length - trajectory.prompt_tokens))
        trajectory.num_tokens = held.num_tokens
        # While the environment acts, the reported length includes the answer. It replaces the
        # prompt's length only if the turn is new to us.
        if holding is not Holding.ACTING or turn > known_turn:
            trajectory.prompt_tokens = held.num_tokens
        if holding is Holding.READY:
            trajectory.stage = TrajectoryStage.WAITING
            trajectory.since = now
            self._newly_waiting.add(trajectory.id)
            if worker in self._replicas:
                self._set_home(trajectory, worker)
                self._replicas[worker].holds(self._need(trajectory))
            yield from self._beyond_limits(trajectory, now)
            return
        assert worker is not None, "only a worker generates and acts"
        self._begin(trajectory, worker, holding is Holding.GENERATING, now)

    def _begin(self, trajectory: Trajectory, worker: PeerId, generating: bool, now: float) -> None:
        """Records that the turn is in progress at this worker."""
        if trajectory.worker != worker:
            if generating:
                trajectory.tries += 1
            self._deactivate(trajectory, now)
            if worker in self._replicas:
                need = self._need(trajectory)
                self._replicas[worker].adopt(need, now, generating=generating)
        trajectory.worker = worker
        self._set_home(trajectory, worker)
        trajectory.since = now
        trajectory.stage = TrajectoryStage.GENERATING if generating else TrajectoryStage.ACTING
        trajectory.computed = 0 if generating else trajectory.num_tokens
        replica = self._replicas.get(worker)
        turn_s = self._timeout_s(replica.turn_s(self._need(trajectory), now) if replica else 0.0)
        trajectory.deadline = now + (turn_s if generating else self._rules.act_s_max)

    def _beyond_limits(self, trajectory: Trajectory, now: float) -> Iterator[Action]:
        """Gives up the trajectory if it has too many turns or tokens."""
        if trajectory.turn >= self._rules.turns_max:
            yield from self._give_up(trajectory, f"more than {self._rules.turns_max} turns", now)
        elif trajectory.num_tokens > self._rules.tokens_max:
            reason = f"{trajectory.num_tokens} tokens; at most {self._rules.tokens_max} are allowed"
            yield from self._give_up(trajectory, reason, now)

    def _overdue(self, now: float) -> Iterator[Action]:
        """Handles all deadlines that have passed."""
        if now >= self._collect_until:
            self._unreported.clear()
        if now >= self._reserved_until:
            for worker in sorted(self._installing):
                yield from self._worker_lost(worker, "it lacks the step's weights", now)
        for trajectory in self.trajectories:
            if now >= self._step_deadline and trajectory.is_open:
                yield from self._give_up(trajectory, "the step's time is up", now)
            elif trajectory.deadline is not None and now >= trajectory.deadline:
                waited = now - trajectory.since
                reason = f"{trajectory.stage.value} for {waited:.0f} s"
                assert trajectory.worker is not None
                turn = turn_id(self.step, trajectory)
                yield Withdraw(trajectory.worker, turn, reason, is_overdue=True)
                yield from self._requeue(trajectory, reason, now)

    def _requeue(self, trajectory: Trajectory, reason: str, now: float) -> Iterator[Action]:
        """Requeues the turn, or gives up after `TRIES_MAX`."""
        self._deactivate(trajectory, now)
        trajectory.num_tokens = trajectory.prompt_tokens
        trajectory.stage = TrajectoryStage.WAITING
        trajectory.since = now
        self._newly_waiting.add(trajectory.id)
        self._set_home(trajectory, None)
        trajectory.computed = 0
        if trajectory.tries >= TRIES_MAX:
            reason = f"turn {trajectory.turn} failed {trajectory.tries} times: {reason}"
            yield from self._give_up(trajectory, reason, now)

    def _give_up(self, trajectory: Trajectory, reason: str, now: float) -> Iterator[Action]:
        if trajectory.worker is not None:
            yield Withdraw(trajectory.worker, turn_id(self.step, trajectory), reason)
        self._deactivate(trajectory, now)
        trajectory.stage = TrajectoryStage.GIVEN_UP
        self._forget(trajectory)
        yield GiveUp(trajectory.id, reason)

    def _deactivate(self, trajectory: Trajectory, now: float) -> None:
        """Records that the trajectory is no longer active at its worker."""
        replica = self._replicas.get(trajectory.worker) if trajectory.worker else None
        if replica is not None:
            replica.left(trajectory.id, now)
            self._changed_replicas.add(replica.name)
        trajectory.worker = None
        trajectory.deadline = None

    def _set_home(self, trajectory: Trajectory, worker: PeerId | None) -> None:
        """Sets the trajectory's home, and removes it from the residents of other replicas."""
        for replica in self._replicas.values():
            if replica.name != worker:
                replica.residents.discard(trajectory.id)
        trajectory.home = worker

    def _forget(self, trajectory: Trajectory) -> None:
        """Removes the trajectory from every replica's residents and estimated cache."""
        for replica in self._replicas.values():
            replica.residents.discard(trajectory.id)
            replica.memory.forget(trajectory.id)

    def _place_waiting(self, now: float) -> Iterator[Action]:
        waiting = [t for t in self.trajectories if t.stage is TrajectoryStage.WAITING]
        if not waiting or not self._replicas:
            return
        if now >= self._reviewed_at + REVIEW_S:
            self._reviewed_at = now
            self._changed_replicas.update(self._replicas)
        generating = sum(replica.num_generating for replica in self._replicas.values())
        requests = (len(waiting) + generating) / len(self._replicas)
        if self._rules.form == "war" and requests < self._rules.threshold:
            yield from self._place_sticky(waiting, now)
        else:
            yield from self._place_by_score(waiting, now)
        self._changed_replicas.clear()
        self._newly_waiting.clear()

    def _place_sticky(self, waiting: Sequence[Trajectory], now: float) -> Iterator[Action]:
        """Places each turn on its previous replica, or else on the least loaded."""
        for trajectory in sorted(waiting, key=lambda t: (t.since, t.id)):
            # No replica has the empty name, so a trajectory without a home finds none.
            replica = self._replicas.get(trajectory.home or PeerId(""))
            if replica is None:
                replica = min(self._replicas.values(), key=lambda r: (r.num_generating, r.name))
            if replica.num_generating < QUEUED_PER_ROW * replica.load.num_rows:
                yield from self._place(trajectory, replica, now)

    def _place_by_score(self, waiting: Sequence[Trajectory], now: float) -> Iterator[Action]:
        """Places the best pairs of turn and replica while slots are free."""
        replicas = [replica for _name, replica in sorted(self._replicas.items())]
        form: Form = War()
        if self._rules.form == "swarm":
            form = Swarm(self._rules.order, replicas, len(waiting), now)
        queues = self._queues(waiting, now)
        new = [
            index
            for index, queue in enumerate(queues)
            if queue[0].need.trajectory in self._newly_waiting
        ]
        for candidate, replica in pairs(queues, replicas, form, new, self._changed_replicas):
            yield from self._place(self.trajectories[candidate.need.trajectory], replica, now)

    def _queues(self, waiting: Sequence[Trajectory], now: float) -> list[deque[Candidate]]:
        """Returns one queue per trajectory past its first turn, and one per group for the others.

        A group's first turns are all alike.
        """
        resumed: list[deque[Candidate]] = []
        new: dict[int, deque[Candidate]] = {}
        for trajectory in waiting:
            candidate = self._candidate(trajectory, now)
            if trajectory.turn > 0:
                resumed.append(deque([candidate]))
            elif trajectory.group in new:
                new[trajectory.group].append(candidate)
            elif len(new) < CONSIDERED_MAX:
                new[trajectory.group] = deque([candidate])
        return [*resumed, *new.values()]

    def _candidate(self, trajectory: Trajectory, now: float) -> Candidate:
        waited_s = now - trajectory.since
        is_overdue = trajectory.turn > 0 and waited_s > self._rules.wait_s_max
        return Candidate(
            self._need(trajectory),
            trajectory.home,
            self.expectations.turns(trajectory.group),
            waited_s if is_overdue else 0.0,
        )

    def _place(self, trajectory: Trajectory, replica: Replica, now: float) -> Iterator[Place]:
        """Assigns the turn to the replica, or only reserves it while the replica is installing."""
        need = self._need(trajectory)
        computed = trajectory.computed if trajectory.home == replica.name else 0
        expected_s = max(replica.turn_s(need, now), replica.cycle_s)
        replica.place(need, computed, now)
        trajectory.stage = TrajectoryStage.GENERATING
        trajectory.since = now
        trajectory.worker = replica.name
        self._set_home(trajectory, replica.name)
        if replica.name not in self._installing:
            yield self._send(trajectory, replica, expected_s, now)

    def _send(
        self, trajectory: Trajectory, replica: Replica, expected_s: float, now: float
    ) -> Place:
        """Starts a placed turn. Only now does it count as a try, and get a deadline."""
        trajectory.since = now
        trajectory.tries += 1
        trajectory.deadline = now + self._timeout_s(expected_s)
        return Place(replica.name, turn_id(self.step, trajectory))

    def _timeout_s(self, expected_s: float) -> float:
        """Returns the time that a worker gets for a turn whose longest answer takes this long."""
        return max(self._rules.turn_s_min, PATIENCE * expected_s)

    def _need(self, trajectory: Trajectory) -> Need:
        """Returns the size of the trajectory's current turn, and estimates of what will follow."""
        group = trajectory.group
        return Need(
            trajectory.id,
            group,
            self.step.prompt_tokens[group],
            trajectory.num_tokens,
            self.expectations.new_tokens(group),
            self.expectations.turns_left(group, trajectory.turn),
            self.expectations.later_tokens(group, trajectory.turn),
            min(self._rules.answer_tokens_max, self._rules.tokens_max - trajectory.num_tokens),
            self.expectations.is_growth_known,
        )

    def _num_wanted(self, replica: Replica) -> int:
        """Returns WAR's cap on a window: the active trajectories plus a share of the waiting."""
        waiting = sum(t.stage is TrajectoryStage.WAITING for t in self.trajectories)
        # The double negation rounds the share up.
        return replica.num_active + -(-waiting // len(self._replicas))

    def _trajectory(self, turn: TurnId) -> Trajectory | None:
        """Returns the turn's trajectory, or None if it does not belong to this step."""
        return self.trajectories[index_of(turn.trajectory)] if self.step.has(turn) else None

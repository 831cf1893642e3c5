"""Reads a running core, its storage and its learner, and turns them into the node's status.

The *core* (`self.node`) is the protocol's state machine, and the *shell* does its I/O. The core has
one *register* for each fragment of the model, with all that it knows about that fragment. A
register's `chain` of merge records is None while the node does not hold the fragment.

The status gets two things from here. *Sections* are the figures and tables that the page shows.
*Facts* are the observations from which `status/diagnosis.py` says how the node is doing.

The bootstrap peer has a reporter too. To the protocol it is an *observer*, a peer that follows the
merges without training.
"""

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass, field, replace
from typing import Protocol

from p2pdiloco.display import short_id
from p2pdiloco.pacing.pacer import Pacer
from p2pdiloco.planning.gain import GainWarning
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.ledger import Totals
from p2pdiloco.protocol.membership import Member
from p2pdiloco.protocol.names import DEFAULT_INVITE, name_and_id, with_names
from p2pdiloco.protocol.orders import targets_of
from p2pdiloco.protocol.register import FragmentProgress
from p2pdiloco.protocol.state import Condition
from p2pdiloco.protocol.steering import decay_at
from p2pdiloco.spec import RunSpec
from p2pdiloco_daemon.learner.report import STILL_S, LearnerReport
from p2pdiloco_daemon.node import run_status
from p2pdiloco_daemon.shell.node_shell import NodeShell
from p2pdiloco_daemon.status import view, whole_run
from p2pdiloco_daemon.status.facts import Facts
from p2pdiloco_daemon.status.figures import plural
from p2pdiloco_daemon.status.merge_rate import MergeRate
from p2pdiloco_daemon.status.own_training import OwnTraining
from p2pdiloco_daemon.storage.write_budget import BYTES_PER_DAY
from p2pdiloco_daemon.system.disk_writes import DayOfWrites
from p2pdiloco_daemon.system.loop_lag import LagMonitor
from p2pdiloco_daemon.workload.report import WorkloadReport

DIGEST_SHOWN = 12
"""The number of characters that are shown of a digest."""
INVITE_SHOWN = 8
OVER_BUDGET = "memory is short, so every merge is written"
MEASURE_EVERY_S = 1.0
VERSIONS_BEHIND_MAX = 2
"""A node that is more versions behind than this is catching up. Its merges then say nothing about
the speed of the run."""


class OwnerView(Protocol):
    """The facts about a run that only its bootstrap peer has."""

    own: OwnTraining
    """The training of the node that `train` runs beside this peer. `news` is its last report."""

    def invite_name_of(self, peer: PeerId) -> str | None: ...
    def evaluation(self) -> whole_run.Evaluation: ...
    def accounts(self) -> Sequence[whole_run.Account]: ...
    def refused_newcomers(self) -> Sequence[str]: ...


@dataclass
class Reporter:
    """Adds the facts and the sections of a running core to what `StatusBuilder` builds.

    The code that assembles a node or a bootstrap peer sets the optional fields for the parts that
    it has.
    """

    spec: RunSpec
    shell: NodeShell
    lag: LagMonitor
    now: Callable[[], float]
    """Returns monotonic seconds."""
    export_command: str
    learner: LearnerReport | None = None
    """None on the bootstrap peer, and on a node that only serves the final model."""
    owner_view: OwnerView | None = None
    """None except on the bootstrap peer."""
    workload: WorkloadReport = field(default_factory=WorkloadReport)
    save_period_s: float | None = None
    processed_per_target: float | None = None
    """The number of processed tokens, prompts included, for each token that the run counts, which
    is a *target*. It is None if this peer cannot know that."""
    stopping: bool = False
    child_budget_bytes_per_day: int = 0
    """The write budget of the node that `train` runs, whose writes count as those of a child."""

    def __post_init__(self) -> None:
        self.node = self.shell.node
        self.storage = self.shell.storage
        self._rate = MergeRate()
        self._versions = MergeRate()
        """Measures merges per second, by counting versions in place of tokens."""
        self._gain = GainWarning()
        """Follows the *gain*, the estimate of the swarm's speed-up over one machine."""
        self.writes = DayOfWrites()
        self._names: dict[str, str] = {}
        """The members' names by short id. Other threads read it when they log, so it is replaced
        and never changed in place."""

    @property
    def steps_taken(self) -> int:
        return self.learner.steps_taken if self.learner else 0

    @property
    def tokens(self) -> Totals:
        return self.node.tokens

    async def keep_measuring(self) -> None:
        """Samples the run's progress, so that the first reader already sees the time left."""
        while True:
            self.measure()
            await asyncio.sleep(MEASURE_EVERY_S)

    def with_names(self, text: str) -> str:
        """Puts the members' names beside their ids in a message."""
        return with_names(text, self._names)

    def _name_in_messages(self, member: Member) -> str:
        """Returns a member's self-given name, or else its invite's name, or else its id."""
        peer_id = short_id(member.peer)
        name = self._self_given_name(member)
        if name and name != peer_id:
            return name
        if self.owner_view is None:  # Only the bootstrap peer knows the names of invites.
            return peer_id
        invite = self.owner_view.invite_name_of(member.peer)
        return invite if invite and invite != DEFAULT_INVITE else peer_id

    def _self_given_name(self, member: Member) -> str:
        """Returns the name that a member gives itself, or gave before our restart, or else "".

        A member whose heartbeats have no valid name goes by its short id.
        """
        return member.name if member.heartbeat else self.storage.member_names.get(member.peer, "")

    def measure(self) -> None:
        """Refreshes the members' names, and takes one sample of the merge rate and the gain."""
        members = self.node.state.membership.members.values()
        names = {short_id(peer): name for peer, name in self.storage.member_names.items()}
        names |= {short_id(member.peer): self._name_in_messages(member) for member in members}
        self._names = names | {short_id(self.node.state.me): self.node.state.config.name}
        registers = self.node.state.registers
        now = self.now()
        is_current = all(map(_is_current, registers))
        self._rate.add(now, self.node.strategy.tokens_merged if is_current else None)
        self._versions.add(now, min(r.version for r in registers) if is_current else None)
        estimate = None
        # The estimate of the gain does not apply to RL.
        if is_current and not self.spec.traits.rolls_out:
            num_values = sum(fragment.size for fragment in self.storage.replica.fragments)
            tokens_per_s = self._rate.tokens_per_s(now)
            merges_per_s = self._versions.tokens_per_s(now)  # Its "tokens" are versions.
            estimate = run_status.estimate_gain(
                self.node, num_values, tokens_per_s, merges_per_s, self.spec.has_forecast
            )
        self._gain.add(now, estimate)

    def add_sections(self, status: view.Status, started: float) -> view.Status:
        """Returns `status` with the sections of the core, the workload and the learner filled in.

        `started` is the monotonic time at which the node started.
        """
        status = self._with_core(status, started)
        state = self.node.state
        learner = self.learner
        if self.owner_view:
            status = replace(status, overview=self._overview(self.owner_view, status.members))
            rollouts_of_own_node = self.owner_view.own.news.rollouts
            if rollouts_of_own_node:
                status = replace(status, rollouts=view.Rollouts(**rollouts_of_own_node))
        status = self.workload.add_sections(status, self.now())
        if state.config.is_observer and learner is None:
            return status
        if learner is None:  # This node only serves the final model.
            return replace(status, learner=view.Learner(state=view.LearnerState.STOPPED))
        is_paced = state.config.times.slack_steps > 0  # Only a paced run may put a merge off.
        return replace(
            status,
            learner=self._learner(learner),
            loss_curve=learner.losses.points(),
            held_out_curve=learner.held_out.points(),
            held_out_per_token_curve=learner.held_out_per_token.points(),
            held_out_accuracy_curve=learner.accuracies.points(),
            experts=learner.experts,
            plan=self._plan(),
            pacing=self._pacing() if is_paced else None,
        )

    def _with_core(self, status: view.Status, started: float) -> view.Status:
        """Returns `status` with the sections that every running core has, also without a
        learner."""
        state = self.node.state
        unit = status.run.unit
        is_script = status.run.is_script or bool(self.learner and self.learner.is_script)
        first_merge_at = self.shell.first_merge_at
        # The synchronizer is elected for a `term` of some merges. `attempt` counts its elections.
        peer, term, attempt = self.node.strategy.synchronizer_of(state.registers[0])
        synchronizer = view.Synchronizer(peer=peer, is_self=peer == state.me) if peer else None
        return replace(
            status,
            completion=run_status.completion(
                self.node,
                self._rate,
                self.now(),
                self.export_command,
                unit,
                is_saved=not self.storage.disk.error,
            ),
            orders=run_status.orders(state, self._id_with_names, unit),
            learning_rates=run_status.learning_rates(state, self.spec, is_script),
            defences=run_status.defences(state, self._id_with_names),
            merges_total=state.merges,
            first_merge_s=None if first_merge_at is None else first_merge_at - started,
            term=term,
            attempt=attempt,
            synchronizer=synchronizer,
            # The shell has a strategy of its own, which carries out the actions of the core's.
            disagreement=self.shell.strategy.disagreement(),
            rounds=[
                view.snapshot(view.Round, r, seconds_ago=self.now() - r.at)
                for r in reversed(state.rounds)
            ],
            fragments=[self._fragment(register) for register in state.registers],
            members=self._members(),
            loop_lag=view.LoopLag(
                p50_ms=self.lag.percentile_ms(0.5),
                p99_ms=self.lag.percentile_ms(0.99),
                max_ms=self.lag.percentile_ms(1.0),
            ),
            refusals=dict(state.refusals),
            checkpoint=view.Checkpoint(
                last_saved_s_ago=self._seconds_since(self.storage.disk.saved_at),
                error=self.storage.disk.error,
                bytes_on_disk=self.storage.bytes_on_disk,
                written_last_day_bytes=self.writes.num_bytes,
                budget_bytes_per_day=self._budget_bytes_per_day(),
                save_period_s=self._at_risk_s(),  # This field means what a crash can lose.
                why_over_budget=None if self.storage.disk.keeps_budget else OVER_BUDGET,
                unsaved_merges=self.storage.log.num_unsaved,
            ),
            events=[
                view.Event(seconds_ago=self.now() - at, text=self.with_names(text))
                for at, text in reversed(self.shell.notes)
            ],
        )

    # ---------------------------------------------------------------- facts for the diagnosis

    def add_facts(self, facts: Facts) -> Facts:
        """Returns `facts` with what the core, the workload and the learner have observed."""
        facts = self._with_stage(facts)
        facts = self._with_members(facts)
        facts = self._with_problems(facts)
        facts = self.workload.add_facts(facts)
        return self._with_learner(facts, self.learner) if self.learner else facts

    def _with_stage(self, facts: Facts) -> Facts:
        """Adds how far the node is on its way from fetching the model to the run's end."""
        state = self.node.state
        attendance = self.node.attendance
        left_behind = attendance.left_behind
        ending = self.node.ending
        return replace(
            facts,
            num_fragments_held=sum(r.chain is not None for r in state.registers),
            num_fragments=len(state.registers),
            # This sentence names the members that must be ready before anybody starts.
            awaited=state.awaited,
            why_waiting=state.wait.reason,
            left_behind=attendance.names(left_behind) if left_behind else "",
            # A finished node stays finished while it leaves, because an open page keeps showing the
            # last status that it got.
            condition=Condition.FINISHED if ending.is_finished else self.node.condition,
            # A node is settled once it has left the rounds and holds the newest merges, after a
            # request to `/api/settle`, such as the demo's.
            is_settled=self.node.is_settled and not state.is_ending,
            # The run is ending while its nodes agree on a last model. A node may finish without
            # such an agreement, and its model is then not known to be the final one.
            ending=self.with_names(ending.explanation) if state.is_ending else "",
            is_unconfirmed=ending.is_finished and not ending.is_final,
            only_serves=self.learner is None and not state.config.is_observer,
            is_stopping=self.stopping,
        )

    def _with_members(self, facts: Facts) -> Facts:
        """Adds whom this node hears, and what it does among them. No count includes this node."""
        state = self.node.state
        learner = self.learner
        members = state.membership.members.values()
        heard = [m for m in members if m.alive(state.now) and m.heartbeat]
        trainers = [m for m in members if not m.left and not self._is_observer(m)]
        silent = [m for m in trainers if not m.alive(state.now)]
        num_ready = len(state.membership.ready(state.now))
        return replace(
            facts,
            activity=self._training(learner, num_ready) if learner else self._following(),
            activity_alone=self.node.strategy.describe_alone(),
            trains_beside=self._own_node_trains(),
            hears_anybody=bool(heard),
            hears_bootstrap_peer=any(map(self._is_observer, heard)),
            has_bootstrap_peer_left=any(m.left and self._is_observer(m) for m in members),
            silent_names=[name_and_id(m.peer, self._self_given_name(m)) for m in silent],
            num_ready=num_ready,
            num_unready=sum(m.alive(state.now) and not m.ready for m in trainers),
            num_silent=len(silent),
        )

    def _with_problems(self, facts: Facts) -> Facts:
        """Adds what is wrong with the node's work, its model, its disk or its speed."""
        state = self.node.state
        learner = self.learner
        save_failure = self.storage.disk.failure or (learner.save_error if learner else None)
        return replace(
            facts,
            is_faulty=state.me in state.faulty,
            # Work that another member has merged alone is checked in a trial, and may be refused.
            why_work_is_refused=state.trial.refusal,
            going_back_to=min(targets_of(state.rollback)).version if state.going_back else None,
            # A jump is a held-out loss far above the best, which may call for a rollback.
            jump=self.owner_view.evaluation().jump if self.owner_view else None,
            disk_error=save_failure.reason if save_failure else None,
            is_disk_full=bool(save_failure and save_failure.is_disk_full),
            refusal=self.with_names(facts.refusal) if facts.refusal else facts.refusal,
            is_step_overdue=self.spec.traits.rolls_out and self._versions.is_stalled(self.now()),
            uplink=1e6 * state.uplink_mb_s,
            # A node `cannot_help` if its uplink is too slow. Its learner then takes no steps.
            needed_uplink=state.plan.needed_uplink if state.plan and state.cannot_help else 0.0,
            poor_gain=self._gain.poor,
            could_use_adapter=bool(self.spec.model.checkpoint and not self.spec.adapter),
        )

    def _with_learner(self, facts: Facts, learner: LearnerReport) -> Facts:
        works = learner.state in (view.LearnerState.TRAINING, view.LearnerState.IDLE)
        is_detached = learner.state is view.LearnerState.DETACHED
        return replace(
            facts,
            learner_death=learner.death,
            # This fact means "no step for longer than this time", so it gets the threshold.
            learner_still_s=STILL_S if self._is_stalled(learner) else None,
            is_learner_starting=not (works and self.node.state.learner_alive),
            is_script=learner.is_script,
            why_detached=learner.why_detached if is_detached else None,
        )

    def _own_node_trains(self) -> bool:
        """Returns whether this is a bootstrap peer beside which the owner's own node is training.

        `p2pdiloco train` runs both on one machine.
        """
        return bool(self.owner_view and self.owner_view.own.news.is_training)

    def _following(self) -> str:
        """Returns the sentence on the activity of a peer that has no learner."""
        state = self.node.state
        alive = state.membership.alive(state.now)
        num_ready = sum(m.ready and m.peer not in state.faulty for m in alive)
        if not num_ready:
            return "Waiting for members: nobody is training."
        words = f"Following the run, with {plural(num_ready, 'member')} contributing"
        if self._own_node_trains():
            others = f"with {plural(num_ready - 1, 'other member')}" if num_ready > 1 else "alone"
            words = f"Training on this machine, {others}"
        quorum = state.config.times.quorum
        if num_ready < quorum and not state.config.gossip:
            return f"{words}; {quorum} are needed for a merge."
        return f"{words}."

    def _training(self, learner: LearnerReport, num_others: int) -> str:
        """Returns the sentence on the activity of a node that trains with `num_others` others."""
        activity = "waits for rollouts" if learner.state is view.LearnerState.IDLE else "learns"
        return self.node.strategy.describe(plural(num_others, "other node"), activity)

    def _is_stalled(self, learner: LearnerReport) -> bool:
        """Returns whether the learner should be taking steps, but has taken none for too long."""
        state = self.node.state
        return not state.cannot_help and learner.stands_still(self.now(), state.step_s)

    # ---------------------------------------------------------------- sections

    def _overview(self, owner: OwnerView, members: Sequence[view.Member]) -> whole_run.Overview:
        """Builds the bootstrap peer's overview of the whole run.

        Its speed leaves out the members that the swarm takes to be faulty.
        """
        accounts = sorted(owner.accounts(), key=lambda each: (-each.tokens_merged, each.peer))
        counted = [m for m in members if m.alive and m.peer not in self.node.state.faulty]
        tokens_per_s = sum(m.tokens_per_s or 0.0 for m in counted)
        return whole_run.Overview(
            evaluation=owner.evaluation(),
            tokens_per_s=tokens_per_s,
            processed_tokens_per_s=self._processed(tokens_per_s),
            training_loss=owner.own.loss,
            training_curve=owner.own.curve.points(),
            speed_up=self._gain.newest.speed_up if self._gain.newest else None,
            accounts=accounts[: view.MEMBERS_MAX],
            num_accounts=len(accounts),
            refused_newcomers=owner.refused_newcomers(),
        )

    def _invite_name_or_id(self, peer: PeerId) -> str | None:
        """Returns the name of the invite that admitted a peer, or else the start of the invite's
        id."""
        name = self.owner_view.invite_name_of(peer) if self.owner_view else None
        credential = self.node.state.credential_of(peer)
        return name or (credential.invite[:INVITE_SHOWN] if credential else None)

    def _id_with_names(self, peer: PeerId) -> str:
        """Returns a member's id, name and invite.

        The id comes first, because a member can take another's name, but not its id.
        """
        member = self.node.state.membership.members.get(peer)
        invite = self._invite_name_or_id(peer)
        name = self._self_given_name(member) if member else ""
        names = []
        if name and name != short_id(peer):
            names.append(repr(name))
        if invite:
            names.append(f"invite {invite!r}")
        return f"{short_id(peer)} ({', '.join(names)})" if names else short_id(peer)

    def _learner(self, learner: LearnerReport) -> view.Learner:
        state = self.node.state
        is_detached = learner.state is view.LearnerState.DETACHED
        must_rest = state.cannot_help or bool(state.wait.reason)
        is_resting = must_rest and learner.state is view.LearnerState.TRAINING
        is_held_by_node = state.is_ending or is_resting
        takes_no_steps = is_held_by_node or is_detached or self._is_stalled(learner)
        tokens_per_s = None if takes_no_steps else (state.tokens_per_s or None)
        is_paused = learner.paused or is_held_by_node
        return view.snapshot(
            view.Learner,
            learner,
            state=view.LearnerState.PAUSED if is_paused else learner.state,
            tokens_per_s=tokens_per_s,
            processed_tokens_per_s=self._processed(tokens_per_s),
            step_s=state.step_s or None,
        )

    def _processed(self, targets_per_s: float | None) -> float | None:
        """Converts a rate of counted tokens into one of all tokens, prompts included."""
        if targets_per_s is None or self.processed_per_target is None:
            return None
        return targets_per_s * self.processed_per_target

    def _budget_bytes_per_day(self) -> int:
        return (self.storage.disk.write_limit or BYTES_PER_DAY) + self.child_budget_bytes_per_day

    def _at_risk_s(self) -> float | None:
        """Returns the seconds of training that a crash can lose.

        That is the save period, plus the time since the last successful save if saves are failing.
        """
        disk = self.storage.disk
        failing_s = self._seconds_since(disk.saved_at) if disk.error else None
        if failing_s:
            return (self.save_period_s or 0.0) + failing_s
        return self.save_period_s

    def _seconds_since(self, at: float | None) -> float | None:
        return None if at is None else self.now() - at

    def _plan(self) -> view.Plan | None:
        state = self.node.state
        if state.plan is None:
            return None
        decays = state.config.decays and state.end_tokens
        decay = decay_at(state.learner.run_tokens, state.end_tokens) if decays else None
        # This is the time of one optimizer update, with the batch that suits this learner.
        update_s = state.least_steps * state.step_s
        gain = self._gain.newest
        plan = view.Plan.of(state.plan, update_s, scales=state.config.autoscales, decay=decay)
        if state.cannot_help:
            plan = replace(plan, offers="nothing, because its uplink is too slow")
        return replace(plan, speed_up=gain.speed_up if gain else None)

    def _pacing(self) -> view.Pacing:
        """Builds the section of a paced run, which times its syncs to spare a machine's other work.

        `pressure` is the machine's load from each source. If a local server answers requests, the
        pacer also learns a model of their latency, with and without a sync in flight. `relearned`
        counts how often that model was reset, because the machine's behaviour had changed.
        """
        state = self.node.state
        pacer = self.node.state.pacer
        requests = pacer.served  # This sums up the last second's requests.
        fragments = [self._next_sync(r) for r in state.registers]
        nearest = min(fragments, key=lambda f: f.closes - f.steps)
        quiet = self._bound(pacer, syncing=False)
        syncing = self._bound(pacer, syncing=True)
        return view.Pacing(
            policy=state.config.pacing,
            sentence=_describe_sync(nearest),
            pressure=asdict(pacer.pressure),
            fragments=fragments,
            target_s=requests.target_s if requests else None,
            per_token=bool(requests and requests.per_token),
            quiet=quiet,
            syncing=syncing,
            answers_total=pacer.model.num_answers,
            relearned=pacer.model.relearned,
        )

    def _next_sync(self, register: FragmentProgress) -> view.NextSync:
        opens, closes = self.node.state.window(register)
        decision = self.node.state.pacer.decisions.get(register.index)
        return view.NextSync(
            fragment=register.index,
            steps=self.node.state.local_steps(register),
            opens=opens,
            closes=closes,
            asks_for_time=register.asks_for_time,
            reason=decision.reason if decision else "nothing was measured yet",
        )

    @staticmethod
    def _bound(pacer: Pacer, syncing: bool) -> view.Bound | None:
        """Returns the latency with or without a sync in flight, or None if no server reports any.

        `bound_s` is the time within which 95 % of the answers should come. `late` is the share of
        answers that missed the target, and `coverage` the share that kept to their bound.
        """
        requests = pacer.served
        if requests is None:
            return None
        return view.Bound(
            bound_s=pacer.model.bound_s(requests.load, syncing),
            late=pacer.model.late(requests.load, syncing, requests.target_s),
            coverage=pacer.model.coverage[syncing].share,
        )

    def _fragment(self, register: FragmentProgress) -> view.Fragment:
        held = self.storage.replica.state(register.index)
        if held and held.version != register.version:
            held = None  # The state has just been replaced, which the core learns in a moment.
        head = register.chain.head if register.chain else None
        return view.Fragment(
            index=register.index,
            version=register.version,
            head_version=max(register.newest_seen, register.version),
            state=_sync_state(register),
            num_values=self.storage.replica.fragments[register.index].size,
            digest=held.digest[:DIGEST_SHOWN] if held else None,
            record_digest=head.digest[:DIGEST_SHOWN] if head else None,
            local_steps=register.steps,
            merged_tokens=head.tokens_total if head else 0,
            damaged_times=register.damaged,
            mended_s_ago=self._seconds_since(register.mended_at),
        )

    def _members(self) -> list[view.Member]:
        """Lists the members that train. This node comes first, if it has a learner."""
        state = self.node.state
        synchronizers = {
            self.node.strategy.synchronizer_of(register)[0] for register in state.registers
        }
        trains = state.learner_alive and not (state.is_ending or state.cannot_help)
        me = view.Member(
            peer=state.me,
            name=state.config.name,
            is_self=True,
            ready=state.ready,
            versions_behind=sum(
                max(0, r.newest_seen - r.version) for r in state.registers if r.chain
            ),
            step_s=state.step_s or None,
            tokens_per_s=(state.tokens_per_s or None) if trains else None,
            last_heard_s=0.0,
            is_synchronizer=state.me in synchronizers,
            invite_name=self._invite_name_or_id(state.me),
        )
        known = sorted(state.membership.members.items())
        others = [self._member(m, p in synchronizers) for p, m in known if not self._is_observer(m)]
        members = [me, *others] if self.learner else others
        return [replace(m, processed_tokens_per_s=self._processed(m.tokens_per_s)) for m in members]

    def _is_observer(self, member: Member) -> bool:
        """Returns whether the member only follows the merges, as the bootstrap peer does.

        Its heartbeats say so. Before the first one, we assume it of the peers that serve the run's
        initial weights, the first of which is the bootstrap peer.
        """
        if member.heartbeat:
            return member.heartbeat.is_observer
        return member.peer in self.node.state.config.genesis_donors

    def _member(self, member: Member, is_synchronizer: bool) -> view.Member:
        state = self.node.state
        heartbeat = member.heartbeat
        heard = self.now() - member.last_news
        behind = None
        step_s = None
        tokens_per_s = None
        if heartbeat:
            heads = zip(state.registers, heartbeat.heads, strict=True)
            behind = sum(max(0, r.newest_seen - head.version) for r, head in heads)
            step_s = heartbeat.step_s or None
            if not heartbeat.is_ending:
                tokens_per_s = heartbeat.tokens_per_s or None
        return view.Member(
            peer=member.peer,
            name=self._self_given_name(member),
            alive=member.alive(state.now),
            has_left=member.left,
            ready=bool(heartbeat and heartbeat.ready),
            versions_behind=behind,
            step_s=step_s,
            tokens_per_s=tokens_per_s,
            last_heard_s=heard if heard < float("inf") else None,
            is_synchronizer=is_synchronizer,
            invite_name=self._invite_name_or_id(member.peer),
        )


def _is_current(register: FragmentProgress) -> bool:
    """Returns whether this node holds the fragment, and is not catching up on it."""
    is_held = bool(register.chain)
    return is_held and register.newest_seen - register.version <= VERSIONS_BEHIND_MAX


def _describe_sync(sync: view.NextSync) -> str:
    """Says which sync comes next, and why it is ready or deferred."""
    what = f"sync of fragment {sync.fragment} at step {sync.steps}"
    if sync.steps < sync.opens:  # "At step 3 of 10" means that the sync may begin at step 10.
        return f"{what} of {sync.opens}"
    if sync.asks_for_time:
        return f"{what}, by step {sync.closes} at the latest, waiting because {sync.reason}"
    return f"{what}, ready because {sync.reason}"


def _sync_state(register: FragmentProgress) -> view.FragmentSync:
    if register.distrusted:
        return view.FragmentSync.DIVERGED
    if register.chain is None:
        return view.FragmentSync.FETCHING if register.busy else view.FragmentSync.EMPTY
    behind = register.newest_seen > register.version
    return view.FragmentSync.BEHIND if behind else view.FragmentSync.IN_SYNC

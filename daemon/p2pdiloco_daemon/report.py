"""Builds the status of a running node from its components."""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from importlib.metadata import version
from typing import Protocol

from p2pdiloco.node import Node
from p2pdiloco.pacing.pacer import Pacer
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.membership import Member
from p2pdiloco.protocol.register import Register
from p2pdiloco.protocol.state import Condition
from p2pdiloco.spec import RunSpec
from p2pdiloco_bootstrap.serving import Traffic
from p2pdiloco_daemon import run_report
from p2pdiloco_daemon.lag import LagMonitor
from p2pdiloco_daemon.learner.report import STILL_S, LearnerReport
from p2pdiloco_daemon.node import NodeShell
from p2pdiloco_daemon.rollouts.recent_episodes import RecentEpisodes
from p2pdiloco_daemon.rollouts.report import RolloutReport
from p2pdiloco_daemon.status import view, whole_run
from p2pdiloco_daemon.status.figures import plural
from p2pdiloco_daemon.status.merge_rate import MergeRate
from p2pdiloco_daemon.storage.node_storage import NodeStorage

DIGEST_SHOWN = 12
MEASURE_EVERY_S = 1.0
VERSIONS_BEHIND_MAX = 2
"""Further behind, a node is catching up, which says nothing about the speed of the run."""


class NetworkReport(Protocol):
    """The part of `p2pdiloco_daemon.network.Network` that the status reads."""

    problem: str | None
    restarts: int
    last_error: str | None

    def loneliness(self) -> str | None: ...
    def reach(self) -> str | None: ...


@dataclass
class Reporter:
    """`started` and `now` are monotonic seconds."""

    spec: RunSpec
    run_id: str
    started: float
    now: Callable[[], float]
    node: Node
    shell: NodeShell
    storage: NodeStorage
    traffic: Traffic
    lag: LagMonitor
    learner: LearnerReport | None
    """None on the first peer."""
    network: NetworkReport
    rollouts: RolloutReport | None = None
    dispatched: Callable[[], view.Dispatching] | None = None
    """Set only in an rl run."""
    page_url: str | None = None
    stopping: bool = False
    invite_name_of: Callable[[PeerId], str | None] = lambda _peer: None
    admission_refusals: Callable[[], Mapping[str, int]] = dict
    addresses: Callable[[], Sequence[str]] = tuple
    export_command: str = "p2pdiloco export"
    evaluation: Callable[[], whole_run.Evaluation] = whole_run.Evaluation
    accounts: Callable[[], Sequence[whole_run.Account]] = tuple
    """Only the first peer has this and `evaluation`."""
    episodes: RecentEpisodes = field(default_factory=RecentEpisodes)
    _rate: MergeRate = field(default_factory=MergeRate, init=False)

    async def keep_measuring(self) -> None:
        """Samples the run's progress, so that the first reader already sees the time left."""
        while True:
            registers = self.node.state.registers
            is_current = all(
                r.chain and r.newest_seen - r.version <= VERSIONS_BEHIND_MAX for r in registers
            )
            self._rate.add(self.now(), self.node.strategy.tokens_merged if is_current else None)
            await asyncio.sleep(MEASURE_EVERY_S)

    def status(self) -> view.Status:
        status, state, learner = self._common_status(), self.node.state, self.learner
        if learner is None:
            return replace(status, overview=self._overview(status.members))
        unit = f"{status.run.unit}-fragments"
        return replace(
            status,
            learner=self._learner(learner),
            loss_curve=learner.losses.points(),
            held_out_curve=learner.held_out.points(),
            held_out_per_token_curve=learner.held_out_per_token.points(),
            held_out_accuracy_curve=learner.accuracies.points(),
            experts=learner.experts,
            reward_curve=learner.shares.rewards.points(),
            recent_episodes=tuple(self.episodes.newest_first),
            tokens=view.snapshot(view.TokenLedger, state.ledger.totals(), unit=unit),
            learning=learner.shares.status() if self.spec.rl else None,
            plan=view.Plan.of(state.plan, state.step_s) if state.plan else None,
            pacing=self._pacing() if state.config.times.slack_steps else None,
        )

    def _common_status(self) -> view.Status:
        state, task, unit = self.node.state, self.spec.task_name, run_report.unit_of(self.spec)
        is_script = task == "script" or bool(self.learner and self.learner.is_script)
        synchronizer, term, attempt = self.node.strategy.synchronizer_of(state.registers[0])
        return view.Status(
            protocol_version=self.spec.protocol_version,
            app_version=version("p2pdiloco"),
            peer_id=state.me,
            node_name=state.config.name,
            run=view.Run(id=self.run_id, name=self.spec.name, task=task, unit=unit),
            state=self._state(),
            sentence=self._sentence(),
            uptime_s=self.now() - self.started,
            page_url=self.page_url,
            completion=run_report.completion(
                self.node, self._rate, self.now(), self.export_command, unit
            ),
            access=run_report.access(self.spec, self.addresses(), self.admission_refusals()),
            orders=run_report.orders(state, self._label, unit),
            learning_rates=run_report.learning_rates(state, self.spec, is_script),
            defences=run_report.defences(state, self._label),
            rollouts=self.rollouts.status(self.now()) if self.rollouts else None,
            dispatching=self.dispatched() if self.dispatched else None,
            merges_total=state.merges,
            first_merge_s=self._first_merge_s(),
            term=term,
            attempt=attempt,
            synchronizer=view.Synchronizer(peer=synchronizer, is_self=synchronizer == state.me)
            if synchronizer
            else None,
            disagreement=self.shell.strategy.disagreement(),
            rounds=[
                view.snapshot(view.Round, r, seconds_ago=self.now() - r.at)
                for r in reversed(state.rounds)
            ],
            fragments=[self._fragment(register) for register in state.registers],
            members=self._members(),
            traffic=traffic_status(self.traffic),
            network=view.Network(
                connected=self.network.problem is None,
                restarts=self.network.restarts,
                last_error=self.network.last_error,
                reach=self.network.reach(),
            ),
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
            ),
            events=[
                view.Event(seconds_ago=self.now() - at, text=text)
                for at, text in reversed(self.shell.notes)
            ],
        )

    # ---------------------------------------------------------------- state and sentence

    def _state(self) -> view.NodeState:
        if self.node.ending.is_finished:  # also while leaving: a page keeps what it heard last
            return view.NodeState.FINISHED
        if self.stopping:
            return view.NodeState.STOPPING
        if self.node.is_settled and not self.node.state.is_ending:
            return view.NodeState.SETTLED
        by_condition = {
            Condition.FETCHING: view.NodeState.FETCHING,
            Condition.TRAINING: view.NodeState.TRAINING,
            Condition.ISOLATED: view.NodeState.ISOLATED,
            Condition.SETTLED: view.NodeState.TRAINING,
            Condition.FOLLOWING: view.NodeState.FOLLOWING,
            Condition.FINISHING: view.NodeState.FINISHING,
            Condition.FINISHED: view.NodeState.FINISHED,
            Condition.LEFT: view.NodeState.STOPPING,
        }
        return by_condition[self.node.condition]

    def _sentence(self) -> str:
        what = self._activity()
        cut_off = self._state() in (view.NodeState.FETCHING, view.NodeState.ISOLATED)
        problem = self.network.problem or (self.network.loneliness() if cut_off else None)
        if problem:
            what += f" {problem[0].upper()}{problem[1:]}."
        if self.storage.disk.error:
            but = "The" if self.node.state.is_ending else "Training goes on, but the"
            what += f" {but} checkpoint cannot be written: {self.storage.disk.error}"
        if self.rollouts and self.rollouts.state is view.RolloutState.RESTARTING:
            what += " The rollout worker ended and is started again."
        return what

    def _activity(self) -> str:
        state = self.node.state
        held = sum(r.chain is not None for r in state.registers)
        match self._state():
            case view.NodeState.STOPPING:
                return "Leaving: saving and saying goodbye."
            case view.NodeState.SETTLED:
                return "Training has stopped, as asked; everything that was merged has arrived."
            case view.NodeState.FETCHING:
                return f"Fetching the model: {held} of {len(state.registers)} fragments are here."
            case view.NodeState.FINISHING:
                return f"The run is ending: {self.node.ending.explanation}."
            case view.NodeState.FINISHED:
                return f"The run is finished; {self.node.ending.explanation}."
            case _:
                return self._training(self.learner) if self.learner else self._following()

    def _following(self) -> str:
        state = self.node.state
        alive = state.membership.alive(state.now)
        num_ready = sum(m.ready and m.peer not in state.named for m in alive)
        if not num_ready:
            return "Waiting for members: nobody is training."
        words = f"Following the run, with {plural(num_ready, 'member')} contributing"
        quorum = state.config.times.quorum
        if num_ready < quorum and not state.config.gossip:
            return f"{words}; {quorum} are needed for a merge."
        return f"{words}."

    def _training(self, learner: LearnerReport) -> str:
        state = self.node.state
        others, idle = len(state.membership.ready(state.now)), self._why_idle(learner)
        swarm = plural(others, "other node")
        if learner.state is view.LearnerState.DETACHED and not state.settling:
            return _waiting_for_script(learner.why_detached, others)
        if self._state() is view.NodeState.ISOLATED:
            if idle:
                return f"No other node can be reached; {idle}."
            return (
                "No other node can be reached: training locally, "
                f"{self.node.strategy.describe_alone()}, and looking for the others."
            )
        if state.settling:
            return "Training has stopped, as asked; what was merged last is still on its way."
        if idle:
            go_on = "goes on" if others == 1 else "go on"
            return f"{idle[0].upper()}{idle[1:]}; {swarm} {go_on} meanwhile."
        if state.me in state.named:
            return "Training, but the other members leave this node's work out."
        waits = learner.state is view.LearnerState.IDLE
        return self.node.strategy.describe(swarm, "waits for rollouts" if waits else "learns")

    def _why_idle(self, learner: LearnerReport) -> str | None:
        """What keeps the learner from training, in words; None while it trains."""
        if learner.state is view.LearnerState.RESTARTING:
            return "the learner process ended and is started again"
        if not self.node.state.learner_alive or learner.state not in (
            view.LearnerState.TRAINING,
            view.LearnerState.IDLE,
        ):
            return f"waiting for the {'script' if learner.is_script else 'learner'} to start"
        if self._stands_still(learner) and learner.is_script:
            return (
                f"the script has taken no step for more than {STILL_S:.0f} s, as when it evaluates "
                "or sleeps"
            )
        if self._stands_still(learner):
            return (
                f"the learner has taken no step for more than {STILL_S:.0f} s: its process hangs, "
                "was stopped, or waits for the machine"
            )
        return None

    def _stands_still(self, learner: LearnerReport) -> bool:
        return learner.stands_still(self.now(), self.node.state.step_s)

    # ---------------------------------------------------------------- sections

    def _overview(self, members: Sequence[view.Member]) -> whole_run.Overview:
        accounts = sorted(self.accounts(), key=lambda each: (-each.tokens_merged, each.peer))
        counted = [m for m in members if m.alive and m.peer not in self.node.state.named]
        return whole_run.Overview(
            evaluation=self.evaluation(),
            tokens_per_s=sum(m.tokens_per_s or 0.0 for m in counted),
            accounts=accounts[: view.MEMBERS_MAX],
            num_accounts=len(accounts),
        )

    def _label(self, peer: PeerId) -> str:
        """The id comes first, because a member can take the name of another."""
        member, invite = self.node.state.membership.members.get(peer), self.invite_name_of(peer)
        name = member.heartbeat.name if member and member.heartbeat else peer[-8:]
        names = [] if name == peer[-8:] else [repr(name)]
        names += [f"invite {invite!r}"] if invite else []
        return f"{peer[-8:]} ({', '.join(names)})" if names else peer[-8:]

    def _learner(self, learner: LearnerReport) -> view.Learner:
        state = self.node.state
        is_detached = learner.state is view.LearnerState.DETACHED
        is_still = state.is_ending or is_detached or self._stands_still(learner)
        return view.snapshot(
            view.Learner,
            learner,
            state=view.LearnerState.PAUSED if learner.paused or state.is_ending else learner.state,
            tokens_per_s=(not is_still and state.tokens_per_s) or None,
            step_s=state.step_s or None,
        )

    def _seconds_since(self, at: float | None) -> float | None:
        return None if at is None else self.now() - at

    def _first_merge_s(self) -> float | None:
        at = self.shell.first_merge_at
        return at - self.started if at is not None else None

    def _pacing(self) -> view.Pacing:
        state, pacer = self.node.state, self.node.state.pacer
        served, fragments = pacer.served, [self._next_sync(r) for r in state.registers]
        nearest = min(fragments, key=lambda f: f.closes - f.steps)
        quiet, syncing = (self._bound(pacer, in_flight) for in_flight in (False, True))
        return view.Pacing(
            policy=state.config.pacing,
            sentence=_describe_sync(nearest),
            pressure=asdict(pacer.pressure),
            fragments=fragments,
            target_s=served.target_s if served else None,
            per_token=bool(served and served.per_token),
            quiet=quiet,
            syncing=syncing,
            answers_total=pacer.model.num_answers,
            relearned=pacer.model.relearned,
        )

    def _next_sync(self, register: Register) -> view.NextSync:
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
        if (served := pacer.served) is None:
            return None
        return view.Bound(
            bound_s=pacer.model.bound_s(served.load, syncing),
            late=pacer.model.late(served.load, syncing, served.target_s),
            coverage=pacer.model.coverage[syncing].share,
        )

    def _fragment(self, register: Register) -> view.Fragment:
        held = self.storage.replica.state(register.index)
        if held and held.version != register.version:
            held = None  # it has just been replaced, which the core learns in a moment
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
        state = self.node.state
        synchronizers = {
            self.node.strategy.synchronizer_of(register)[0] for register in state.registers
        }
        me = view.Member(
            peer=state.me,
            name=state.config.name,
            is_self=True,
            ready=state.ready,
            versions_behind=sum(
                max(0, r.newest_seen - r.version) for r in state.registers if r.chain
            ),
            step_s=state.step_s or None,
            tokens_per_s=(state.learner_alive and not state.is_ending and state.tokens_per_s)
            or None,
            last_heard_s=0.0,
            is_synchronizer=state.me in synchronizers,
            invite_name=self.invite_name_of(state.me),
        )
        known = sorted(state.membership.members.items())
        others = [self._member(m, p in synchronizers) for p, m in known if not self._observes(m)]
        return [me, *others] if self.learner else others

    def _observes(self, member: Member) -> bool:
        """Until it has spoken, a first peer is taken for an observer."""
        if member.heartbeat:
            return member.heartbeat.is_observer
        return member.peer in self.node.state.config.genesis_donors

    def _member(self, member: Member, is_synchronizer: bool) -> view.Member:
        state, heartbeat = self.node.state, member.heartbeat
        heard = self.now() - member.last_news
        behind = None
        if heartbeat:
            heads = zip(state.registers, heartbeat.heads, strict=True)
            behind = sum(max(0, r.newest_seen - head.version) for r, head in heads)
        return view.Member(
            peer=member.peer,
            name=heartbeat.name if heartbeat else "",
            alive=member.alive(state.now),
            ready=bool(heartbeat and heartbeat.ready),
            versions_behind=behind,
            step_s=heartbeat.step_s or None if heartbeat else None,
            tokens_per_s=heartbeat.tokens_per_s or None
            if heartbeat and not heartbeat.is_ending
            else None,
            last_heard_s=heard if heard < float("inf") else None,
            is_synchronizer=is_synchronizer,
            invite_name=self.invite_name_of(member.peer),
        )


def traffic_status(traffic: Traffic) -> view.Traffic:
    up, down = traffic.up, traffic.down
    return view.Traffic(
        sent_bytes=up.total(),
        received_bytes=down.total(),
        upload_limit_bytes_per_s=traffic.uplink.rate,
        by_kind={
            kind: view.ByteCount(sent_bytes=up[kind], received_bytes=down[kind])
            for kind in sorted(up.keys() | down.keys())
        },
    )


def _waiting_for_script(reason: str, num_others: int) -> str:
    why = f" {reason[0].upper()}{reason[1:].rstrip('.')}." if reason else ""
    go_on = (
        f" {plural(num_others, 'other node')} {'goes' if num_others == 1 else 'go'} on meanwhile."
    )
    return f"Waiting for a script: call p2pdiloco.attach in it.{why}{go_on if num_others else ''}"


def _describe_sync(sync: view.NextSync) -> str:
    """Says which sync comes next, and why it is ready or deferred."""
    what = f"sync of fragment {sync.fragment} at step {sync.steps}"
    if sync.steps < sync.opens:
        return f"{what} of {sync.opens}"
    if sync.asks_for_time:
        return f"{what}, by step {sync.closes} at the latest, waiting because {sync.reason}"
    return f"{what}, ready because {sync.reason}"


def _sync_state(register: Register) -> view.FragmentSync:
    if register.distrusted:
        return view.FragmentSync.DIVERGED
    if register.chain is None:
        return view.FragmentSync.FETCHING if register.busy else view.FragmentSync.EMPTY
    behind = register.newest_seen > register.version
    return view.FragmentSync.BEHIND if behind else view.FragmentSync.IN_SYNC

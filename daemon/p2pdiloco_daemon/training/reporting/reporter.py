"""Turns the views of a running core, its storage and its learner into the status of a peer.

It supplies the sections that the page shows, and the facts from which `status/diagnosis.py` says
how the peer is doing. A node that trains has a `learner`, the owner's node has an `owner_view` with
or without one, and a member that only serves the final model has neither.

A field belongs in the module of its topic: `run_status`, `member_status` or `node_status`, and a
fact in `core_facts`. This module calls those, and adds only what needs the reporter's own samples
or settings.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from itertools import pairwise
from typing import Protocol

from p2pdiloco.planning.gain import GainWarning
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.ledger import Totals
from p2pdiloco.protocol.names import with_names
from p2pdiloco.spec import RunSpec
from p2pdiloco.views import FragmentView
from p2pdiloco_daemon.status import view, whole_run
from p2pdiloco_daemon.status.facts import Facts
from p2pdiloco_daemon.storage.write_budget import BYTES_PER_DAY
from p2pdiloco_daemon.system.disk import DayOfWrites
from p2pdiloco_daemon.system.loop_lag import LagMonitor
from p2pdiloco_daemon.training.learner.supervision.report import LearnerReport
from p2pdiloco_daemon.training.reporting import core_facts, node_status, run_status
from p2pdiloco_daemon.training.reporting.member_status import MemberNames, MemberTable
from p2pdiloco_daemon.training.shell.node_shell import NodeShell

MEASURE_EVERY_S = 1.0
VERSIONS_BEHIND_MAX = 2
"""A node that is more versions behind than this is catching up. Its merges then say nothing about
how often the run merges."""


MERGES_KEPT = 32
"""The number of recent merges whose gaps count as usual."""
MERGES_NEEDED = 3
"""The fewest merges from which a period is computed."""
STALL_S = 60.0
STALL_GAPS = 3
"""Merging counts as stalled after both `STALL_S` and this many times its longest recent gap."""


class OwnerView(Protocol):
    """The facts about a run that only its bootstrap peer has."""

    @property
    def workload(self) -> WorkloadReport:
        """The figures of all members, which take the place of this node's own."""

    def training_curve(self) -> Sequence[view.CurvePoint]: ...
    def invite_name_of(self, peer: PeerId) -> str | None: ...
    def evaluation(self) -> whole_run.Evaluation: ...
    def saved_model(self) -> whole_run.SavedModel | None: ...
    def accounts(self) -> Sequence[whole_run.Account]: ...
    def refused_newcomers(self) -> Sequence[str]: ...


class WorkloadReport:
    """Adds the part of a node's status that comes from its workload."""

    def add_sections(self, status: view.Status, now: float) -> view.Status:
        return status

    def add_facts(self, facts: Facts) -> Facts:
        """Returns the facts for the diagnosis, with those that only the workload knows."""
        return facts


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
    """None on a node that never has a learner."""
    owner_view: OwnerView | None = None
    """None except on the bootstrap peer."""
    workload: WorkloadReport = field(default_factory=WorkloadReport)
    write_budget: int = BYTES_PER_DAY
    """The bytes that this node may write in a day."""
    save_period_s: float | None = None
    processed_per_target: float | None = None
    """The number of processed tokens, prompts included, for each token that the run counts. It
    is None if this peer cannot know that."""
    stopping: bool = False

    def __post_init__(self) -> None:
        self.node = self.shell.node
        self.storage = self.shell.storage
        self.writes = DayOfWrites()
        """Counts the bytes that are written, in a task that `assembly.py` starts."""
        self._merges = MergeWatch()
        self._gain_warning = GainWarning()
        self._names = MemberNames(self.node, self.storage, self._invite_name_of)
        self._logged_names: dict[str, str] = {}
        """The members' names by short id. Other threads read it when they log, so it is replaced
        and never changed in place."""

    @property
    def steps_taken(self) -> int:
        return self.learner.steps_taken if self.learner else 0

    @property
    def _active_learner(self) -> LearnerReport | None:
        return self.learner if self.node.read.training().has_learner else None

    @property
    def tokens(self) -> Totals:
        return self.node.tokens

    async def keep_measuring(self) -> None:
        """Samples the run's progress, so that the first reader already sees its warnings."""
        while True:
            self.measure()
            await asyncio.sleep(MEASURE_EVERY_S)

    def insert_names(self, text: str) -> str:
        """Puts the members' names beside their ids in a message."""
        return with_names(text, self._logged_names)

    def measure(self) -> None:
        """Refreshes the members' names, and samples the run's merges and the swarm's speed-up."""
        self._logged_names = self._names.by_short_id()
        now = self.now()
        fragments = self.node.read.fragments()
        is_current = all(map(_is_current, fragments))
        version = min(fragment.version for fragment in fragments)
        self._merges.add(now, version if is_current else None)
        estimate = None
        # The estimate does not apply to RL.
        if is_current and not (self.spec.traits.rolls_out or self._has_newcomer()):
            estimate = run_status.estimate_gain(
                self.node,
                num_values=sum(fragment.size for fragment in self.storage.replica.fragments),
                period_s=self._period_s(),
                has_forecast=self.spec.rounds.has_forecast,
            )
        self._gain_warning.add(now, estimate)

    def add_facts(self, facts: Facts) -> Facts:
        """Returns `facts` with what the core, the workload and the learner have observed."""
        facts = core_facts.with_stage(facts, self.node)
        facts = core_facts.with_members(facts, self.node, self._names)
        facts = core_facts.with_obstacles(facts, self.node)
        if self._active_learner:
            facts = core_facts.with_learner(facts, self.node, self._active_learner, self.now())
        else:
            facts = core_facts.without_learner(facts, self.node)
        facts = self.workload.add_facts(self._with_own_facts(facts))
        return self.owner_view.workload.add_facts(facts) if self.owner_view else facts

    def add_sections(self, status: view.Status, started: float) -> view.Status:
        """Returns `status` with the sections of the core, the workload and the learner filled in.

        `started` is the monotonic time at which the node started.
        """
        status = self._with_run(status)
        status = node_status.with_rounds(status, self.shell, started, self.now())
        status = self._with_daemon(status)
        status = self.workload.add_sections(status, self.now())
        if self.owner_view:
            status = self.owner_view.workload.add_sections(status, self.now())
            status = replace(status, overview=self._overview(self.owner_view))
        if self.learner:
            return self._with_learner(status, self.learner)
        if self.node.config.is_owner:
            return status
        # This node only serves the final model.
        return replace(status, learner=view.Learner(state=view.LearnerState.STOPPED))

    def _with_own_facts(self, facts: Facts) -> Facts:
        """Adds the facts that the core does not know, and puts names into its messages."""
        learner = self.learner
        save_failure = self.storage.disk.failure or (learner.save_error if learner else None)
        has_ended_on_bad_disk = self.node.is_finished and save_failure is not None
        have_merges_stalled = self._merges.is_stalled(self.now())
        return replace(
            facts,
            is_stopping=self.stopping,
            ending=self.insert_names(facts.ending),
            refusal=self.insert_names(facts.refusal) if facts.refusal else facts.refusal,
            loss_jump=self.owner_view.evaluation().jump if self.owner_view else None,
            disk_error=save_failure.reason if save_failure else None,
            is_disk_full=bool(save_failure and save_failure.is_disk_full),
            is_model_unsaved=has_ended_on_bad_disk and not self.shell.has_saved_final_model,
            is_step_overdue=self.spec.traits.rolls_out and have_merges_stalled,
            poor_gain=self._gain_warning.poor if self.node.config.is_owner else None,
            could_use_adapter=bool(self.spec.model.checkpoint and not self.spec.adapter),
        )

    def _with_run(self, status: view.Status) -> view.Status:
        node = self.node
        unit = status.run.unit
        is_script = status.run.is_script or bool(self.learner and self.learner.is_script)
        is_saved = self.storage.disk.failure is None
        return replace(
            status,
            completion=run_status.completion(
                node, self._merges.is_stalled(self.now()), self.export_command, unit, is_saved
            ),
            running_s=node.read.progress().running_s,
            members=self._members(),
            orders=run_status.orders(node, self._names.label, unit),
            learning_rates=run_status.learning_rates(node, self.spec, is_script),
            defences=run_status.defences(node, self._names.label),
            refusals=dict(node.read.defences().refusals),
        )

    def _with_daemon(self, status: view.Status) -> view.Status:
        return replace(
            status,
            loop_lag=view.LoopLag(
                p50_ms=self.lag.percentile_ms(0.5),
                p99_ms=self.lag.percentile_ms(0.99),
                max_ms=self.lag.percentile_ms(1.0),
            ),
            checkpoint=node_status.checkpoint(
                self.storage,
                self.now(),
                save_period_s=self.save_period_s,
                unmerged_s=node_status.unmerged_s(self.node, self._period_s()),
                written_last_day_bytes=self.writes.num_bytes,
                budget_bytes_per_day=self.write_budget,
            ),
            events=[
                view.Event(seconds_ago=self.now() - at, text=self.insert_names(text))
                for at, text in reversed(self.shell.notes)
            ],
        )

    def _with_learner(self, status: view.Status, learner: LearnerReport) -> view.Status:
        section = node_status.learner(self.node, learner, self.now())
        processed_tokens_per_s = self._processed_rate(section.tokens_per_s)
        return replace(
            status,
            learner=replace(section, processed_tokens_per_s=processed_tokens_per_s),
            loss_curve=learner.losses.points(),
            held_out_curve=learner.held_out.points(),
            held_out_per_token_curve=learner.held_out_per_token.points(),
            held_out_accuracy_curve=learner.accuracies.points(),
            experts=learner.experts,
            plan=node_status.plan(self.node, self._gain_warning.newest),
            pacing=node_status.pacing(self.node),
        )

    def _overview(self, owner: OwnerView) -> whole_run.Overview:
        """Builds the bootstrap peer's overview of the whole run."""
        accounts = sorted(owner.accounts(), key=lambda each: (-each.tokens_merged, each.peer))
        tokens_per_s = self.node.read.speed().tokens_per_s
        gain = self._gain_warning.newest
        curve = owner.training_curve()
        return whole_run.Overview(
            has_learner=self._active_learner is not None,
            evaluation=owner.evaluation(),
            saved_model=owner.saved_model(),
            tokens_per_s=tokens_per_s,
            processed_tokens_per_s=self._processed_rate(tokens_per_s),
            training_loss=curve[-1][1] if curve else None,
            training_curve=curve,
            speed_up=gain.speed_up if gain else None,
            accounts=accounts[: view.MEMBERS_MAX],
            num_accounts=len(accounts),
            refused_newcomers=owner.refused_newcomers(),
        )

    def _members(self) -> list[view.Member]:
        """Lists the members that train. This node comes first, if it has a learner."""
        table = MemberTable(self.node, self._names, self.now())
        own_rows = [table.own_row()] if self._active_learner else []
        rows = [*own_rows, *table.other_rows()]
        return [
            replace(row, processed_tokens_per_s=self._processed_rate(row.tokens_per_s))
            for row in rows
        ]

    def _has_newcomer(self) -> bool:
        """Returns whether a member still fetches its files, which only the bootstrap peer knows."""
        accounts = self.owner_view.accounts() if self.owner_view else ()
        return any(each.is_joining and not each.obstacle for each in accounts)

    def _period_s(self) -> float:
        """Returns the time between a fragment's recent merges, and before those the planned one."""
        return self._merges.period_s(self.now()) or self.node.read.rounds().period_s

    def _invite_name_of(self, peer: PeerId) -> str | None:
        return self.owner_view.invite_name_of(peer) if self.owner_view else None

    def _processed_rate(self, targets_per_s: float | None) -> float | None:
        """Converts a rate of counted tokens into one of all tokens, prompts included."""
        if targets_per_s is None or self.processed_per_target is None:
            return None
        return targets_per_s * self.processed_per_target


class MergeWatch:
    """Measures the time between a run's merges, and notices when they have stalled."""

    def __init__(self) -> None:
        self._version: int | None = None
        self._merges: deque[tuple[float, int]] = deque(maxlen=MERGES_KEPT)

    def add(self, now: float, version: int | None) -> None:
        """Adds a sample of the version.

        The history is discarded if `version` is None, as it is while the node catches up, or if it
        has fallen, as after a rollback.
        """
        before = self._version
        self._version = version
        if version is None or before is None or version < before:
            self._merges.clear()
        elif version > before:
            self._merges.append((now, version))

    def is_stalled(self, now: float) -> bool:
        gaps = [later - earlier for (earlier, _), (later, _) in pairwise(self._merges)]
        return bool(gaps) and now - self._merges[-1][0] > max(STALL_S, STALL_GAPS * max(gaps))

    def period_s(self, now: float) -> float | None:
        """Returns the mean time per version, or None after too few merges or during a stall."""
        if len(self._merges) < MERGES_NEEDED or self.is_stalled(now):
            return None
        start, first = self._merges[0]
        end, last = self._merges[-1]
        return (end - start) / (last - first)


def _is_current(fragment: FragmentView) -> bool:
    """Returns whether this node holds the fragment, and is not catching up on it."""
    is_held = bool(fragment.chain)
    return is_held and fragment.newest_seen - fragment.version <= VERSIONS_BEHIND_MAX

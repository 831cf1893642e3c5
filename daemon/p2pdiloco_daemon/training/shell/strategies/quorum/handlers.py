"""The handlers of the quorum strategy, which do the I/O and arithmetic of a round of merging.

On every member they encode the learner's outer gradient as a contribution, and install each merge
in the learner. On the round's synchronizer, they also pull the contributions, merge them, and
screen them for signs of a faulty member.

Audits, which recompute another node's merge, are passed on to `audits.py`. Checks of a model by its
held-out loss are passed on to `checks.py`.
"""

from collections import Counter
from collections.abc import Sequence
from random import SystemRandom

from p2pdiloco.compress.codec import EncodedVector
from p2pdiloco.errors import P2PDilocoError, PeerError
from p2pdiloco.optim.bounds import OTHERS_MIN, size_of
from p2pdiloco.optim.fragment_state import FragmentState
from p2pdiloco.optim.screening import Responses, direction_findings, size_findings
from p2pdiloco.protocol import actions, events
from p2pdiloco.protocol.events import DeclineReason
from p2pdiloco.protocol.ids import PeerId, RoundId
from p2pdiloco.protocol.signed.lineage import describe
from p2pdiloco_bootstrap.http.peer_api import Contribution
from p2pdiloco_daemon.storage.node_storage import Prepared
from p2pdiloco_daemon.training.learner import messages
from p2pdiloco_daemon.training.learner.supervision import learner as learners
from p2pdiloco_daemon.training.shell.interface import Expected, Shell, reason_of
from p2pdiloco_daemon.training.shell.strategies.base import StrategyHandlers
from p2pdiloco_daemon.training.shell.strategies.quorum.audits import Audits
from p2pdiloco_daemon.training.shell.strategies.quorum.checks import Checks
from p2pdiloco_daemon.training.shell.strategies.quorum.rounds import Rounds


class QuorumHandlers(StrategyHandlers):
    """Carries out the quorum strategy's actions, and posts the event that answers each."""

    def __init__(self, shell: Shell, shares_data: bool = True) -> None:
        """Sets up the handlers.

        `shares_data` says that all members train on the same data, so that the directions of their
        contributions should agree.
        """
        super().__init__(shell)
        self.rounds = Rounds(shell.storage)
        self._screener = Screener(shell, shares_data)
        self._audits = Audits(shell)
        self._checks = Checks(shell)
        self._snapshots: dict[int, actions.PrepareContribution] = {}
        """The actions that wait for a learner snapshot, by the id of the request."""
        self._num_installs: Counter[int] = Counter()
        """By fragment, a count that tells an encoding whether an install has overtaken it."""
        self._installed: dict[int, FragmentState | None] = {}
        """By fragment, the state that the learner was last given."""
        self._behind: dict[int, FragmentState | None] = {}
        """For each fragment whose newest install was skipped, the state that the learner still
        has."""

    def carry_out(self, action: actions.Action) -> None:  # noqa: C901 (one case for each action)
        match action:
            case actions.PrepareContribution():
                self._ask_for_snapshot(action)
            case actions.SkipInstall(fragment):
                self._behind[fragment] = self._installed.get(fragment)
            case actions.DropContribution(fragment):
                self._storage.drop_contribution(fragment)
            case actions.PullContribution(round_id, peer):
                self.rounds.open(round_id)
                self._shell.start(self._pull(round_id, peer), f"pull {round_id} of {peer}")
            case actions.MergeRound():
                self._shell.start(self._merge(action), f"merge {action.round}")
            case actions.MergeGroup():
                self._shell.start(self._merge_group(action), f"merge a group of {action.round}")
            case actions.ScreenContributions(round_id, parts):
                self._screener.start(action, self.rounds.running[round_id].deltas(parts))
            case actions.AuditMerge(record):
                self._shell.start(self._audits.audit(action), f"audit {describe(record)}")
            case actions.DropProof(digest):
                self._audits.drop_proof(digest)
            case actions.KeepFallback():
                self._shell.start(self._checks.keep_fallback(), "keep a fallback")
            case actions.DropFallback():
                self._shell.start(self._checks.drop_fallback(), "drop the fallback")
            case actions.EvaluateModel():
                self._shell.start(self._checks.evaluate(), "evaluate the model")
            case actions.DropRound(round_id):
                self.rounds.drop(round_id)
            case actions.CommitRecord(record):
                self.rounds.commit(record)
                self._shell.merged()
            case _:
                raise AssertionError(action)

    def install(self, action: actions.InstallFragment) -> None:
        self._num_installs[action.fragment] += 1
        # A skipped install needs the state that the learner has.
        self._installed[action.fragment] = self._storage.replica.state(action.fragment)
        self._behind.pop(action.fragment, None)
        super().install(action)

    def aggregated(self, round_id: RoundId) -> Prepared | None:
        return self.rounds.aggregated(round_id)

    def on_learner(self, event: learners.LearnerEvent) -> None:
        match event:
            case learners.Snapshot() if asked := self._snapshots.pop(event.request_id, None):
                self._start_encoding(asked, event)
            case messages.SnapshotRefused() if asked := self._snapshots.pop(event.request_id, None):
                self._shell.post(events.ContributionFailed(asked.round, event.reason))
            case learners.Died():
                for asked in self._snapshots.values():
                    self._shell.post(events.ContributionFailed(asked.round, DeclineReason.DIED))
                self._snapshots.clear()
                self._installed.clear()
                self._behind.clear()
        super().on_learner(event)

    def _ask_for_snapshot(self, action: actions.PrepareContribution) -> None:
        """Starts a contribution by asking the learner for its values of the fragment.

        With `at_once`, the learner's last snapshot is used instead of a new one.
        """
        learner = self._shell.learner
        p = action.round.fragment
        # The snapshot names the version that the learner trains from. That is the round's parent,
        # unless the learner was not given that version.
        base = action.round.version - 1
        behind = self._behind.get(p)
        if behind:
            base = behind.version
        if learner is None:
            self._shell.post(events.ContributionFailed(action.round, DeclineReason.NOT_RUNNING))
        elif not action.at_once:
            self._snapshots[learner.snapshot(p, base, hold=action.hold)] = action
        elif last := learner.last_snapshot(p, base):
            self._start_encoding(action, last)
        else:
            self._shell.post(events.ContributionFailed(action.round, DeclineReason.NO_NEW_STEP))

    def _start_encoding(
        self, action: actions.PrepareContribution, taken: learners.Snapshot
    ) -> None:
        encoding = self._encode(action, taken, self._num_installs[taken.fragment])
        self._shell.start(encoding, f"encode {action.round}")

    async def _encode(
        self, action: actions.PrepareContribution, taken: learners.Snapshot, num_installs: int
    ) -> None:
        """Encodes a learner snapshot, and posts `ContributionPrepared` or `ContributionFailed`.

        `num_installs` is the fragment's count of installs when the encoding was started.
        """
        round_id = action.round
        counters = (taken.steps, taken.tokens)
        try:
            values = taken.values
            behind = self._behind.get(taken.fragment)
            if behind:  # The learner's change is carried over to the state that it was not given.
                values = await self._storage.compute(self._storage.replica.rebased, values, behind)
            num_bytes = await self._storage.prepare(round_id, values, *counters, action.density)
            own = self._storage.contribution(round_id)
            assert own
            digest = await self.rounds.publish(own)
            # With this setting, the learner keeps part of what it learns during the merge. The next
            # install needs this snapshot to tell that work from what was contributed.
            if self._shell.node.config.keep_in_flight:
                if num_installs != self._num_installs[taken.fragment]:
                    raise P2PDilocoError("the fragment was installed anew in the meantime")
                self._offered[taken.fragment] = taken
        except P2PDilocoError as error:
            self._shell.report_damage(error)
            self._shell.post(events.ContributionFailed(round_id, str(error)))
        else:
            self._shell.post(events.ContributionPrepared(round_id, *counters, num_bytes, digest))

    async def _pull(self, round_id: RoundId, peer: PeerId) -> None:
        """Adds a member's contribution to a round, and posts `ContributionPulled` or
        `PullFailed`."""
        try:
            got = await self._contribution(round_id, peer)
            digest = await self.rounds.add(round_id, peer, got.payload)
        except PeerError as error:
            self._shell.post(events.PullFailed(round_id, peer, str(error), hostile=True))
        except Expected as error:
            self._shell.report_damage(error)
            self._shell.post(events.PullFailed(round_id, peer, reason_of(error)))
        else:
            # Only a robust run has a digest. It and the size must match what the member has signed.
            size = len(got.payload) if digest else 0
            self._shell.post(
                events.ContributionPulled(round_id, peer, got.steps, got.tokens, digest, size)
            )

    async def _contribution(self, round_id: RoundId, peer: PeerId) -> Contribution:
        """Pulls a peer's contribution, or takes our own from storage."""
        if peer == self._shell.node.config.me:
            own = self._storage.contribution(round_id)
            if own is None:
                raise P2PDilocoError("our own contribution is gone")
            return Contribution(own.steps, own.tokens, own.payload)
        return await self._shell.exchange.pull_contribution(
            peer,
            round_id.fragment,
            round_id.version,
            round_id.term,
            round_id.attempt,
            self._storage.replica.payload_bytes_max(round_id.fragment),
        )

    async def _merge_group(self, action: actions.MergeGroup) -> None:
        """Merges a group's contributions into one, which the upstream node of the round then
        pulls."""
        try:
            merged = await self.rounds.aggregate(action.round, action.parts, action.density)
        except P2PDilocoError as error:
            self._shell.post(events.MergeFailed(action.round, str(error)))
        else:
            digest = await self.rounds.publish(merged)
            self._shell.post(events.GroupMerged(action.round, len(merged.payload), digest))

    async def _merge(self, action: actions.MergeRound) -> None:
        """Merges a round's contributions, and posts `RoundMerged` or `MergeFailed`.

        The result becomes the current state only when the core commits it.
        """
        try:
            merge = await self.rounds.merge(
                action.round,
                action.parts,
                action.density,
                action.norm_limit,
                action.outer_learning_rate,
                action.groups,
            )
        except P2PDilocoError as error:
            self._shell.report_damage(error)
            self._shell.post(events.MergeFailed(action.round, str(error)))
        else:
            self._shell.post(
                events.RoundMerged(
                    action.round,
                    merge.digest,
                    len(merge.payload),
                    merge.state.digest,
                    merge.norm,
                    merge.discounted,
                )
            )


class Screener:
    """Screens contributions for outliers. To bound its memory, it skips rounds while it is busy."""

    def __init__(self, shell: Shell, shares_data: bool) -> None:
        self._shell = shell
        self._shares_data = shares_data
        self._is_busy = False
        self._responses = [Responses(SystemRandom()) for _ in shell.storage.replica.fragments]

    def start(self, action: actions.ScreenContributions, deltas: Sequence[EncodedVector]) -> None:
        """Starts screening a round, unless that would be pointless or misleading.

        RL runs are skipped, because an honest step may have no gradient there. So are fragments of
        buffers, whose change depends on the data and not on the number of steps.
        """
        fragment = self._shell.storage.replica.fragments[action.round.fragment]
        abstains = self._shell.node.config.rolls_out or fragment.holds_buffers
        # A contribution can only stand out against at least `OTHERS_MIN` others.
        if self._is_busy or abstains or len(action.parts) <= OTHERS_MIN:
            return
        self._is_busy = True
        self._shell.start(self._screen(action, deltas), f"screen {action.round}")

    async def _screen(
        self, action: actions.ScreenContributions, deltas: Sequence[EncodedVector]
    ) -> None:
        """Computes the findings in one job per payload, so that merges can run in between."""
        compute = self._shell.storage.compute
        config = self._shell.node.config
        parts = action.parts
        try:
            sizes = [await compute(size_of, delta) for delta in deltas]
            findings = await compute(size_findings, parts, sizes)
            if self._shares_data:
                findings += await compute(direction_findings, parts, sizes, deltas, SystemRandom())
            # On different data, honest directions may oppose each other. `Responses` instead
            # compares how each member's contributions change over time.
            else:
                compare = self._responses[action.round.fragment].findings
                findings += await compute(compare, action.round.version, parts, sizes, deltas)
        finally:
            self._is_busy = False
        self._shell.post(
            events.ContributionsScreened(tuple(f for f in findings if f.peer != config.me))
        )

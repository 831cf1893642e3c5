"""Prepares this node's contributions; at the synchronizer, pulls, merges and commits them."""

from p2pdiloco.errors import P2PDilocoError, PeerError
from p2pdiloco.protocol import actions, events
from p2pdiloco.protocol.ids import PeerId, RoundId
from p2pdiloco_bootstrap.peer_api import Contribution
from p2pdiloco_daemon.learner import learner as learners
from p2pdiloco_daemon.shell import Expected, Shell, reason_of
from p2pdiloco_daemon.strategies.base import StrategyHandlers


class QuorumHandlers(StrategyHandlers):
    def __init__(self, shell: Shell) -> None:
        super().__init__(shell)
        self._snapshots: dict[int, RoundId] = {}

    def carry_out(self, action: actions.Action) -> None:
        match action:
            case actions.PrepareContribution(round_id, hold):
                self._ask_for_snapshot(round_id, hold)
            case actions.DropContribution(fragment):
                self._storage.drop_contribution(fragment)
            case actions.PullContribution(round_id, peer):
                self._storage.open_round(round_id)
                self._shell.start(self._pull(round_id, peer), f"pull {round_id} of {peer}")
            case actions.MergeRound():
                self._shell.start(self._merge(action), f"merge {action.round}")
            case actions.DropRound(round_id):
                self._storage.drop_round(round_id)
            case actions.CommitRecord(record):
                self._storage.commit(record)
                self._shell.merged()
            case _:
                raise AssertionError(action)

    def on_learner(self, event: learners.LearnerEvent) -> None:
        match event:
            case learners.Snapshot():
                if round_id := self._snapshots.pop(event.request_id, None):
                    self._shell.start(self._encode(round_id, event), f"encode {round_id}")
            case learners.SnapshotRefused():
                if round_id := self._snapshots.pop(event.request_id, None):
                    self._shell.post(events.ContributionFailed(round_id, event.reason))
            case learners.Died():
                for round_id in self._snapshots.values():
                    self._shell.post(events.ContributionFailed(round_id, "the learner died"))
                self._snapshots.clear()
        super().on_learner(event)

    def _ask_for_snapshot(self, round_id: RoundId, hold: bool) -> None:
        if self._shell.learner is None:
            self._shell.post(events.ContributionFailed(round_id, "the learner is not running"))
            return
        request_id = self._shell.learner.snapshot(
            round_id.fragment, round_id.version - 1, hold=hold
        )
        self._snapshots[request_id] = round_id

    async def _encode(self, round_id: RoundId, taken: learners.Snapshot) -> None:
        try:
            num_bytes = await self._storage.prepare(
                round_id, taken.values, taken.steps, taken.tokens
            )
        except P2PDilocoError as error:
            self._shell.report_damage(error)
            self._shell.post(events.ContributionFailed(round_id, str(error)))
        else:
            self._shell.post(
                events.ContributionPrepared(round_id, taken.steps, taken.tokens, num_bytes)
            )

    async def _pull(self, round_id: RoundId, peer: PeerId) -> None:
        try:
            got = await self._contribution(round_id, peer)
            await self._storage.take_in(round_id, peer, got.payload)
        except PeerError as error:
            self._shell.post(events.PullFailed(round_id, peer, str(error), hostile=True))
        except Expected as error:
            self._shell.report_damage(error)
            self._shell.post(events.PullFailed(round_id, peer, reason_of(error)))
        else:
            self._shell.post(events.ContributionPulled(round_id, peer, got.steps, got.tokens))

    async def _contribution(self, round_id: RoundId, peer: PeerId) -> Contribution:
        """Our own does not go over the network."""
        if peer == self._shell.node.state.me:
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

    async def _merge(self, action: actions.MergeRound) -> None:
        try:
            merge = await self._storage.merge(action.round, action.parts)
        except P2PDilocoError as error:
            self._shell.report_damage(error)
            self._shell.post(events.MergeFailed(action.round, str(error)))
        else:
            self._shell.post(
                events.RoundMerged(
                    action.round, merge.digest, len(merge.payload), merge.state.digest
                )
            )

"""The I/O of a quorum run that gossips while too few members are present for a merge.

The learners then exchange their local values with partners, and blend them.
"""

import numpy as np

from p2pdiloco.errors import P2PDilocoError
from p2pdiloco.optim.mixing import mix_parameters
from p2pdiloco.protocol import actions, events
from p2pdiloco.protocol.ids import MixId
from p2pdiloco_daemon.training.learner import messages
from p2pdiloco_daemon.training.learner.supervision import learner as learners
from p2pdiloco_daemon.training.shell.interface import Shell
from p2pdiloco_daemon.training.shell.strategies.gossip.handlers import LEARNER_DIED
from p2pdiloco_daemon.training.shell.strategies.gossip.vectors import MixSettings, Swap, Vectors
from p2pdiloco_daemon.training.shell.strategies.quorum.handlers import QuorumHandlers


class HybridHandlers(QuorumHandlers):
    """Adds the actions that take, fetch and blend learners' values to the quorum's handlers."""

    def __init__(self, shell: Shell, settings: MixSettings, shares_data: bool = True) -> None:
        super().__init__(shell, shares_data)
        self.served = self._vectors = Vectors(shell.storage, settings)
        self._takes: dict[int, actions.TakeValues] = {}
        """The actions that wait for a learner snapshot, by the id of the request."""
        self._blends: dict[int, actions.BlendValues] = {}
        """By fragment, the blend that the learner has yet to confirm."""
        self._versions: dict[int, int] = {}
        """By fragment, the version from which the values that were taken last had been trained."""

    def carry_out(self, action: actions.Action) -> None:
        shell = self._shell
        match action:
            case actions.FetchMix(mix, peer):
                shell.start(self._vectors.fetch(shell, mix, peer), f"fetch {mix} of {peer}")
            case actions.TakeValues(fragment, _, version) if shell.learner:
                self._takes[shell.learner.snapshot(fragment, version)] = action
            case actions.TakeValues():
                self._values_lost(action, LEARNER_DIED)
            case actions.BlendValues(fragment):
                shell.start(self._blend(action), f"blend fragment {fragment}")
            case _:
                super().carry_out(action)

    def on_learner(self, event: learners.LearnerEvent) -> None:
        super().on_learner(event)
        match event:
            case learners.Snapshot() if take := self._takes.pop(event.request_id, None):
                mix = MixId(take.fragment, take.round, "local")
                self._versions[take.fragment] = take.version
                self._vectors.offer(Swap(mix, event.values, take.partners))
                self._shell.post(events.ValuesTaken(take.fragment, take.round))
            case messages.SnapshotRefused() if take := self._takes.pop(event.request_id, None):
                self._values_lost(take, event.reason)
            case messages.Blended():
                self._blended(event)
            case learners.Died():
                self._takes.clear()
                self._blends.clear()

    async def _blend(self, action: actions.BlendValues) -> None:
        """Computes how the partners' values change ours, and sends that change to the learner."""
        p = action.fragment
        try:
            swap = self._vectors.offered(MixId(p, action.round, "local"))
            change = await self._storage.compute(
                lambda: mix_parameters(np.zeros_like(swap.own), action.row, swap.exchanged())
            )
        except P2PDilocoError as error:
            self._values_lost(action, str(error))
            return
        learner = self._shell.learner
        self._blends[p] = action
        if not (learner and learner.blend(p, self._versions[p], change)):
            self._blends.pop(p, None)
            self._values_lost(action, LEARNER_DIED)

    def _blended(self, event: messages.Blended) -> None:
        """Tells the core whether the learner has applied a blend."""
        action = self._blends.pop(event.fragment, None)
        if not action:
            return
        if event.done:
            self._shell.post(events.ValuesBlended(action.fragment, action.round))
        else:
            self._values_lost(action, "the learner has received another version")

    def _values_lost(self, action: actions.TakeValues | actions.BlendValues, reason: str) -> None:
        self._shell.post(events.ValuesLost(action.fragment, action.round, reason))

"""The owner of a virtual swarm whose members keep their own data, and are invited by name."""

import asyncio
from collections.abc import Sequence

from benchmarks.harness.convergence.whole_run import BOOTSTRAP_PEER
from benchmarks.harness.virtual_swarm import VirtualSwarm
from p2pdiloco.optim.merge import Vector
from p2pdiloco.protocol.presence.attendance import next_roster
from p2pdiloco.protocol.signed.orders import OrderBody, Start
from p2pdiloco_daemon.owner.bootstrap_peer.files.directory import kept_folder
from p2pdiloco_daemon.owner.bootstrap_peer.files.owner_files import OwnerFiles
from p2pdiloco_daemon.owner.bootstrap_peer.retention import AbsenceWatcher, CheckpointRetention
from p2pdiloco_daemon.storage.kept_states import KeptStates

POLL_S = 1.0
PATIENCE_S = 20.0
"""An owner who knows that a member is gone for good ends the wait after this time."""


class Owner:
    """Adds the roster and the kept models to the swarm's bootstrap peer, which must be running.

    With `epochs`, the run ends after so many epochs, and therefore waits for absent members.
    `sample_tokens` is then the size of the owner's file.
    """

    def __init__(
        self,
        swarm: VirtualSwarm,
        names: Sequence[str],
        *,
        ends_waits: bool,
        epochs: float | None = None,
        sample_tokens: int = 0,
    ) -> None:
        self._swarm = swarm
        self._peer = swarm.nodes[BOOTSTRAP_PEER]
        self._invites = [swarm.identity(f"{name}'s").public_key for name in names]
        self._log = swarm.order_log()
        self._ends_waits = ends_waits
        self._epochs = epochs
        self._sample_tokens = sample_tokens
        self._files = OwnerFiles(swarm.directory / "owner", swarm.signed)
        self._files.directory.mkdir()
        self._retention = CheckpointRetention(self._files, self._peer.node, self._peer.storage)

    def start(self) -> None:
        watcher = AbsenceWatcher(self._peer.node, self._retention, "p2pdiloco export")
        self._peer.tasks.create_task(watcher.run(), name="absences")
        self._peer.tasks.create_task(self._give_orders(), name="orders")

    def kept_model(self) -> list[Vector] | None:
        """Reads the last model with all members from the disk, if a member was left behind."""
        kept = self._retention.with_all_members
        if not (kept and self._peer.node.attendance.left_behind):
            return None
        scratch = self._peer.storage.store.scratch
        return KeptStates(kept_folder(self._files.directory), scratch).anchors(kept)

    async def _give_orders(self) -> None:
        state = self._peer.node.state
        waited_s = 0.0
        while True:
            roster = next_roster(state, self._invites, self._epochs, self._sample_tokens)
            if roster:
                self._issue(roster)
            waited_s = waited_s + POLL_S if state.wait.reason else 0.0
            if self._ends_waits and waited_s >= PATIENCE_S:
                self._issue(Start())
                waited_s = 0.0
            await asyncio.sleep(POLL_S)

    def _issue(self, body: OrderBody) -> None:
        shell = self._peer.shell
        shell.take_orders([self._log.issue(body, shell.wall_clock(), self._swarm.owner.sign)])

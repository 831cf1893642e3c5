"""Signs the orders for a deadline, as the owner's commands sign theirs."""

import asyncio
from collections.abc import Mapping

from p2pdiloco.protocol.deadline import MoveEnd
from p2pdiloco.protocol.signed.orders import Order, Start
from p2pdiloco_daemon.owner.bootstrap_peer.context import BootstrapPeerOptions
from p2pdiloco_daemon.owner.bootstrap_peer.files.deadline_file import move_end, read_deadline_file
from p2pdiloco_daemon.owner.bootstrap_peer.files.directory import Outage
from p2pdiloco_daemon.training.shell.node_shell import NodeShell


class DeadlineSigner:
    """The `Signer` of a bootstrap peer. The constructor blocks."""

    def __init__(self, options: BootstrapPeerOptions, shell: NodeShell) -> None:
        self.moves: Mapping[int, int | None] = read_deadline_file(options.directory).moves
        self._options = options
        self._shell = shell
        self._outage = Outage("cannot save an order, so the run may miss its deadline")

    async def give(self, order: Start | MoveEnd) -> bool:
        """Returns whether a new order was saved. A failure is logged."""
        with self._outage:
            signed = await asyncio.to_thread(self._issue, order)
            if signed:
                self._shell.take_orders([signed])
                return True
        return False

    def _issue(self, order: Start | MoveEnd) -> Order | None:
        options = self._options
        files = options.owner_files
        if isinstance(order, MoveEnd):
            signed = move_end(files, options.owner, order.tokens)
            self.moves = read_deadline_file(options.directory).moves
            return signed
        with files.locked():
            log = files.orders()
            is_given = bool(log.orders) and log.orders[-1].body == order
            return None if is_given else files.issue(log, options.owner, order)

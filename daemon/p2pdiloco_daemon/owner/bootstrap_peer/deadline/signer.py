"""Signs the orders for a deadline, as the owner's commands sign theirs.

Unlike a command's order, one for a deadline is given even if it cannot be saved, since a full disk
must not keep the run from ending in time. It is saved once there is room.
"""

import asyncio
import time

from p2pdiloco.protocol.deadline import MoveEnd, amendment_to_move
from p2pdiloco.protocol.signed.orders import Amendment, Order, OrderBody, OrderLog, Start
from p2pdiloco_daemon.owner.bootstrap_peer.context import BootstrapPeerOptions
from p2pdiloco_daemon.owner.bootstrap_peer.files.deadline_file import keep_moves, read_deadline_file
from p2pdiloco_daemon.owner.bootstrap_peer.files.directory import Outage
from p2pdiloco_daemon.training.shell.node_shell import NodeShell


class DeadlineSigner:
    """The `Signer` of the owner's node. The constructor blocks."""

    def __init__(self, options: BootstrapPeerOptions, shell: NodeShell) -> None:
        self.moves = read_deadline_file(options.directory).moves
        self._options = options
        self._files = options.owner_files
        self._shell = shell
        self._unsaved: list[Order] = []
        self._signing = Outage("cannot give an order, so the run may miss its deadline")
        self._saving = Outage("the orders for the deadline hold, but cannot be saved yet")

    async def give(self, order: Start | MoveEnd) -> bool:
        """Returns whether a new order was given. A failure is logged."""
        with self._signing:
            signed = await asyncio.to_thread(self._sign, order)
            if signed:
                self._shell.take_orders([signed])
                return True
        return False

    async def save(self) -> None:
        """Saves the orders that the disk has refused so far, if there are any."""
        if self._unsaved:
            await asyncio.to_thread(self._save_again)

    def _sign(self, order: Start | MoveEnd) -> Order | None:
        with self._files.locked():
            log = self._log()
            body = self._body_of(order, log)
            if body is None:
                return None
            signed = log.issue(body, time.time(), self._options.owner.sign)
            if isinstance(body, Amendment):
                self.moves = {**self.moves, signed.number: body.end_tokens}
            self._unsaved.append(signed)
            with self._saving:
                self._write(log)
        return signed

    def _body_of(self, order: Start | MoveEnd, log: OrderLog) -> OrderBody | None:
        """Returns what is to be signed, or None if that would change nothing."""
        if isinstance(order, MoveEnd):
            spec_end = self._options.signed.spec.end_tokens
            return amendment_to_move(log, self.moves, spec_end, order.tokens)
        return None if log.orders and log.orders[-1].body == order else order

    def _log(self) -> OrderLog:
        log = self._files.orders()
        for order in self._unsaved:
            log.add(order)
        return log

    def _save_again(self) -> None:
        with self._saving, self._files.locked():
            self._write(self._log())

    def _write(self, log: OrderLog) -> None:
        # The moves are written first, so that no crash makes such an end pass for the owner's.
        keep_moves(self._options.directory, self.moves)
        self._files.keep(log)
        self._unsaved.clear()

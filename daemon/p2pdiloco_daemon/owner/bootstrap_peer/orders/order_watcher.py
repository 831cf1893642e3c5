"""Picks up the orders that the owner's commands have written, and passes them to the core."""

import asyncio

from p2pdiloco.protocol.signed.orders import Order, OrderLog
from p2pdiloco_daemon.owner.bootstrap_peer.context import BootstrapPeer
from p2pdiloco_daemon.owner.bootstrap_peer.files.directory import Outage
from p2pdiloco_daemon.owner.bootstrap_peer.observer import Observer


class OrderWatcher:
    """Reads the file of issued orders. Without an observer, it adds them to the log itself."""

    def __init__(self, peer: BootstrapPeer, observer: Observer | None) -> None:
        self._peer = peer
        self._observer = observer
        self._outage = Outage("cannot read the owner's orders")
        self._passed_on: tuple[Order, ...] = ()
        """The orders last given to the core. They still look new until the core has handled
        them."""

    async def poll(self) -> None:
        """Passes on any new orders. A failure to read them is logged, not raised."""
        with self._outage:
            await self._take_orders(self._peer.orders)

    async def _take_orders(self, log: OrderLog) -> None:
        issued = await asyncio.to_thread(self._peer.options.owner_files.issued)
        new = tuple(set(issued).difference(log.orders))
        if new and self._observer:
            await self._observer.keep_state_before([o for o in new if o not in self._passed_on])
            self._passed_on = new
            self._observer.shell.take_orders(new)
            return
        for order in new:
            log.add(order)

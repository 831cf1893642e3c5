"""Simulates the owner, who signs orders and hands them to the bootstrap peer."""

from collections.abc import Iterable

from p2pdiloco.protocol import events
from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.signed.orders import Order, OrderBody, OrderLog
from p2pdiloco.simulation.machine import KeyedSigner
from p2pdiloco.simulation.runtime import GENESIS_DONOR, RUN_ID, Runtime

OWNER = PeerId("owner")
COURIER_S = 5.0


def order_log(orders: Iterable[Order] = ()) -> OrderLog:
    """Returns a log of the simulated owner's orders that starts with `orders`."""
    log = OrderLog(RUN_ID, RUN_ID, OWNER, KeyedSigner(OWNER).verify)
    for order in orders:
        log.add(order)
    return log


class Owner:
    def __init__(self, world: Runtime):
        self.world = world
        self.log = order_log()

    def issue(self, body: OrderBody) -> Order:
        """Signs an order and begins to deliver it."""
        order = self.log.issue(body, self.world.now, KeyedSigner(OWNER).sign)
        self.world.tell(OWNER, f"orders {body}")
        self._deliver()
        return order

    def _deliver(self) -> None:
        """Retries until one node has all orders. The other nodes learn of them by gossip.

        That node is the owner's. If that is not simulated, it is any member that it would reach.
        """
        world = self.world
        takers = [
            machine
            for machine in world.up
            if machine.is_owner == world.swarm.has_owner
            and world.network.connected(GENESIS_DONOR, machine.name)
            and not self.log.revocation_of(machine.name, machine.invite)
        ]
        if any(machine.disk.orders == self.log.orders for machine in takers):
            return
        if takers:
            world.handle(world.rng.choice(takers), events.OrdersFound(tuple(self.log.orders)))
        world.at(world.now + COURIER_S, self._deliver)

"""Simulated volunteers on home links, with crashes and counted messages.

Half of them are behind a router that nobody can dial, and their steps take 1.4 to 2.6 s. The
simulator packs no messages, so bytes are counted by packing one in fifty.
"""

from collections import Counter

from p2pdiloco.protocol.ids import PeerId
from p2pdiloco.protocol.wire import (
    Committed,
    Heartbeat,
    Message,
    pack,
)
from p2pdiloco.simulation.machine import Machine
from p2pdiloco.simulation.network import HOME_LINKS
from p2pdiloco.simulation.runtime import Swarm
from p2pdiloco.simulation.world import World

NUM_PARAMETERS = 36_000_000
START_S = 60.0
"""All nodes start within this."""
HOUR_S = 3600.0
PACKED = 50
ID_CHARS = 52
"""Of a real peer id."""
AWAY_S = 600.0
CHURN = 0.2
"""Crashes per node and hour."""


def volunteers(num: int) -> Swarm:
    """Returns so many machines with the settings of a new run."""
    machines = Swarm(
        num_machines=num,
        step_s=2.0,
        links=HOME_LINKS,
        quiet_steps=2,
        persist_s=30.0,
        discovery_s=60.0,
    )
    return machines.with_defaults(NUM_PARAMETERS)


class Counted(World):
    """Counts messages and their bytes."""

    def __init__(self, seed: int, swarm: Swarm):
        super().__init__(seed, swarm)
        self.messages: Counter[str] = Counter()
        self.packed: Counter[str] = Counter()
        self.packed_bytes: Counter[str] = Counter()

    def send(self, machine: Machine, peer: PeerId, message: Message) -> None:
        self.messages[message.kind] += 1
        if self.messages[message.kind] % PACKED == 1:
            self.packed[message.kind] += 1
            self.packed_bytes[message.kind] += _num_bytes(message)
        super().send(machine, peer, message)

    def control_bytes(self) -> float:
        return sum(
            self.messages[kind] * self.packed_bytes[kind] / self.packed[kind]
            for kind in self.messages
        )

    def churn(self, share_per_hour: float) -> None:
        """From now on machines crash at this rate, and come back."""
        mean_s = HOUR_S / (share_per_hour * len(self.machines))

        def crash() -> None:
            victim = self.rng.choice(self.up)
            self.crash(victim)
            self.at(self.now + AWAY_S, lambda: self.start(victim))
            self.at(self.now + self.rng.expovariate(1 / mean_s), crash)

        self.at(self.now + self.rng.expovariate(1 / mean_s), crash)


def _num_bytes(message: Message) -> int:
    num_ids = 0
    if isinstance(message, Heartbeat):
        num_ids = len(message.sightings)
    elif isinstance(message, Committed):
        num_ids = 1 + len(message.record.contributors) + len(message.record.refused)
    return len(pack(message)) + num_ids * (ID_CHARS - len("machine-000"))

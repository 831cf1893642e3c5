"""Graphics cards and their machines, as the planner of memory sees them."""

from bisect import bisect_left
from dataclasses import dataclass, replace

from benchmarks.harness.null_gpu.cards import CARDS, Card
from p2pdiloco.models.hardware.devices import AMPERE
from p2pdiloco.models.memory.capacity import Capacity, FreeMemory, with_length
from p2pdiloco.models.memory.config_sizes import config_sizes
from p2pdiloco.models.memory.fit import Device, Fit, Preferences, learner_bytes, leaves_spare
from p2pdiloco.models.memory.ladder import plan_fit
from p2pdiloco.spec import RunSpec
from p2pdiloco_daemon.owner.preflight.machines import CARD_TAKEN_BYTES
from p2pdiloco_daemon.training.compute_options import ComputeOptions
from p2pdiloco_daemon.training.memory.resources import capacity_of

FREE_RAM_SHARE = 0.75


def card(gib: int) -> Device:
    return Device((gib << 30) - CARD_TAKEN_BYTES, "bf16", traits=AMPERE)


def null_card(gib: int) -> Card:
    """Returns the same card for the null GPU."""
    return replace(CARDS["3090"], total_bytes=gib << 30, free_bytes=card(gib).free_bytes)


@dataclass(frozen=True, slots=True)
class Machine:
    card_gib: int
    ram_gib: int

    @property
    def capacity(self) -> Capacity:
        free = FreeMemory(
            host_bytes=int(FREE_RAM_SHARE * (self.ram_gib << 30)),
            gpu_bytes={"cuda": card(self.card_gib).free_bytes},
        )
        return capacity_of(ComputeOptions(device="cuda"), free)

    def node_bytes(self, spec: RunSpec) -> int:
        """Returns the RAM that a node takes apart from what it offloads."""
        return self.capacity.estimate(spec, AMPERE).host_bytes

    def spare_ram_bytes(self, spec: RunSpec) -> int:
        return self.capacity.free.host_bytes - self.node_bytes(spec)

    def fit(self, spec: RunSpec) -> Fit:
        device = replace(card(self.card_gib), host_bytes=self.spare_ram_bytes(spec))
        return plan_fit(spec, device, Preferences())

    def longest_context(self, spec: RunSpec, needs_spare: bool = False) -> int:
        def is_too_long(length: int) -> bool:
            sized = with_length(spec, length)
            fit = self.fit(sized)
            free_bytes = card(self.card_gib).free_bytes
            if needs_spare and not leaves_spare(learner_bytes(sized, fit, AMPERE), free_bytes):
                return True
            return bool(fit.num_streamed_layers or self.capacity.shortage(sized))

        return bisect_left(range(1, config_sizes(spec).num_positions + 1), True, key=is_too_long)

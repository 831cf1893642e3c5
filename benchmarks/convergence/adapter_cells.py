"""The cells of `benchmarks.worth` in which members at home fine-tune with LoRA.

A Llama of 0.12 M that was pretrained on the Bible learns GSM8K, with the default adapter. A step of
the default batch takes a second. Each byte of a payload weighs as much as it would for rank 8 on a
model of 8 B, and the nodes plan for that size. The first peer is at home too.
"""

from dataclasses import dataclass

REAL_VALUES = 21_000_000
"""The size of the adapter that the links carry."""
BATCH_SIZE, STEP_S = 4, 1.0
LEARNING_RATE = 5e-3
"""The spec's rate in every cell. It suits one machine with the default batch."""


@dataclass(frozen=True)
class AdapterCell:
    """The members have the time in which the fastest makes `steps` steps."""

    speeds: tuple[float, ...] = (1.0,) * 4
    uplink_mbit_s: float = 20.0
    steps: int = 600
    is_relayed: bool = False
    """Whether all traffic between members passes through the first peer."""


@dataclass(frozen=True)
class Alone:
    """The settings of one machine that trains without a swarm."""

    batch_size: int
    learning_rate: float
    betas: tuple[float, float] = (0.9, 0.95)


ADAPTER_CELLS = {
    "lora-4-at-20": AdapterCell(),
    "lora-4-at-5": AdapterCell(uplink_mbit_s=5),
    "lora-8-at-20": AdapterCell(speeds=(1.0,) * 8),
    "lora-short": AdapterCell(steps=150),
    "lora-4-at-340": AdapterCell(uplink_mbit_s=340),
    "lora-unequal": AdapterCell(speeds=(1.0, 0.5, 0.25, 0.25)),
    "lora-relayed": AdapterCell(is_relayed=True),
}

ALONE = {
    150: Alone(1, 5e-3, (0.8, 0.95)),
    300: Alone(1, 4e-3, (0.8, 0.95)),
    600: Alone(1, 2.5e-3, (0.9, 0.99)),
    1200: Alone(1, 2e-3, (0.9, 0.99)),
    2400: Alone(4, 5e-3),
}
"""By its time in steps of the default batch. Each is the best of three to twelve settings of batch,
rate and betas on seed 0. A smaller batch takes less time in proportion, which favours it."""

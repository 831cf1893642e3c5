"""The cells of `benchmarks.worth` in which members at home fine-tune with LoRA.

A Llama of 0.12 M that was pretrained on the Bible learns GSM8K, with the default adapter. A step of
the default batch takes a second, or six, as estimated for QLoRA at 8 B on a mid-range GPU. Each
byte of a payload weighs as much as it would for rank 8 on a model of 8 B, and the nodes plan for
that size. Merges take the processor time of that size. The bootstrap peer is at home too.
"""

from dataclasses import dataclass, replace

from benchmarks.harness.convergence.adapter_cell import AdapterCell

LEARNING_RATE = 5e-3
"""The spec's rate in every cell. It suits one machine with the default batch."""


@dataclass(frozen=True)
class Alone:
    """The settings of one machine that trains without a swarm."""

    batch_size: int
    learning_rate: float
    betas: tuple[float, float] = (0.9, 0.95)


_UNEQUAL = (1.0, 0.5, 0.25, 0.25)
_QLORA = AdapterCell(steps=150, slowness=6)
ADAPTER_CELLS = {
    "qlora-4": _QLORA,
    "qlora-unequal": replace(_QLORA, speeds=_UNEQUAL),
    "qlora-8": replace(_QLORA, speeds=(1.0,) * 8),
    "qlora-16": replace(_QLORA, speeds=(1.0,) * 16),
    "qlora-club": replace(
        _QLORA,
        speeds=(1.0, 1.0, 0.6, 0.6, 0.4, 0.4, 0.3, 0.3, 0.2, 0.2, 0.1, 0.1),
        uplinks_mbit_s=(20, 40, 10, 20, 10, 40, 5, 20, 10, 5, 20, 10),
    ),
    "lora-unequal": AdapterCell(speeds=_UNEQUAL),
    "lora-unequal-relayed": AdapterCell(speeds=_UNEQUAL, is_relayed=True),
    "lora-pair": AdapterCell(speeds=(1.0, 0.5)),
    "qlora-mixed": replace(
        _QLORA,
        speeds=(1.0, 0.75, 0.5, 0.25),
        uplinks_mbit_s=(20, 40, 10, 5),
        late=(0, 0, 0.1, 0.3),
        is_relayed=True,
    ),
    "qlora-churn": replace(_QLORA, away=(0.05, 0.2, 0.4, 0.55)),
    "qlora-straggler": replace(_QLORA, speeds=(*_UNEQUAL, 0.05)),
    "qlora-4-overhead": replace(_QLORA, overhead=0.1),
    "qlora-unequal-overhead": replace(_QLORA, speeds=_UNEQUAL, overhead=0.1),
    "qlora-paced": replace(_QLORA, settings={"sync.pacing": "calibrated", "sync.slack_steps": 4}),
    "qlora-gossip": replace(_QLORA, settings={"sync.strategy": "gossip"}),
    "qlora-no-grace": replace(_QLORA, has_grace=False),
    "lora-charged": AdapterCell(steps=300, slowness=2),
    "lora-free": AdapterCell(steps=300, slowness=2, has_free_merges=True),
    "lora-4-at-20": AdapterCell(),
    "lora-4-at-5": AdapterCell(uplink_mbit_s=5),
    "lora-8-at-20": AdapterCell(speeds=(1.0,) * 8),
    "lora-short": AdapterCell(steps=150),
    "lora-4-at-340": AdapterCell(uplink_mbit_s=340),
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

ALONE_IN_PAIRS = {150: Alone(2, 7e-3, (0.8, 0.95)), 600: Alone(2, 4e-3, (0.8, 0.95))}
"""The same with a batch of 2, which may be faster where a pass has a fixed cost."""

"""Settings that suit a pretrained model, as `p2pdiloco new --model` writes them.

The defaults of the spec are for training a small model from scratch, and they never change, since
signed runs rely on them. These come from `benchmarks.finetuning`: see docs/measurements.md.
"""

from p2pdiloco.spec import AdapterSpec, DataSpec, InnerSpec, ModelSpec, OuterSpec, RunSpec, SyncSpec

LORA_LEARNING_RATE = 2e-3
FULL_LEARNING_RATE = 1e-4

LORA_SYNC = SyncSpec(inner_steps=12, overlap_steps=6, merge="mean")
"""The mean averages out the noise of small batches, where RDA would restore its length."""
FULL_SYNC = SyncSpec(inner_steps=96, overlap_steps=16)

SEQUENCE_LENGTH = 1024
"""Most chats fit, and even GPT-2 knows that many positions."""


def fine_tuning(
    name: str,
    checkpoint: str,
    data: DataSpec,
    adapter: AdapterSpec | None,
    sequence_length: int = SEQUENCE_LENGTH,
) -> RunSpec:
    """A draft that fine-tunes the checkpoint on the data."""
    return RunSpec(
        name=name,
        model=ModelSpec(checkpoint=checkpoint),
        adapter=adapter,
        data=data.model_copy(update={"sequence_length": sequence_length}),
        inner=InnerSpec(learning_rate=_learning_rate(adapter), weight_decay=0.0, warmup_steps=5),
        outer=OuterSpec(learning_rate=1.0, momentum=0.0),
        sync=LORA_SYNC if adapter else FULL_SYNC,
    )


def learning_rate_warning(spec: RunSpec) -> str | None:
    """A sentence if the spec's learning rate is likely to make its pretrained model worse."""
    usual = _learning_rate(spec.adapter)
    if spec.model.checkpoint is None or spec.inner.learning_rate < 5 * usual:
        return None
    return (
        f"inner.learning_rate {spec.inner.learning_rate:g} is likely to make a pretrained model "
        f"worse; `p2pdiloco new --model` writes {usual:g}"
    )


def _learning_rate(adapter: AdapterSpec | None) -> float:
    return LORA_LEARNING_RATE if adapter else FULL_LEARNING_RATE

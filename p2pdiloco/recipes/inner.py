"""The inner optimizer and learning rates that a new run starts with. It imports no torch.

docs/optimizers.md says what was measured, and what is extrapolated.
"""

from collections.abc import Mapping
from typing import Any

from p2pdiloco.spec import DataSpec, InnerSpec, ModelSpec

MUON_TOKENS_PER_WIDTH = 2
"""For each parameter, Muon's work grows with the width, and the gradient's with the tokens. At this
ratio Muon doubles the time of a step on a CPU, and needs about half as many."""
MUON_LEARNING_RATE = 0.02

SCALED_MUON = {
    "muon_learning_rate": 0.012,
    "muon_momentum": 0.9,
    "betas": (0.9, 0.99),
    "weight_decay": 0.03,
}
"""For one machine and a rate that decays, in a run that scales its settings."""
SCALED_ADAM_FACTOR = 2.5
"""In such a run, AdamW's rate beside Muon is this much higher. It has no hidden matrix to train."""

_ADAM_RATE_TIMES_WIDTH = 1.2e-3 * 128
_ADAM_RATE_MIN, _ADAM_RATE_MAX = 2e-4, 3e-3

_PRESET_WIDTHS = {"tiny": 128, "small": 384, "tiny-moe": 128}
_WIDTH_KEYS = ("hidden_size", "n_embd", "d_model")
_USUAL_WIDTH = 768
"""This is assumed where a config leaves the width to its architecture's default."""


def pretraining(
    model: ModelSpec, data: DataSpec, inner: InnerSpec, autoscales: bool = False
) -> dict[str, Any]:
    """The recommended keys of [inner] for a model that starts from random weights. An optimizer
    that `inner` names is kept."""
    width = width_of(model)
    rate = min(_ADAM_RATE_MAX, max(_ADAM_RATE_MIN, _ADAM_RATE_TIMES_WIDTH / width))
    muon_pays = inner.batch_size * data.sequence_length >= MUON_TOKENS_PER_WIDTH * width
    best = "muon" if muon_pays else "adamw"
    optimizer = inner.optimizer if "optimizer" in inner.model_fields_set else best
    keys: dict[str, Any] = {"optimizer": optimizer}
    if optimizer == "muon":
        keys |= SCALED_MUON if autoscales else {"muon_learning_rate": MUON_LEARNING_RATE}
        rate *= SCALED_ADAM_FACTOR if autoscales else 1.0
    return keys | {"learning_rate": float(f"{rate:.2g}")}


def width_of(model: ModelSpec) -> int:
    """The size of the model's hidden states."""
    if model.preset:
        return _PRESET_WIDTHS[model.preset]
    return width_in(model.config or {}) or _USUAL_WIDTH


def width_in(config: Mapping[str, object]) -> int | None:
    """The width that a config of transformers names; for a composite model, that of its text."""
    text = config.get("text_config")
    widths = map((text if isinstance(text, Mapping) else config).get, _WIDTH_KEYS)
    return next((each for each in widths if isinstance(each, int) and each > 0), None)

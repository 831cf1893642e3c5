"""The inner optimizer and learning rates that suit a model's width.

docs/internals/training.md explains them under "Learning rates".
"""

from collections.abc import Mapping
from typing import Any

from p2pdiloco.spec import ModelSpec

MUON_TOKENS_PER_WIDTH = 2
"""The fewest tokens in a step, as a multiple of the model's width, at which Muon is chosen.

Muon's work for each parameter grows with the width, and the gradient's work grows with the tokens.
At this ratio, Muon doubles the time of a step on a CPU, and needs about half as many steps.
"""

LORA_LEARNING_RATE = 2e-3
FULL_LEARNING_RATE = 1e-4
RL_LORA_LEARNING_RATE = 5e-4
RL_FULL_LEARNING_RATE = 1e-5
TUNED_WIDTH = 576
"""The width at which the learning rates above are tuned. They fall in proportion beyond it.

At 4096, the width of models of 7 to 8 B, that gives the usual 2.8e-4 and 1.4e-5, and in RL 7e-5 and
1.4e-6.
"""

_ADAM_RATE_TIMES_WIDTH = 1.2e-3 * 128
_ADAM_RATE_MIN = 2e-4
_ADAM_RATE_MAX = 3e-3
_ADAM_FACTOR_BESIDE_MUON = 2.5
"""The factor on AdamW's learning rate when Muon trains the hidden matrices in its place."""

_PRESET_WIDTHS = {"tiny": 128, "small": 384, "tiny-moe": 128}
_WIDTH_KEYS = ("hidden_size", "n_embd", "d_model")
_USUAL_WIDTH = 768
"""The width that is assumed if a config leaves it to the architecture's default."""


def best_optimizer(width: int, step_tokens: int) -> str:
    """Returns the optimizer with which a new language model learns most per second."""
    return "muon" if step_tokens >= MUON_TOKENS_PER_WIDTH * width else "adamw"


def optimizer_settings(optimizer: str, width: int) -> dict[str, Any]:
    """Returns the settings with which this optimizer trains a new language model.

    AdamW's rate is inversely proportional to the width. That rule is extrapolated from short runs
    of the presets `tiny` and `small`.
    """
    rate = min(_ADAM_RATE_MAX, max(_ADAM_RATE_MIN, _ADAM_RATE_TIMES_WIDTH / width))
    is_muon = optimizer == "muon"
    return {
        "inner.optimizer": optimizer,
        "inner.learning_rate": _rounded(rate * _ADAM_FACTOR_BESIDE_MUON if is_muon else rate),
        "inner.betas": (0.9, 0.99) if is_muon else (0.9, 0.95),
        "inner.weight_decay": 0.03 if is_muon else 0.1,
    }


def fine_tuning_rate(width: int | None, *, has_adapter: bool) -> float:
    """Returns the learning rate for a pretrained model. An unknown width counts as small."""
    return _for_width(LORA_LEARNING_RATE if has_adapter else FULL_LEARNING_RATE, width)


def rl_rate(width: int | None, *, has_adapter: bool) -> float:
    """Works like `fine_tuning_rate`, for a pretrained model that learns from rewards."""
    return _for_width(RL_LORA_LEARNING_RATE if has_adapter else RL_FULL_LEARNING_RATE, width)


def width_of(model: ModelSpec) -> int:
    """Returns the size of a new language model's hidden states."""
    if model.preset:
        return _PRESET_WIDTHS[model.preset]
    return width_in(model.config or {}) or _USUAL_WIDTH


def width_in(config: Mapping[str, object]) -> int | None:
    """Returns the width that a config names; for a composite model, that of its text model."""
    text_config = config.get("text_config")
    if isinstance(text_config, Mapping):
        config = text_config
    for key in _WIDTH_KEYS:
        width = config.get(key)
        if isinstance(width, int) and width > 0:
            return width
    return None


def _for_width(tuned_rate: float, width: int | None) -> float:
    return _rounded(tuned_rate * TUNED_WIDTH / max(TUNED_WIDTH, width or 0))


def _rounded(rate: float) -> float:
    return float(f"{rate:.2g}")

"""The tables [model] and [adapter] of the run spec."""

from typing import Literal, Self

from pydantic import Field, model_validator

from p2pdiloco.registry import Preset
from p2pdiloco.spec.section import ModelConfig, Section, Share

VISION_PRESETS: tuple[Preset, ...] = ("tiny-vit", "tiny-resnet")


class ModelSpec(Section):
    """The model: set exactly one of these keys."""

    preset: Preset | None = None
    """A new model. `tiny` (1.02 M parameters) and `small` (10.7 M) are Llamas over 256 byte tokens,
    `tiny-moe` is a mixture of experts, and `tiny-vit` and `tiny-resnet` classify images."""
    config: ModelConfig | None = None
    """The content of a transformers config.json, with its `model_type`."""
    checkpoint: str | None = None
    """A directory in Hugging Face format, or a name on the hub: the pretrained model."""
    module: str | None = None
    """The first weights of a model that each member builds and trains in a script of its own;
    `p2pdiloco.new_run` writes the file (docs/how-to/attach.md)."""

    @model_validator(mode="after")
    def _exactly_one(self) -> Self:
        given = [name for name, value in self if value is not None]
        if len(given) != 1:
            got = " and ".join(given) or "none"
            raise ValueError(f"set exactly one of preset, config, checkpoint, module; got {got}")
        if self.config is not None and not isinstance(self.config.get("model_type"), str):
            raise ValueError('a config needs its model_type, for example model_type = "llama"')
        return self


class AdapterSpec(Section):
    """LoRA (arXiv 2106.09685): the checkpoint is frozen; only the adapter is trained and sent."""

    kind: Literal["lora"] = "lora"
    """The kind of adapter."""
    rank: int = Field(default=8, ge=1, le=1024)
    """The rank of each update. The size of a payload grows in proportion to it."""
    alpha: float = Field(default=16.0, gt=0)
    """The adapter's output is scaled by alpha / rank."""
    dropout: Share = 0.0
    """The probability of dropout on the adapter's input."""
    targets: tuple[str, ...] = ()
    """Names of the layers to adapt, such as "q_proj". Left out: all linear layers but the head."""
    freeze_a: bool = False
    """Train only the B matrices, whose mean is exact: for many members, or unlike data."""
    start: str | None = None
    """An earlier LoRA adapter of this rank to resume from: a folder, or a name on the hub."""

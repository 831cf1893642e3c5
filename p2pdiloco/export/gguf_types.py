"""Says which runs can be exported as GGUF, in which types, and how large the file is.

The command line reads this module, so it imports neither torch, the package `gguf`, nor the spec.
"""

from dataclasses import dataclass
from typing import TYPE_CHECKING

from p2pdiloco.errors import NotConvertibleError

if TYPE_CHECKING:
    from p2pdiloco.spec import RunSpec

DEFAULT_GGUF_TYPE = "f16"


ARCHITECTURES = {
    "llama": "LLAMA",
    "mistral": "LLAMA",
    "qwen2": "QWEN2",
    "qwen3": "QWEN3",
    "qwen3_moe": "QWEN3MOE",
    "gemma3_text": "GEMMA3",
    "gpt2": "GPT2",
}
"""The name of each architecture in `gguf.MODEL_ARCH`, by the type of the text model.

`gguf_file.py` writes these itself. llama.cpp's converter takes all others.
"""


@dataclass(frozen=True, slots=True)
class GgufType:
    """Says how a GGUF file stores a model's matrices."""

    bits: float
    """The bits that a weight takes in this type, including its share of its block's scale."""
    head_type: str
    """The type of the head, whose errors go straight into the logits. An embedding that is also
    the head has this type too."""
    head_bits: float


GGUF_TYPES = {
    "f16": GgufType(bits=16, head_type="f16", head_bits=16),
    "q8_0": GgufType(bits=8.5, head_type="q8_0", head_bits=8.5),
    "q5_0": GgufType(bits=5.5, head_type="q5_1", head_bits=6),
    "q4_0": GgufType(bits=4.5, head_type="q8_0", head_bits=8.5),
}
"""The types under llama.cpp's names, from the most accurate to the smallest."""


def estimated_bytes(kind: str, num_parameters: int, num_head_parameters: int) -> int:
    """Returns the approximate size of a GGUF file of the type `kind`.

    The vocabulary, and the few tensors that keep a larger type, add some megabytes to it.

    Args:
        num_parameters: All parameters of the text model, with a tied head counted once.
        num_head_parameters: The size of the vocabulary times the width, even if the head is tied.
    """
    chosen = GGUF_TYPES[kind]
    head_bits = num_head_parameters * chosen.head_bits
    other_bits = (num_parameters - num_head_parameters) * chosen.bits
    return round((head_bits + other_bits) / 8)


def why_no_gguf(spec: RunSpec) -> str | None:
    """Returns why `--gguf` is refused for this kind of run, or None if it is accepted."""
    if not spec.traits.has_sequences:
        return "--gguf is for language models, but this run trains an image classifier"
    if spec.traits.takes_pictures:
        return (
            "--gguf is not for a run with pictures, because the file would lack the model's "
            "encoder of pictures; the export is for transformers, peft and `p2pdiloco sample`"
        )
    return None


def require_architecture(model_type: str) -> None:
    """Raises NotConvertibleError unless `gguf_file` can write this type of model."""
    if model_type not in ARCHITECTURES:
        raise NotConvertibleError(f"its architecture is {model_type}")

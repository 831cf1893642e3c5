"""Lists the types that `--gguf` takes, and estimates the size of a file.

The command line reads this module, so it imports neither torch nor the package `gguf`.
"""

from dataclasses import dataclass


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
"""The types under llama.cpp's names, from the most accurate to the smallest.

In `benchmarks.finetuning.gguf_accuracy`, q4_0 costs a model of 135 M parameters about one point of
accuracy beside Q4_K_M, and q5_0 half a point.
"""

DEFAULT_GGUF_TYPE = "f16"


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

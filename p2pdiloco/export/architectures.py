"""Says which runs can be exported as GGUF, and which architectures `gguf_file` writes itself.

llama.cpp's converter takes all other architectures.
"""

from p2pdiloco.errors import NotConvertibleError
from p2pdiloco.spec import RunSpec

ARCHITECTURES = {
    "llama": "LLAMA",
    "mistral": "LLAMA",
    "qwen2": "QWEN2",
    "qwen3": "QWEN3",
    "qwen3_moe": "QWEN3MOE",
    "gemma3_text": "GEMMA3",
    "gpt2": "GPT2",
}
"""The name of each architecture in `gguf.MODEL_ARCH`, by the type of the text model."""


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

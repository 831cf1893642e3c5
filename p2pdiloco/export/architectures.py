"""The architectures that `gguf_file` writes itself. llama.cpp's converter takes all others."""

from p2pdiloco.errors import NotConvertibleError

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


def require_architecture(model_type: str) -> None:
    """Raises NotConvertibleError unless `gguf_file` can write this type of model."""
    if model_type not in ARCHITECTURES:
        raise NotConvertibleError(f"its architecture is {model_type}")

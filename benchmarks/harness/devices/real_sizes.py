"""Checkpoints with the sizes of public models. Their files are sparse, and hold only zeros."""

import json
from pathlib import Path
from typing import Any

from transformers import AutoConfig

from p2pdiloco.models.skeleton import meta_model

SHAPE = {
    "vocab_size": 128_256,
    "hidden_size": 4096,
    "intermediate_size": 14_336,
    "num_attention_heads": 32,
    "num_key_value_heads": 8,
    "max_position_embeddings": 131_072,
    "tie_word_embeddings": False,
}
"""The sizes of Llama 3.1 8B."""

_QWEN = {"model_type": "qwen3", "vocab_size": 151_936, "hidden_size": 5120, "head_dim": 128}
_QWEN3_8B = {**_QWEN, "hidden_size": 4096, "intermediate_size": 12_288, "num_hidden_layers": 36}
_QWEN3_4B = {"hidden_size": 2560, "intermediate_size": 9728, "tie_word_embeddings": True}

MODELS: dict[str, tuple[int, dict[str, Any]]] = {
    "Qwen3.5-4B": (
        8,
        {
            "model_type": "qwen3_5_text",
            "hidden_size": 2560,
            "intermediate_size": 9216,
            "tie_word_embeddings": True,
        },
    ),
    "Gemma-4-E4B": (
        8,
        {
            "model_type": "gemma4_text",
            "hidden_size": 2560,
            "intermediate_size": 10_240,
            "num_hidden_layers": 42,
            "num_key_value_heads": 2,
            "num_kv_shared_layers": 18,
            "final_logit_softcapping": 30.0,
        },
    ),
    "Llama-3.1-8B": (8, {"model_type": "llama", **SHAPE}),
    "Qwen3-4B": (8, {**SHAPE, **_QWEN3_8B, **_QWEN3_4B}),
    "Qwen3-8B": (8, {**SHAPE, **_QWEN3_8B}),
    "gpt-oss-20b": (
        16,
        {"model_type": "gpt_oss", "num_hidden_layers": 24, "num_local_experts": 32},
    ),
    "Qwen3-30B-A3B": (24, {"model_type": "qwen3_moe", "num_hidden_layers": 48, "head_dim": 128}),
}
"""The card in GiB, and where the config differs from transformers' defaults."""


LLAMA = "Llama-3.1-8B"
CHANGES: dict[str, dict[str, Any]] = {
    LLAMA: {},
    "Qwen3-8B": _QWEN3_8B,
    "Qwen3-14B": {
        **_QWEN,
        "intermediate_size": 17_408,
        "num_attention_heads": 40,
        "num_hidden_layers": 40,
    },
    "Qwen3-32B": {
        **_QWEN,
        "intermediate_size": 25_600,
        "num_attention_heads": 64,
        "num_hidden_layers": 64,
    },
}
"""Where each config differs from that of Llama 3.1 8B."""


def write_zeros(folder: Path, name: str, **changes: int) -> Path:
    """Writes a file for each tensor: the header of safetensors, and a hole."""
    config, files = AutoConfig.for_model(**MODELS[name][1] | changes, dtype="bfloat16"), {}
    config.save_pretrained(folder)
    tensors = meta_model(config).state_dict()
    if config.tie_word_embeddings:
        del tensors["lm_head.weight"]
    for index, (key, tensor) in enumerate(tensors.items()):
        entry = {"dtype": "BF16", "shape": tensor.shape, "data_offsets": [0, 2 * tensor.numel()]}
        header = json.dumps({key: entry}).encode().ljust(504)
        files[key] = f"model-{index}.safetensors"
        with (folder / files[key]).open("wb") as file:
            file.write(len(header).to_bytes(8, "little") + header)
            file.truncate(file.tell() + 2 * tensor.numel())
    listing = {"metadata": {}, "weight_map": files}
    (folder / "model.safetensors.index.json").write_text(json.dumps(listing))
    return folder

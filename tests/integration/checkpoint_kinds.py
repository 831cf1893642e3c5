"""Small random models of the kinds that people name: with towers, experts or state spaces."""

import torch
from tiny_checkpoint import SIZES
from transformers import AutoConfig, AutoModelForMultimodalLM, PreTrainedModel

_TEXT = SIZES | {"head_dim": 32, "bos_token_id": None, "eos_token_id": 0, "pad_token_id": None}
_VIT = {
    "hidden_size": 32,
    "intermediate_size": 32,
    "num_hidden_layers": 1,
    "num_attention_heads": 2,
    "image_size": 28,
    "patch_size": 14,
}
_QWEN_VIT = {"depth": 1, "hidden_size": 32, "intermediate_size": 32, "num_heads": 2}
_MROPE = {"rope_parameters": {"rope_type": "default", "mrope_section": [6, 5, 5]}}
_HYBRID = {
    "layer_types": ["linear_attention", "full_attention"],
    "linear_key_head_dim": 16,
    "linear_value_head_dim": 16,
    "linear_num_key_heads": 2,
    "linear_num_value_heads": 2,
}
_EXPERTS = {"num_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 32}
_INDEXED = {"hc_lowrank": 8, "indexer_n_heads": 2, "indexer_head_dim": 32, "indexer_budget": 8}
_NGRAMS = {"ple_layer_ids": [1], "ngram_vocab_size_base": 500, "split_ngram_parts": 16}
_MAMBA_2 = {"mamba_n_heads": 4, "mamba_d_state": 8, "mamba_chunk_size": 16}

WITH_TOWERS: dict[str, tuple[dict, dict]] = {
    "gemma3": ({}, _VIT),
    "gemma4": (
        {"vocab_size_per_layer_input": 320, "hidden_size_per_layer_input": 8, "pad_token_id": 0},
        _VIT | {"num_key_value_heads": 2, "head_dim": 16, "position_embedding_size": 16},
    ),
    "mistral3": ({"model_type": "mistral"}, _VIT | {"model_type": "pixtral", "head_dim": 16}),
    "qwen3_vl": (_MROPE, _QWEN_VIT),
    "qwen3_vl_moe": (_MROPE | _EXPERTS, _QWEN_VIT),
    "qwen3_5": (_HYBRID, _QWEN_VIT),
    "qwen4": (_HYBRID | _INDEXED, _QWEN_VIT),
    "qwen4_moe": (
        _HYBRID | _INDEXED | _EXPERTS | _NGRAMS | {"shared_expert_intermediate_size": 32},
        _QWEN_VIT,
    ),
    "llama4": (
        {"num_local_experts": 2, "intermediate_size_mlp": 64},
        _VIT | {"vision_output_dim": 32, "projector_input_dim": 32, "projector_output_dim": 32},
    ),
}
"""The options of the text model and of the tower."""

TEXT_MODELS: dict[str, dict] = {
    "gpt2": {},
    "phi3": {},
    "falcon": {},
    "mamba": {},
    "falcon_h1": _MAMBA_2 | {"mamba_d_ssm": 128},
    "bamba": _MAMBA_2 | {"attn_layer_indices": [1]},
    "qwen3_moe": _EXPERTS,
    "gpt_oss": {"num_local_experts": 4, "num_experts_per_tok": 2, "head_dim": 32},
    "lfm3": {
        "layer_types": ["conv", "sliding_attention"],
        "sliding_window": 4,
        "head_dim": 32,
    },
    "phimoe": {"num_local_experts": 4},
}
"""Options for `tiny_model`."""


def model_with_tower(model_type: str) -> PreTrainedModel:
    text, vision = WITH_TOWERS[model_type]
    config = AutoConfig.for_model(model_type, text_config=_TEXT | text, vision_config=dict(vision))
    torch.manual_seed(0)
    return AutoModelForMultimodalLM.from_config(config)

"""The families of language models that are tested, each as a tiny model with its kinds of layer.

The manual's table is generated from this one.
"""

from copy import deepcopy
from dataclasses import dataclass, field
from typing import Any

import torch
from transformers import AutoConfig, AutoModelForCausalLM, PreTrainedModel

SIZES = {
    "vocab_size": 320,
    "hidden_size": 64,
    "intermediate_size": 192,
    "num_hidden_layers": 4,
    "num_attention_heads": 2,
    "num_key_value_heads": 1,
    "head_dim": 32,
    "max_position_embeddings": 4096,
    "pad_token_id": 0,
    "bos_token_id": 1,
    "eos_token_id": 2,
}
_WINDOWS = {"sliding_window": 128, "layer_types": ["sliding_attention", "full_attention"] * 2}
_DELTA_RULE = {
    "linear_num_key_heads": 1,
    "linear_num_value_heads": 2,
    "linear_key_head_dim": 32,
    "linear_value_head_dim": 32,
}
_QWEN4 = {
    **_DELTA_RULE,
    "hc_lowrank": 16,
    "indexer_n_heads": 2,
    "indexer_head_dim": 32,
    "indexer_budget": 16,
}
_EXPERTS = {"num_experts": 8, "num_experts_per_tok": 2, "moe_intermediate_size": 64}


@dataclass(frozen=True, slots=True)
class Family:
    name: str
    model_type: str
    settings: dict[str, Any] = field(default_factory=dict)
    packs: bool = True
    """Whether short chats share a row, and their common prefix."""
    fuses_attention: bool = True
    """Whether transformers can compute its attention without a matrix of weights."""

    def model(self, **changes: Any) -> PreTrainedModel:
        """Returns the tiny model in training mode, with the same random weights each time."""
        config = AutoConfig.for_model(self.model_type, **deepcopy(SIZES | self.settings | changes))
        with torch.random.fork_rng(devices=[]):
            torch.manual_seed(0)
            return AutoModelForCausalLM.from_config(config).train()


FAMILIES = {
    family.model_type: family
    for family in (
        Family("Llama", "llama"),
        Family("Qwen3", "qwen3"),
        Family("Qwen3 with experts", "qwen3_moe", _EXPERTS),
        Family("Qwen3.5", "qwen3_5_text", _DELTA_RULE, packs=False),
        Family("Qwen4", "qwen4_text", _QWEN4, packs=False),
        Family(
            "Qwen4 with experts",
            "qwen4_moe_text",
            {
                **_QWEN4,
                **_EXPERTS,
                "shared_expert_intermediate_size": 64,
                "ple_layer_ids": [2],
                "heads_per_ngram": 2,
                "ngram_vocab_size_base": 1000,
                "split_ngram_parts": 4,
            },
            packs=False,
        ),
        Family("Gemma 2", "gemma2", _WINDOWS, fuses_attention=False),
        Family("Gemma 3", "gemma3_text", _WINDOWS),
        Family(
            "Gemma 4",
            "gemma4_text",
            {
                **_WINDOWS,
                "global_head_dim": 64,
                "num_kv_shared_layers": 2,
                "vocab_size_per_layer_input": SIZES["vocab_size"],
                "hidden_size_per_layer_input": 64,
                "final_logit_softcapping": 30.0,
            },
        ),
        Family("Phi-3 and Phi-4", "phi3"),
        Family("Ministral 3", "ministral3", {"max_position_embeddings": 262_144}),
        Family("LFM2", "lfm2", {"layer_types": ["conv", "full_attention"] * 2}, packs=False),
        Family(
            "LFM3",
            "lfm3",
            {
                "layer_types": ["conv", "sliding_attention", "conv", "full_attention"],
                "sliding_window": 128,
            },
            packs=False,
        ),
        Family(
            "Granite 4",
            "granitemoehybrid",
            {
                "layer_types": ["mamba", "mamba", "attention", "mamba"],
                "mamba_n_heads": 4,
                "mamba_d_state": 16,
                "shared_intermediate_size": 128,
                "intermediate_size": 64,
                "num_local_experts": 4,
            },
            packs=False,
        ),
        Family(
            "gpt-oss",
            "gpt_oss",
            {
                "intermediate_size": 64,
                "num_local_experts": 8,
                "num_experts_per_tok": 2,
                "router_aux_loss_coef": 0.9,
                "max_position_embeddings": 131_072,
            },
            fuses_attention=False,
        ),
    )
}

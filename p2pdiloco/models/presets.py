"""Builds causal language models from presets, configs or checkpoints.

Trained tensors are float32: all weights, or those of an adapter (`adapters.py`).
"""

import json
from collections.abc import Collection, Mapping
from typing import Any

import torch
from huggingface_hub.errors import StrictDataclassError
from pydantic import JsonValue
from transformers import AutoConfig, AutoModelForCausalLM, PretrainedConfig

from p2pdiloco.errors import UserError, one_line
from p2pdiloco.models.checkpoint import (
    auto_class,
    load_checkpoint,
    load_config,
    objection_to_family,
)
from p2pdiloco.models.loader import load_model
from p2pdiloco.models.towers import drop_towers
from p2pdiloco.spec import ModelSpec

BYTE_VOCABULARY = 256

_PRESETS: Mapping[str, Mapping[str, JsonValue]] = {
    "tiny": {
        "model_type": "llama",
        "hidden_size": 128,
        "num_hidden_layers": 5,
        "num_attention_heads": 4,
        "intermediate_size": 344,
    },
    "small": {
        "model_type": "llama",
        "hidden_size": 384,
        "num_hidden_layers": 6,
        "num_attention_heads": 6,
        "intermediate_size": 1024,
    },
    "tiny-moe": {
        "model_type": "qwen3_moe",
        "hidden_size": 128,
        "num_hidden_layers": 5,
        "num_attention_heads": 4,
        "num_key_value_heads": 4,
        "num_experts": 8,
        "num_experts_per_tok": 2,
        "moe_intermediate_size": 176,
        "norm_topk_prob": True,
        "router_aux_loss_coef": 0.01,
    },
}
"""Byte-level models with tied embeddings. The Llamas have 1.02 and 10.7 million parameters. The
mixture of experts has 3.07 million, of which a token uses 1.04."""


_NOT_ARCHITECTURE = ("architectures", "dtype", "transformers_version", "_name_or_path")
"""The keys of a config.json that describe its file rather than the model."""


def build_model(spec: ModelSpec, seed: int, sequence_length: int) -> torch.nn.Module:
    """Builds the model with float32 weights on the CPU, in training mode.

    On one machine, new weights depend only on the seed, but they differ between instruction sets. A
    run's initial weights are therefore made once, and handed out as data. `sequence_length` is the
    trained length. A preset has no positions beyond it, because RoPE does not extrapolate.
    """
    config = build_config(spec, sequence_length)
    model: torch.nn.Module
    if spec.checkpoint is not None:
        model = load_checkpoint(spec.checkpoint)
        return model
    return _new_model(AutoModelForCausalLM, config, seed)


def build_as_checkpoint(
    table: Mapping[str, JsonValue], seed: int, trained: Collection[str]
) -> torch.nn.Module:
    """Rebuilds the owner's `load_checkpoint` model from its `config_table`, with random weights."""
    config = any_config(table)
    model = _new_model(auto_class(config), config, seed)
    drop_towers(model, trained)
    return model


def build_config(spec: ModelSpec, sequence_length: int) -> PretrainedConfig:
    """Returns the transformers configuration of a preset, a `config` table or a checkpoint."""
    if spec.preset is None:
        if spec.config:
            config = _config_from_table(spec.config)
        else:
            config = load_config(str(spec.checkpoint))
        _check_positions(config, sequence_length)
        return config
    shared = {
        "vocab_size": BYTE_VOCABULARY,
        "max_position_embeddings": sequence_length,
        "tie_word_embeddings": True,
        "bos_token_id": None,
        "eos_token_id": None,
    }
    return _config_from_table({**shared, **_PRESETS[spec.preset]})


def config_table(model: torch.nn.Module) -> dict[str, JsonValue]:
    """Returns the model's configuration as `ModelSpec.config` takes it."""
    table = json.loads(model.config.to_json_string(use_diff=True))  # type: ignore[union-attr, operator]
    return {name: value for name, value in table.items() if name not in _NOT_ARCHITECTURE}


def has_adapter(model: torch.nn.Module) -> bool:
    return hasattr(model, "peft_config")


def cast(model: torch.nn.Module, dtype: torch.dtype) -> None:
    """Casts the weights in place, including those of an adapter.

    A weight that is quantized or already has this type is not copied. Buffers, such as RoPE's
    frequencies, keep their precision.
    """
    for parameter in model.parameters():
        if parameter.is_floating_point():
            parameter.data = parameter.data.to(dtype)


def trained_parameters(model: torch.nn.Module) -> dict[str, torch.nn.Parameter]:
    """Returns the tensors that make up the fragments: an adapter's trained ones, or else all."""
    return {
        name: p for name, p in model.named_parameters() if p.requires_grad or not has_adapter(model)
    }


def parameter_shapes(model: torch.nn.Module) -> dict[str, tuple[int, ...]]:
    """Returns each trained tensor's shape. Tied tensors appear once, under their first name."""
    return {name: tuple(parameter.shape) for name, parameter in trained_parameters(model).items()}


def num_parameters(model: torch.nn.Module) -> int:
    """Counts the trained scalars. Tied tensors count once."""
    return sum(parameter.numel() for parameter in trained_parameters(model).values())


def embedding_names(model: torch.nn.Module) -> frozenset[str]:
    """Returns the names of the trained tensors that have a row for each token or position.

    These are the embeddings, and the head if it is not tied. The rows of one token point the same
    way on all learners, so these tensors are merged by a plain mean.
    """
    tables = [module for module in model.modules() if isinstance(module, torch.nn.Embedding)]
    weights = [table.weight for table in tables] + _head_weights(model)
    return frozenset(
        name
        for name, parameter in trained_parameters(model).items()
        if any(parameter is weight for weight in weights)
    )


def _head_weights(model: torch.nn.Module) -> list[torch.nn.Parameter]:
    find_head = getattr(model, "get_output_embeddings", None)
    head = find_head() if find_head is not None else None
    return [] if head is None else [head.weight]


def _new_model(kind: Any, config: PretrainedConfig, seed: int) -> torch.nn.Module:
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(seed)
        model: torch.nn.Module = load_model(kind, config, dtype=torch.float32)
    return model.train()


def _config_from_table(table: Mapping[str, object]) -> PretrainedConfig:
    config = any_config(table)
    if type(config) not in AutoModelForCausalLM._model_mapping:
        raise UserError(
            f"model.config.model_type {table['model_type']!r} is no causal language model;"
            ' choose an architecture such as "llama"'
        )
    return config


def any_config(table: Mapping[str, object]) -> PretrainedConfig:
    """Builds the transformers configuration of any architecture from a table. Raises UserError."""
    options = PretrainedConfig._decode_special_floats(dict(table))
    model_type = options.pop("model_type", None)
    if not isinstance(model_type, str):
        raise UserError(
            "model.config needs model_type, the name of a transformers architecture such as"
            f' "llama" or "qwen3_moe"; got {model_type!r}'
        )
    try:
        return AutoConfig.for_model(model_type, **options)
    except (KeyError, ValueError, TypeError, StrictDataclassError) as error:
        objection = objection_to_family(table)
        reason = f"it {objection}" if objection else one_line(error)
        raise UserError(
            f"model.config does not describe a {model_type!r} model of transformers: {reason}"
        ) from error


def _check_positions(config: PretrainedConfig, sequence_length: int) -> None:
    positions = getattr(config.get_text_config(), "max_position_embeddings", None)
    if positions is not None and 0 < positions < sequence_length:
        raise UserError(
            f"data.sequence_length is {sequence_length}, but the model knows {positions} positions;"
            " shorten the sequences or raise max_position_embeddings"
        )

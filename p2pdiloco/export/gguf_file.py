"""Converts an exported language model to GGUF, for llama.cpp and Ollama.

The package `gguf` has the format, the names of the tensors and the quantizer, but converts no
models. This module converts the few architectures in `ARCHITECTURES`, each compared with llama.cpp
by `benchmarks.finetuning.gguf_families`.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import gguf
import torch
from gguf import GGMLQuantizationType, GGUFWriter
from safetensors.torch import load_file
from torch import Tensor
from transformers import (
    GenerationConfig,
    PretrainedConfig,
    PreTrainedModel,
    PreTrainedTokenizerBase,
)
from transformers.pytorch_utils import Conv1D

from p2pdiloco.data.records import Progress
from p2pdiloco.data.tokenizing.tokenizer import load_tokenizer
from p2pdiloco.errors import NotConvertibleError, UserError
from p2pdiloco.export import gguf_types
from p2pdiloco.export.gguf_tensors import EMBEDDING, HEAD, file_type, tensor_types, write_file
from p2pdiloco.export.gguf_vocabulary import add_vocabulary, compare_with_llama_cpp
from p2pdiloco.export.modelfile import adds_bos, end_tokens_of, rendered, write_modelfile
from p2pdiloco.export.settings import editing
from p2pdiloco.export.tensor_names import joined
from p2pdiloco.models.checkpoint import load_checkpoint, loading
from p2pdiloco.models.earlier import has_tokenizer
from p2pdiloco.models.loader import load_model
from p2pdiloco.models.run_model import BlocksOf, in_memory

TEXT_ALONE = "the GGUF file has the text model alone, without towers for images or sound"

ARCHITECTURES = {
    model_type: gguf.MODEL_ARCH[name] for model_type, name in gguf_types.ARCHITECTURES.items()
}
_CONFIGS = ("config.json", "adapter_config.json")
_TEST_CHAT_QUESTIONS = 2
"""The questions in the made-up chat on which our tokens are compared with llama.cpp's."""


def require_writable(config: PretrainedConfig, tokenizer: PreTrainedTokenizerBase) -> None:
    """Raises the errors that `write_gguf` would raise for this text model's config and
    tokenizer."""
    writer = GGUFWriter(None, config.model_type)
    _add_hyperparameters(writer, config)
    add_vocabulary(writer, tokenizer, config.vocab_size, (), adds_bos=False)


def write_gguf(
    source: Path,
    folder: Path,
    name: str,
    kind: str,
    merged: tuple[PreTrainedModel, BlocksOf] | None = None,
    progress: Progress = lambda *_: None,
    *,
    lineage: Mapping[str, Any] | None = None,
    system: str | None = None,
    context_tokens: int | None = None,
    texts: Sequence[str] = (),
    file_stem: str | None = None,
) -> list[str]:
    """Writes `name`-`kind`.gguf and the Modelfiles from the export in `source`. Returns warnings.

    Args:
        kind: One of `GGUF_TYPES`.
        merged: A model whose adapter is merged into its base, and the function that yields the
            values of its tensors. With it, `source` needs no weights.
        progress: Gets the bytes written and their total. It is first called with 0.
        lineage: The licence and the base model, under the keys of a model card.
        system: The system message for the Modelfiles.
        context_tokens: The context for the Modelfiles.
        texts: Samples on which our tokens are compared with llama.cpp's.
        file_stem: Replaces `name` in the file's name, but not in its content.
    """
    model, blocks_of = merged or (load_export(source), in_memory)
    tokenizer = load_tokenizer(str(source))
    config = model.config.get_text_config()
    path = folder / f"{file_stem or name}-{kind}.gguf"
    gguf_types.require_architecture(config.model_type)
    settings = GenerationConfig.from_pretrained(source) if merged else model.generation_config
    ends = end_tokens_of(tokenizer, settings)
    # The header lists every tensor's shape before any data. The meta device gives them for free.
    meta_tensors = _tensors(model, lambda tensor: [tensor.to("meta")])
    shapes = {key: joined(blocks).shape for key, blocks in meta_tensors}

    def write(types: Mapping[str, GGMLQuantizationType]) -> list[str]:
        """Writes the whole file, and returns the names of the tensors that overflow float16."""
        writer = GGUFWriter(path, gguf.MODEL_ARCH_NAMES[ARCHITECTURES[config.model_type]])
        writer.add_name(name)
        _add_lineage(writer, lineage or {})
        writer.add_file_type(file_type(kind))
        writer.add_quantization_version(gguf.GGML_QUANT_VERSION)
        _add_sampling(writer, settings)
        _add_hyperparameters(writer, config)
        add_vocabulary(writer, tokenizer, config.vocab_size, ends, adds_bos(tokenizer), texts)
        return write_file(writer, shapes, types, _tensors(model, blocks_of), progress)

    types = tensor_types(shapes, kind)
    overflowing = write(types)
    if overflowing:  # They need float32. That changes the header and all offsets, so start again.
        path.unlink()
        write(types | dict.fromkeys(overflowing, GGMLQuantizationType.F32))

    warnings = write_modelfile(path, tokenizer, settings, system, context_tokens, texts)
    chat = rendered(tokenizer, system, _TEST_CHAT_QUESTIONS) if tokenizer.chat_template else None
    warnings += compare_with_llama_cpp(tokenizer, [*texts, chat or ""])
    is_multimodal = config is not model.config  # Such a model nests the config of its text model.
    return [*warnings, TEXT_ALONE] if is_multimodal else warnings


def load_export(source: Path) -> PreTrainedModel:
    """Loads a whole model, or an adapter merged into its base.

    If the adapter's config names no `task_type`, one is written into that file.
    """
    if not (has_tokenizer(source) and any((source / name).exists() for name in _CONFIGS)):
        raise UserError(
            "--gguf needs a language model with its config and tokenizer, and this run lacks a "
            "part of that; export without --gguf, add the missing files, and give that folder to "
            "llama.cpp's convert_hf_to_gguf.py"
        )
    if not (source / "adapter_config.json").exists():
        return load_checkpoint(str(source))
    return _load_and_merge_adapter(source)


def _load_and_merge_adapter(source: Path) -> PreTrainedModel:
    """Loads an exported adapter with its base, and merges the two. May edit its config on disk."""
    import peft  # Importing takes a second, which other exports can save.

    with editing(source / "adapter_config.json") as config:
        is_guessed = not config.get("task_type")  # scripts often leave it out
        if is_guessed:
            config["task_type"] = "CAUSAL_LM"
    with loading(str(source)):
        model = load_model(
            peft.AutoPeftModelForCausalLM, source, dtype=torch.float32, use_safetensors=True
        )
    if is_guessed:
        stored = load_file(source / "adapter_model.safetensors").keys()
        if stored.isdisjoint(peft.get_peft_model_state_dict(model, save_embedding_layers=False)):
            raise UserError(
                "this run's adapter is not for a model that generates; leave out --gguf"
            )
    return model.merge_and_unload()


def _add_lineage(writer: GGUFWriter, lineage: Mapping[str, Any]) -> None:
    for key in ("license", "license_name", "license_link"):
        value = lineage.get(key)
        if value:
            text = ",".join(map(str, value)) if isinstance(value, list) else str(value)
            writer.add_string(f"general.{key.replace('_', '.')}", text)
    base = lineage.get("base_model")
    if base:
        writer.add_base_model_count(1)
        writer.add_base_model_name(0, base)
        writer.add_base_model_repo_url(0, f"https://huggingface.co/{base}")


def _add_sampling(writer: GGUFWriter, settings: GenerationConfig) -> None:
    """Adds the settings with which llama.cpp answers a request that has none of its own."""
    if settings.temperature is not None:
        writer.add_sampling_temp(settings.temperature)
    if settings.top_k is not None:
        writer.add_sampling_top_k(int(settings.top_k))
    if settings.top_p is not None:
        writer.add_sampling_top_p(settings.top_p)
    if settings.min_p is not None:
        writer.add_sampling_min_p(settings.min_p)


def _add_hyperparameters(writer: GGUFWriter, config: PretrainedConfig) -> None:
    """Adds the model's hyperparameters, and refuses settings that llama.cpp cannot reproduce."""
    length = config.max_position_embeddings
    model_type = config.model_type
    writer.add_block_count(config.num_hidden_layers)
    writer.add_embedding_length(config.hidden_size)
    writer.add_head_count(config.num_attention_heads)
    writer.add_vocab_size(config.vocab_size)
    if model_type == "gpt2":
        _require(config, activation_function="gelu_new", scale_attn_by_inverse_layer_idx=False)
        _require(config, scale_attn_weights=True)
        writer.add_context_length(length)
        writer.add_feed_forward_length(config.n_inner or 4 * config.hidden_size)
        writer.add_layer_norm_eps(config.layer_norm_epsilon)
        return
    writer.add_feed_forward_length(config.intermediate_size)
    writer.add_head_count_kv(config.num_key_value_heads)
    writer.add_key_length(_head_size(config))
    writer.add_value_length(_head_size(config))
    writer.add_rope_dimension_count(_head_size(config))
    writer.add_layer_norm_rms_eps(config.rms_norm_eps)
    _add_rope(writer, config)
    if model_type == "gemma3_text":
        _add_gemma(writer, config)
    else:
        _require(config, hidden_act="silu")
        # llama.cpp has no sliding window for these architectures, so its results are correct only
        # up to the length of the window.
        length = min(length, getattr(config, "sliding_window", None) or length)
    writer.add_context_length(length)
    if model_type == "qwen3_moe":
        _require(config, norm_topk_prob=True, decoder_sparse_step=1, mlp_only_layers=[])
        writer.add_expert_count(config.num_experts)
        writer.add_expert_used_count(config.num_experts_per_tok)
        writer.add_expert_feed_forward_length(config.moe_intermediate_size)


def _add_rope(writer: GGUFWriter, config: PretrainedConfig) -> None:
    rope = config.rope_parameters.get("full_attention", config.rope_parameters)
    rope_type = rope["rope_type"]
    writer.add_rope_freq_base(rope["rope_theta"])
    plain = {"rope_type", "type", "rope_theta", "factor", "original_max_position_embeddings"}
    # Llama 3's scaling needs no setting here, because `_tensors` writes it as a tensor.
    is_llama3 = rope_type == "llama3" and config.model_type == "llama"
    if rope_type in ("linear", "yarn") and rope.keys() <= plain:
        writer.add_rope_scaling_type(gguf.RopeScalingType(rope_type))
        writer.add_rope_scaling_factor(rope["factor"])
        if rope_type == "yarn":
            writer.add_rope_scaling_orig_ctx_len(rope["original_max_position_embeddings"])
    elif rope_type != "default" and not is_llama3:
        raise NotConvertibleError(f"its RoPE scaling is {rope}")


def _add_gemma(writer: GGUFWriter, config: PretrainedConfig) -> None:
    """Adds Gemma's settings. llama.cpp has its pattern of layers and attention scale built in."""
    num_layers = config.num_hidden_layers
    local_rope = config.rope_parameters["sliding_attention"]
    layers = ["sliding_attention" if (n + 1) % 6 else "full_attention" for n in range(num_layers)]
    # Gemma 3 27B scales attention by the width per head, and the other sizes by `head_dim`.
    # llama.cpp recognizes that model by its number of layers.
    is_27b = num_layers == 62
    scalar = config.hidden_size // config.num_attention_heads if is_27b else config.head_dim
    _require(config, layer_types=layers, query_pre_attn_scalar=scalar)
    _require(config, hidden_activation="gelu_pytorch_tanh", attention_bias=False)
    writer.add_sliding_window(config.sliding_window)
    writer.add_rope_freq_base_swa(local_rope["rope_theta"])
    if config.final_logit_softcapping:
        writer.add_final_logit_softcapping(config.final_logit_softcapping)


def _require(config: PretrainedConfig, **expected: object) -> None:
    """Raises UserError unless the config has the values that llama.cpp assumes."""
    for key, value in expected.items():
        found = getattr(config, key)
        if found != value:
            raise UserError(  # llama.cpp's converter would write a file with wrong results.
                f"this model cannot be written as GGUF: its {key} is {found!r:.80}, "
                f"and llama.cpp assumes {value!r:.80}"
            )


def _head_size(config: PretrainedConfig) -> int:
    return int(getattr(config, "head_dim", 0) or config.hidden_size // config.num_attention_heads)


def _tensors(model: PreTrainedModel, blocks_of: BlocksOf) -> Iterator[tuple[str, Iterable[Tensor]]]:
    """Yields the model's tensors under their GGUF names. Embedding and head stay in blocks."""
    config = model.config.get_text_config()
    decoder = model.get_decoder()
    names = gguf.get_tensor_name_map(ARCHITECTURES[config.model_type], config.num_hidden_layers)
    if config.model_type == "gpt2":
        decoder = model.transformer
        prefix = "transformer."
    else:
        prefix = "model."
    embedding = model.get_input_embeddings().weight
    head = model.get_output_embeddings().weight
    yield EMBEDDING, blocks_of(embedding)
    for local_name, parameter in decoder.named_parameters():
        if parameter is embedding:
            continue
        module = decoder.get_submodule(local_name.rpartition(".")[0])
        full_name = prefix + local_name
        for name, tensor in _converted(full_name, joined(blocks_of(parameter)), module, config):
            gguf_name = names.get_name(name, try_suffixes=(".weight", ".bias"))
            if gguf_name is None:
                raise NotConvertibleError(f"it has the tensor {local_name}")
            yield gguf_name, [tensor]
    if head is not embedding:
        yield HEAD, blocks_of(head)
    if getattr(config, "rope_parameters", {}).get("rope_type") == "llama3":
        steps = torch.arange(0, _head_size(config), 2) / _head_size(config)
        unscaled = config.rope_parameters["rope_theta"] ** -steps
        # The module is built anew, because in a model that was loaded without its weights, its
        # frequencies have no values either.
        scaled = type(decoder.rotary_emb)(config).inv_freq
        yield "rope_freqs.weight", [unscaled / scaled]


def _converted(
    name: str, tensor: Tensor, module: torch.nn.Module, config: PretrainedConfig
) -> Iterator[tuple[str, Tensor]]:
    """Yields a tensor in llama.cpp's layout, which may split, permute, shift or transpose it."""
    architecture = ARCHITECTURES[config.model_type]
    if name.endswith("experts.gate_up_proj"):
        for half, values in zip(("gate", "up"), tensor.chunk(2, dim=1), strict=True):
            yield name.replace("gate_up_proj", f"{half}_proj.weight"), values
    elif name.endswith("experts.down_proj"):
        yield f"{name}.weight", tensor
    elif architecture == gguf.MODEL_ARCH.LLAMA and (".q_proj." in name or ".k_proj." in name):
        # llama.cpp rotates neighbours in a head, where transformers rotates its two halves
        halves = torch.unflatten(tensor, 0, (-1, 2, _head_size(config) // 2))
        yield name, halves.transpose(1, 2).flatten(0, 2)
    elif architecture == gguf.MODEL_ARCH.GEMMA3 and name.endswith("norm.weight"):
        yield name, tensor.float() + 1
    elif isinstance(module, Conv1D) and tensor.ndim == 2:
        yield name, tensor.T
    else:
        yield name, tensor

"""Pretrained checkpoints, from a folder or the Hugging Face hub: loaded whole, or refused.

transformers fills missing tensors with random numbers and only logs it; here that is an error.
Only safetensors weights are read, and no code from a checkpoint is run.
"""

import json
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import torch
from huggingface_hub.errors import StrictDataclassError
from safetensors import SafetensorError
from transformers import (
    AutoConfig,
    AutoModelForCausalLM,
    AutoModelForImageClassification,
    BitsAndBytesConfig,
    PretrainedConfig,
    PreTrainedModel,
)
from transformers.utils import cached_file

from p2pdiloco.errors import UserError, one_line
from p2pdiloco.models.fit import Precision

BUILT_IN_CODE = {
    "trust_remote_code": False,
    "attn_implementation": None,
    "experts_implementation": None,
}
"""transformers chooses among its own kernels. A config may name others, which a member lacks or
which would be downloaded."""

_WEIGHTS = "model.safetensors"
_INDEX = "model.safetensors.index.json"


def load_config(source: str) -> PretrainedConfig:
    """A language model's configuration, without its weights. UserError if it cannot be trained."""
    config = read_config(source)
    if type(config) not in AutoModelForCausalLM._model_mapping or config.is_encoder_decoder:
        raise UserError(
            f"model.checkpoint {source!r} is a {config.model_type} model, which is no causal "
            f"language model; {advice_for(config, 'choose a decoder such as Llama, Qwen or GPT-2')}"
        )
    return config


def advice_for(config: PretrainedConfig, otherwise: str) -> str:
    """What to do about a model that is no language model."""
    if type(config) in AutoModelForImageClassification._model_mapping:
        return 'to classify images with it, set task = "vision" (`new --task vision`)'
    return otherwise


def read_config(source: str) -> PretrainedConfig:
    """The configuration of a checkpoint of any kind that is not quantized."""
    with loading(source):
        config = AutoConfig.from_pretrained(located(source), trust_remote_code=False)
    if getattr(config, "quantization_config", None):
        raise UserError(
            f"model.checkpoint {source!r} is quantized; name the original checkpoint. With an "
            "adapter, each member can hold it in 4 bits by `join --precision 4bit`"
        )
    return config


def load_checkpoint(
    source: str,
    precision: Precision = "float32",
    device: str = "cpu",
    warn: Callable[[str], None] = lambda _: None,
) -> PreTrainedModel:
    """The language model in training mode. `warn` hears of tensors that it does not use."""
    model = load_weights(AutoModelForCausalLM, source, load_config(source), precision, device, warn)
    _untie_if_different(model)
    return model


def load_weights(
    kind: Any,
    source: str,
    config: PretrainedConfig,
    precision: Precision,
    device: str,
    warn: Callable[[str], None],
    new_modules: Collection[str] = (),
) -> PreTrainedModel:
    """Loads a model of `kind`, an auto class of transformers. Only the top-level modules named in
    `new_modules` may be missing from the checkpoint or have another shape there."""
    with loading(source):
        model, found = kind.from_pretrained(
            located(source),
            dtype=torch.bfloat16 if precision == "bf16" else torch.float32,
            config=config,
            device_map=device,
            quantization_config=_nf4(device, new_modules) if precision == "4bit" else None,
            use_safetensors=True,
            **BUILT_IN_CODE,
            ignore_mismatched_sizes=True,  # they are named below
            output_loading_info=True,
        )

    def needed(names: Iterable[str]) -> list[str]:
        return [name for name in names if name.partition(".")[0] not in new_modules]

    unused = found["unexpected_keys"]
    if missing := needed(found["missing_keys"]):
        instead = f"; it has {_some(unused)} instead" if unused else ""
        raise UserError(
            f"model.checkpoint {source!r} is missing {_some(missing)}{instead}. Training would "
            "start from random weights; save the unwrapped model with save_pretrained"
        )
    if misshapen := needed(name for name, *_ in found["mismatched_keys"]):
        raise UserError(
            f"model.checkpoint {source!r} has {_some(misshapen)} in another shape than its "
            "config.json says; save it again with save_pretrained"
        )
    if unused:
        warn(f"the model does not use {_some(unused)} of the checkpoint")
    for module in model.modules():
        # In an evaluation, bitsandbytes would repack the layer for a kernel without gradients.
        if hasattr(module, "support_avx512bf16_for_cpu"):
            module.support_avx512bf16_for_cpu = False
    return model.train()


def checkpoint_folder(source: str) -> Path:
    """Where a loaded checkpoint lies; for a hub name, the snapshot that its revision names."""
    with loading(source):
        return Path(cached_file(located(source), "config.json", local_files_only=True)).parent


def weight_files(folder: Path) -> list[str]:
    """The names of the files that `load_checkpoint` needs."""
    if (folder / _WEIGHTS).exists():
        return ["config.json", _WEIGHTS]
    shards = json.loads((folder / _INDEX).read_bytes())["weight_map"].values()
    return ["config.json", _INDEX, *sorted(set(shards))]


def located(source: str) -> str:
    """The name under which transformers finds a checkpoint; UserError if it must not be loaded."""
    folder = Path(source).expanduser()
    if (folder / "adapter_config.json").exists():
        raise UserError(
            f"model.checkpoint {source!r} is an adapter; merge it into its base first, as "
            "`p2pdiloco export` does without --adapter"
        )
    if any(folder.glob("pytorch_model*.bin")) and not any(folder.glob("*.safetensors")):
        raise UserError(
            f"model.checkpoint {source!r} cannot be loaded: its weights are pickled, which can run "
            "code; if you trust it, load it with transformers and save_pretrained it as safetensors"
        )
    if folder.is_dir():
        return str(folder)
    if source.startswith((".", "/", "~")):
        raise UserError(
            f"model.checkpoint {source!r} is not a directory; expected one with config.json"
            " and model.safetensors, or a name on the Hugging Face hub"
        )
    return source


@contextmanager
def loading(source: str) -> Iterator[None]:
    """Turns the errors of reading a checkpoint into UserErrors."""
    try:
        yield
    except (OSError, ValueError, KeyError, SafetensorError, StrictDataclassError) as error:
        raise UserError(
            f"model.checkpoint {source!r} cannot be loaded: {one_line(error)}"
        ) from error


def _nf4(device: str, exempt: Collection[str]) -> BitsAndBytesConfig:
    dtype = torch.bfloat16 if device.startswith("cuda") else torch.float32
    return BitsAndBytesConfig(
        load_in_4bit=True,
        bnb_4bit_quant_type="nf4",
        bnb_4bit_compute_dtype=dtype,
        llm_int8_skip_modules=list(exempt) or None,
    )


def _untie_if_different(model: PreTrainedModel) -> None:
    """transformers keeps a head that differs from the embeddings, whatever the config says. A model
    that is rebuilt from the config must have that head too."""
    head = model.get_output_embeddings()
    if head is not None and head.weight is not model.get_input_embeddings().weight:
        model.config.tie_word_embeddings = False


def _some(names: Collection[str]) -> str:
    shown = ", ".join(sorted(names)[:3]) + (", ..." if len(names) > 3 else "")
    return f"{len(names)} tensor{'s' if len(names) > 1 else ''} ({shown})"

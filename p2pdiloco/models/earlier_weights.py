"""Loads an earlier PEFT adapter: into a run's own adapter, or merged into its base."""

import os
import shutil
import warnings
from pathlib import Path

import torch
from huggingface_hub import try_to_load_from_cache
from peft import PeftConfig, PeftModel, get_peft_model
from safetensors import SafetensorError
from transformers import PreTrainedModel

from p2pdiloco.data.tokenizing.tokenizer import load_tokenizer, save_tokenizer
from p2pdiloco.errors import UserError, hf_command, one_line
from p2pdiloco.files.model_files import is_card, is_licence, model_files
from p2pdiloco.models import checkpoint
from p2pdiloco.models.adapters import ends_of
from p2pdiloco.models.earlier import BASE_FOLDER, adapter_config, as_lora, tensor_names
from p2pdiloco.models.memory.fit import Precision
from p2pdiloco.models.probes import num_embeddings
from p2pdiloco.models.skeleton import load_skeleton

_MERGE = "`p2pdiloco new --model ADAPTER --adapter none` merges it into its base"


@torch.no_grad()
def start_from(model: PreTrainedModel, folder: Path, base: str) -> None:
    """Sets the model's new adapter so that it computes the same as the adapter in `folder`.

    Layers that only the new adapter covers keep their initial weights.
    """
    if as_lora(folder) is None:
        raise UserError(f"adapter.start: {folder} is more than plain LoRA; {_MERGE}")
    _require_same_base(folder, base)
    earlier = with_adapter(load_skeleton(base, lambda _: None), folder).get_base_model()
    ours = dict(model.named_parameters())
    for name, value in earlier.named_parameters():
        if ".lora_" not in name:
            continue
        layer, _, matrix = name.partition(".lora_")
        if name not in ours or ours[name].shape != value.shape:
            raise UserError(
                f"adapter.start has {layer}, which the run's adapter lacks or has in another "
                "shape; give adapter.rank and adapter.targets the values that `new` writes, or "
                f"{_MERGE}"
            )
        # A layer adds scale * B @ A, so B alone makes up for a difference in scale.
        earlier_scale = earlier.get_submodule(layer).scaling["default"]
        our_scale = model.get_submodule(layer).scaling["default"]
        factor = earlier_scale / our_scale if "B." in matrix else 1
        ours[name].copy_(value * factor)


def write_merged(folder: Path, base: str, tokenizer: str, precision: Precision, to: Path) -> None:
    """Merges the adapter in `folder` into `base`, and writes it with its tokenizer and licence."""
    config = checkpoint.load_config(base)
    vocabulary = load_tokenizer(tokenizer)
    kind = checkpoint.auto_class(config)
    model = checkpoint.load_weights(kind, base, config, precision, "cpu", lambda _: None)
    _require_same_base(folder, base)
    if len(vocabulary) > num_embeddings(model):  # the adapter brings the rows of its added tokens
        model.resize_token_embeddings(len(vocabulary), mean_resizing=False)
    names = tensor_names(folder)
    adapts_embeddings_or_head = any(f".{end}." in name for end in ends_of(model) for name in names)
    if adapts_embeddings_or_head and not adapter_config(folder).get("ensure_weight_tying"):
        checkpoint.untie(model)  # merging into one of two tied tensors would change both
    try:
        merged = with_adapter(model, folder).merge_and_unload()
    except (AttributeError, NotImplementedError, ValueError) as error:  # such as a tuned prompt
        raise UserError(
            f"the adapter in {folder} cannot be merged into its base ({one_line(error)}); name "
            f"the base, {base}"
        ) from error
    merged.save_pretrained(to)
    save_tokenizer(vocabulary, to)
    for name, path in model_files(checkpoint.checkpoint_folder(base)).items():
        if is_card(name) or is_licence(name):
            shutil.copyfile(path, to / name)


def _require_same_base(folder: Path, base: str) -> None:
    """Raises UserError unless a loaded base from the hub has the weights that the adapter names.

    The hub's cache stores equal files once, so a revision that changes no weights passes.
    """
    revision = adapter_config(folder).get("revision")
    if not revision or Path(base).is_dir():
        return
    current = checkpoint.checkpoint_folder(base)
    for name in checkpoint.weight_files(current):
        named = try_to_load_from_cache(base, name, revision=str(revision))
        is_same = isinstance(named, str) and os.path.samefile(named, current / name)
        if name.endswith(".safetensors") and not is_same:
            place = f"--local-dir={folder / BASE_FOLDER}"
            raise UserError(
                f"the adapter in {folder} was trained on revision {revision} of {base}, and the "
                "hub has another, whose weights may differ. Fetch that base, and start a new run "
                f"from the adapter: {hf_command('download', base, f'--revision={revision}', place)}"
            )


def with_adapter(model: PreTrainedModel, folder: Path) -> PeftModel:
    """Loads the adapter onto the model, and raises UserError unless all its tensors match.

    peft itself only warns about tensors that match no layer.
    """
    try:
        with warnings.catch_warnings(action="ignore", category=UserWarning):
            adapted = get_peft_model(model, PeftConfig.from_pretrained(str(folder)))
            loaded = adapted.load_adapter(str(folder), "default", torch_device="cpu")
        unmatched = [*loaded.unexpected_keys, *loaded.missing_keys]
        if unmatched:
            raise ValueError(f"only one of the two has {unmatched[0]}")
    except (KeyError, RuntimeError, SafetensorError, TypeError, ValueError) as error:
        raise UserError(
            f"the adapter in {folder} does not fit its base: {one_line(error)}"
        ) from error
    return adapted

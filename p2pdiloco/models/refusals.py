"""Explains why a supposed checkpoint cannot be trained, and what the user can do instead.

Each function returns the rest of a sentence that begins with the checkpoint's name, or None if it
finds no problem. There, "name X" asks the user to give X as the checkpoint instead.
"""

from collections.abc import Collection, Mapping
from contextlib import suppress
from fnmatch import filter as matching
from importlib.util import find_spec
from pathlib import Path

import transformers
from transformers import CONFIG_MAPPING, PretrainedConfig

from p2pdiloco.errors import UserError, install_command
from p2pdiloco.installation import upgrade_command
from p2pdiloco.models.earlier import ADAPTER_CONFIG, adapter_config, model_below
from p2pdiloco.models.frozen_base.four_bit import is_4bit, quantization_of
from p2pdiloco.models.gguf_names import IS_GGUF, ORIGINAL, objection_to_name

_WEIGHTS = "model*.safetensors"
_NEEDED = (_WEIGHTS, "*config.json", "*.index.json", "tokenizer.*")
_LFS_POINTER = b"version https://git-lfs.github.com/spec/"

_OTHER_FORMATS = {
    "*.gguf": IS_GGUF,
    "pytorch_model*.bin": (
        "cannot be loaded: its weights are pickled, which can run code; if you trust it, load it "
        "with transformers and save_pretrained it as safetensors"
    ),
    "consolidated*": (
        "is in the format of Mistral's or Meta's own code; name its version for transformers, "
        "which has config.json and model.safetensors"
    ),
    "*.onnx": f"is in ONNX, which cannot be trained; {ORIGINAL}",
    "*.npz": f"is in the format of MLX, which only MLX can train; {ORIGINAL}",
}

_UNPACKING_CONFIGS = {"mxfp4": "Mxfp4Config", "fp8": "FineGrainedFP8Config"}
"""The configs of transformers that dequantize these formats. Some models are published only in
them, so the user has no original to name."""


def objection_to_path(path: Path) -> str | None:
    """Returns the objection to a file or folder on this machine, or to a name of Ollama's."""
    if path.is_file():
        return IS_GGUF if path.suffix == ".gguf" else "is a file; name the folder with config.json"
    if not path.is_dir():
        return objection_to_name(str(path))
    files = sorted(each.name for each in path.glob("*") if each.is_file())
    needed = (name for pattern in _NEEDED for name in matching(files, pattern))
    pointer = next((name for name in needed if _is_lfs_pointer(path / name)), None)
    if pointer:
        return (
            f"has a Git LFS pointer in place of {pointer}; run `git lfs install` and "
            "`git lfs pull` in that folder"
        )
    subfolder = model_below(path)
    if subfolder:
        return f"has its model in a subfolder; name {subfolder}"
    return objection_to_files(files, _base_of_adapter(path))


def objection_to_files(files: Collection[str], base: str | None = None) -> str | None:
    """Returns the objection to a folder or repository that has these files.

    If the files are an adapter's, `base` is the name of its base.
    """
    if ADAPTER_CONFIG in files and matching(files, _WEIGHTS):
        return (
            f"has a whole model and an adapter's {ADAPTER_CONFIG}, and does not tell whether the "
            "two are merged; move the adapter's files to a folder of their own, and name the one "
            "that you mean"
        )
    if ADAPTER_CONFIG in files:
        its_base = f"its base {base!r}" if base else "its base"
        return (
            f"is an adapter, not a whole model; name {its_base}, or "
            "continue from it with `p2pdiloco new --model` and this name"
        )
    if matching(files, _WEIGHTS):
        return None
    for pattern, objection in _OTHER_FORMATS.items():
        if matching(files, pattern):
            return objection
    return None


def objection_to_family(table: Mapping[str, object]) -> str | None:
    """Objects to a config.json whose `model_type` the installed transformers does not know."""
    model_type = table.get("model_type")
    if not isinstance(model_type, str) or model_type in CONFIG_MAPPING:
        return None
    own_code = ", and p2pdiloco runs no code from a checkpoint" if "auto_map" in table else ""
    return (
        f"is of the model family {model_type!r}, which transformers {transformers.__version__} "
        f"does not know{own_code}. If a newer transformers knows it, the owner and every member "
        "can try that version, which p2pdiloco was not tested with "
        "(docs/reference/installation.md): "
        f"{upgrade_command('transformers')}"
    )


def objection_to_quantization(config: PretrainedConfig) -> str | None:
    """Objects to any quantization but 4-bit bitsandbytes, which alone trains on every device."""
    table = quantization_of(config)
    if is_4bit(config):
        if find_spec("bitsandbytes"):
            return None
        return f"is a 4-bit base, which needs bitsandbytes: {install_command('bitsandbytes')}"
    method = str(table.get("quant_method") or "")
    # MLX writes a table that has `bits`, but no `quant_method`.
    if not method and "bits" in (getattr(config, "quantization", None) or table):
        return f"is quantized for MLX, which only MLX can train; {ORIGINAL}"
    if not table:
        return None
    name = "8 bits of bitsandbytes" if table.get("load_in_8bit") else method.upper()
    way_out = f"{ORIGINAL}, or a 4-bit bitsandbytes copy (QLoRA)"
    unpacking = _UNPACKING_CONFIGS.get(method)
    if unpacking:
        way_out = (
            "name a copy in BF16, or make one: load it in transformers with quantization_config="
            f"{unpacking}(dequantize=True), and save_pretrained it with its tokenizer"
        )
    return f"is quantized ({name or 'by an unnamed method'}), which cannot be trained; {way_out}"


def _is_lfs_pointer(path: Path) -> bool:
    with path.open("rb") as file:
        return file.read(len(_LFS_POINTER)) == _LFS_POINTER


def _base_of_adapter(folder: Path) -> str | None:
    """Returns the base that an adapter's config names, cut to a length that suits a message."""
    with suppress(UserError):
        return str(adapter_config(folder).get("base_model_name_or_path") or "")[:200]
    return None

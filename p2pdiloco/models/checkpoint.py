"""Loads pretrained checkpoints from a folder or the Hugging Face hub.

A checkpoint's `source` is that folder or name. `load_checkpoint` returns a language model in the
precision that the node has planned. Of a multimodal model it drops the parts that text does not
use, such as a vision tower. The module also reads configs, downloads and locates a checkpoint's
files, and turns the errors of all this into advice for the user.

transformers fills missing tensors with random numbers and only logs it; here that is an error.
Only safetensors weights are read, and no code from a checkpoint is run.

An *objection* says why a supposed checkpoint cannot be trained. It is the rest of a sentence that
begins with the checkpoint's name. There, "name X" asks the user to give X as the checkpoint.
"""

import copy
import json
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager, nullcontext, suppress
from fnmatch import filter as matching
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import torch
import transformers
from huggingface_hub import list_repo_files
from huggingface_hub.errors import GatedRepoError, StrictDataclassError
from safetensors import SafetensorError
from transformers import (
    CONFIG_MAPPING,
    AutoConfig,
    AutoModelForCausalLM,
    AutoModelForImageClassification,
    AutoModelForMultimodalLM,
    PretrainedConfig,
    PreTrainedModel,
)
from transformers.utils import GENERATION_CONFIG_NAME, cached_file

from p2pdiloco.errors import UserError, advice_for_gated, install_command, one_line
from p2pdiloco.installation import upgrade_command
from p2pdiloco.models.earlier import ADAPTER_CONFIG, adapter_config, model_below
from p2pdiloco.models.frozen_base import four_bit
from p2pdiloco.models.frozen_base.four_bit import is_4bit, quantization_of
from p2pdiloco.models.frozen_base.frozen_ends import (
    compute_in_float32,
    look_up_tables_on_host,
    lookup_tables,
    upcast_products,
)
from p2pdiloco.models.frozen_base.frozen_experts import packing_experts
from p2pdiloco.models.gguf_names import IS_GGUF, ORIGINAL, hint_for_missing, objection_to_name
from p2pdiloco.models.hardware.accelerators import float_type, has_native_bf16, traits_of
from p2pdiloco.models.loader import joining_part_by_part, load_model, sparing_device, unmapped_files
from p2pdiloco.models.memory.fit import Precision
from p2pdiloco.models.towers import drop_towers, is_multimodal
from p2pdiloco.spec.genesis import GenesisSpec

_WHOLE_NEEDS_IMAGES = ("llama4",)
"""The families of which only the text model is built. In transformers 5.24, their whole model fails
on text alone, and has no balancing loss."""

_WEIGHTS = "model.safetensors"
_INDEX = "model.safetensors.index.json"

_ANY_WEIGHTS = "model*.safetensors"
_NEEDED = (_ANY_WEIGHTS, "*config.json", "*.index.json", "tokenizer.*")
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


def load_config(source: str) -> PretrainedConfig:
    """Reads a language model's configuration. Raises UserError if the model cannot be trained."""
    config = read_config(source)
    if type(config) not in auto_class(config)._model_mapping or config.is_encoder_decoder:
        advice = advice_for(config, "choose a decoder such as Llama, Qwen or GPT-2")
        raise UserError(
            f"model.checkpoint {source!r} is a {config.model_type} model, which is no causal "
            f"language model; {advice}"
        )
    return config


def max_positions(config: PretrainedConfig) -> int | None:
    """Returns the most tokens that the model can take, or None if it names no limit."""
    return getattr(config.get_text_config(), "max_position_embeddings", None)


def auto_class(config: PretrainedConfig, genesis: GenesisSpec | None = None) -> Any:
    """Returns the auto class of transformers that builds the whole model.

    For some multimodal models, AutoModelForCausalLM would build only the text model, whose tensors
    have other names. Given a signed run's `genesis`, this is the class that its owner had.
    """
    # If the run's config has another model type, the owner built only the checkpoint's text model.
    if genesis and genesis.config and genesis.config["model_type"] != config.model_type:
        return AutoModelForCausalLM
    is_saved_as_text = any(name.endswith("ForCausalLM") for name in config.architectures or ())
    prefers_text = is_saved_as_text or config.model_type in _WHOLE_NEEDS_IMAGES
    if prefers_text and type(config) in AutoModelForCausalLM._model_mapping:
        return AutoModelForCausalLM
    is_whole = is_multimodal(config) and type(config) in AutoModelForMultimodalLM._model_mapping
    return AutoModelForMultimodalLM if is_whole else AutoModelForCausalLM


def advice_for(config: PretrainedConfig, otherwise: str) -> str:
    """Returns advice for a model that is no language model."""
    if type(config) in AutoModelForImageClassification._model_mapping:
        return 'to classify images with it, set task = "vision" (`new --task vision`)'
    return otherwise


def read_config(source: str) -> PretrainedConfig:
    """Reads any checkpoint's config. Raises UserError for a quantization other than QLoRA's."""
    with loading(source):
        try:
            config = AutoConfig.from_pretrained(located(source), trust_remote_code=False)
        except ValueError:
            # The raw file may show a more helpful reason. If it does not, the first error stands.
            table, _ = PretrainedConfig.get_config_dict(located(source))
            _refuse(source, objection_to_family(table))
            raise
    _refuse(source, _objection_to_quantization(config))
    return config


def load_checkpoint(
    source: str,
    precision: Precision = "float32",
    device: str = "cpu",
    warn: Callable[[str], None] = lambda _: None,
    genesis: GenesisSpec | None = None,
    *,
    keeps_towers: bool = False,
    is_reproducible: bool = False,
) -> PreTrainedModel:
    """Loads a language model in training mode, without its towers unless `keeps_towers` is set.

    `warn` is called if the checkpoint has tensors that the model does not use. Given the `genesis`
    of a signed run, this builds the same model as the owner had. `load_weights` explains
    `is_reproducible`.
    """
    config = load_config(source)
    trained = genesis.tensor_names if genesis else ()

    def trim(model: PreTrainedModel) -> None:
        if not keeps_towers:
            drop_towers(model, trained)

    model = load_weights(
        auto_class(config, genesis),
        source,
        config,
        precision,
        device,
        warn,
        trim=trim,
        quantizes_scales=True,
        is_reproducible=is_reproducible,
    )
    state_own_head(model)
    return model


def state_own_head(model: PreTrainedModel) -> None:
    """Marks the head as untied in the config, if its weights are not the embedding's.

    transformers keeps a stored head that differs from the embedding, whatever the config says.
    """
    head = model.get_output_embeddings()
    if head is not None and head.weight is not model.get_input_embeddings().weight:
        untie(model)


def untie(model: PreTrainedModel) -> None:
    """Gives the head weights of its own, also in a model that is rebuilt from the config."""
    head = model.get_output_embeddings()
    if head.weight is model.get_input_embeddings().weight:
        head.weight = torch.nn.Parameter(head.weight.detach().clone())
    model.config.tie_word_embeddings = False
    model.config.get_text_config().tie_word_embeddings = False


def load_weights(
    kind: Any,
    source: str,
    config: PretrainedConfig,
    precision: Precision,
    device: str,
    warn: Callable[[str], None],
    new_modules: Collection[str] = (),
    trim: Callable[[PreTrainedModel], None] = lambda _: None,
    quantizes_scales: bool = False,
    is_reproducible: bool = False,
) -> PreTrainedModel:
    """Loads a checkpoint with `kind`, an auto class of transformers, in the given precision.

    `trim` may remove modules from the loaded model. Only those, and the top-level modules in
    `new_modules`, such as a new classifier, may be missing from the checkpoint or have another
    shape there. With the precision "4bit", the weights are quantized as they load, unless they are
    stored so. With any other precision, a 4-bit checkpoint is dequantized. With
    `quantizes_scales`, the scales of quantized weights have 8 bits: QLoRA's double quantization.

    With `is_reproducible`, every device quantizes from bf16, also one that then computes in fp16.
    Weights that were rounded to another type first would often fall on another of NF4's 16 values.
    """
    is_stored_in_4bit = four_bit.is_4bit(config)
    wants_4bit = precision == "4bit"
    traits = traits_of(device)
    dtype = float_type(traits.half if wants_4bit else precision)
    quantizes = wants_4bit and not is_stored_in_4bit
    loaded_dtype = torch.bfloat16 if quantizes and is_reproducible else dtype
    # A 4-bit base keeps its lookup tables in host memory, to save VRAM.
    has_host_tables = wants_4bit and not traits.shares_host_memory
    host_modules = _table_names(kind, source, config) if has_host_tables else []
    with (
        loading(source),
        joining_part_by_part(),
        unmapped_files() if wants_4bit or device != "cpu" else nullcontext(),
        four_bit.equalized_columns(dtype) if quantizes else nullcontext(),
        packing_experts() if quantizes else nullcontext(),
        sparing_device(host_modules) if wants_4bit else nullcontext(),
    ):
        model, loading_info = load_model(
            kind,
            located(source),
            dtype=loaded_dtype,
            config=config,
            device_map=device,
            quantization_config=four_bit.nf4(new_modules, quantizes_scales) if quantizes else None,
            use_safetensors=True,
            ignore_mismatched_sizes=True,  # `require_whole` reports them.
            output_loading_info=True,
        )
    four_bit.prepare_for_training(model, device)
    if is_stored_in_4bit and not wants_4bit:
        four_bit.unpack(model, dtype)
    # This device multiplies in float32, even though the unquantized weights were loaded in 16 bits.
    if wants_4bit and traits.precision == "float32":
        compute_in_float32(model)
    elif is_stored_in_4bit or loaded_dtype != dtype:
        four_bit.cast_others(model, dtype)
    if precision == "bf16" and device == "cpu" and not has_native_bf16(torch.device(device)):
        upcast_products(model)
    if has_host_tables:
        look_up_tables_on_host(model)
    trim(model)
    require_whole(model, source, loading_info, warn, new_modules)
    return model.train()


def require_whole(
    model: PreTrainedModel,
    source: str,
    found: Mapping[str, Any],
    warn: Callable[[str], None],
    new_modules: Collection[str] = (),
) -> None:
    """Raises UserError if the checkpoint lacks a tensor of the model or has it in another shape.

    `found` is the loading info of transformers. Unused tensors only cause a warning.
    """
    held = model.state_dict().keys()

    def needed(names: Iterable[str]) -> list[str]:
        return [
            name for name in names if name in held and name.partition(".")[0] not in new_modules
        ]

    unused = found["unexpected_keys"]
    missing = needed(found["missing_keys"])
    if missing:
        instead = f"; it has {_summary(unused)} instead" if unused else ""
        raise UserError(
            f"model.checkpoint {source!r} is missing {_summary(missing)}{instead}. Training would "
            "start from random weights; save the unwrapped model with save_pretrained"
        )
    misshapen = needed(name for name, *_ in found["mismatched_keys"])
    if misshapen:
        raise UserError(
            f"model.checkpoint {source!r} has {_summary(misshapen)} in another shape than its "
            "config.json says; save it again with save_pretrained"
        )
    if unused:
        warn(f"the model does not use {_summary(unused)} of the checkpoint")


def download(source: str) -> Path:
    """Downloads the files that `load_checkpoint` needs, and returns the checkpoint's folder."""
    name = located(source)

    def try_fetch(file: str) -> bool:
        return bool(cached_file(name, file, _raise_exceptions_for_missing_entries=False))

    with loading(source):
        try_fetch(GENERATION_CONFIG_NAME)
        has_single_file = try_fetch(_WEIGHTS)
        is_sharded = False
        if not has_single_file:
            is_sharded = try_fetch(_INDEX)
        folder = checkpoint_folder(source)
        files = weight_files(folder) if is_sharded else [_WEIGHTS]
        for file in files:
            # The call downloads the file unless it is cached, and raises an error if it is missing.
            cached_file(name, file)
    return folder


def checkpoint_folder(source: str) -> Path:
    """Returns a loaded checkpoint's folder; for a hub name, the snapshot of its revision."""
    with loading(source):
        return Path(cached_file(located(source), "config.json", local_files_only=True)).parent


def weight_files(folder: Path) -> list[str]:
    """Returns the names of the files that `load_checkpoint` needs."""
    if (folder / _WEIGHTS).exists():
        return ["config.json", _WEIGHTS]
    shards = json.loads((folder / _INDEX).read_bytes())["weight_map"].values()
    return ["config.json", _INDEX, *sorted(set(shards))]


def located(source: str) -> str:
    """Returns the name under which transformers finds a checkpoint.

    Raises UserError if the checkpoint must not be loaded.
    """
    folder = Path(source).expanduser()
    _refuse(source, _objection_to_path(folder))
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
    except SafetensorError as error:
        raise UserError(
            f"model.checkpoint {source!r} cannot be loaded: its weights are damaged or incomplete "
            f"({one_line(error)}); download or copy them again"
        ) from error
    except (OSError, ValueError, KeyError, ImportError, StrictDataclassError) as error:
        if isinstance(error.__cause__, GatedRepoError):
            _refuse(source, f"cannot be loaded; {advice_for_gated(source)}")
        refuse_other_formats(source)
        problem = f"model.checkpoint {source!r} cannot be loaded: {one_line(error)}"
        hint = None if Path(source).exists() else hint_for_missing(source)
        raise UserError(f"{problem}\n{hint}" if hint else problem) from error


def refuse_other_formats(source: str) -> None:
    """Raises UserError if a repository on the hub has its weights in a format such as GGUF."""
    _refuse(source, objection_to_files(_files_on_hub(source)))


def objection_to_files(files: Collection[str], base: str | None = None) -> str | None:
    """Returns the objection to a folder or repository that has these files.

    If the files are an adapter's, `base` is the name of its base.
    """
    if ADAPTER_CONFIG in files and matching(files, _ANY_WEIGHTS):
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
    if matching(files, _ANY_WEIGHTS):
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
        "(docs/how-to/install.md): "
        f"{upgrade_command('transformers')}"
    )


def _table_names(kind: Any, source: str, config: PretrainedConfig) -> list[str]:
    """Returns the names of a model's lookup tables, without loading it."""
    with loading(source), torch.device("meta"):
        return list(lookup_tables(load_model(kind, copy.deepcopy(config))))


def _refuse(source: str, objection: str | None) -> None:
    """Raises UserError with the objection, and does nothing if there is none."""
    if objection:
        raise UserError(f"model.checkpoint {source!r} {objection}")


def _files_on_hub(source: str) -> list[str]:
    """Lists a checkpoint's files on the hub; none for a folder, or if the hub does not answer."""
    if not Path(source).expanduser().exists():
        with suppress(Exception):  # whichever HTTP library the hub client uses
            return list_repo_files(source)
    return []


def _summary(names: Collection[str]) -> str:
    """Returns the number of tensors and their first three names, for a message."""
    shown = ", ".join(sorted(names)[:3])
    if len(names) > 3:
        shown += ", ..."
    noun = "tensors" if len(names) > 1 else "tensor"
    return f"{len(names)} {noun} ({shown})"


def _objection_to_path(path: Path) -> str | None:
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


def _objection_to_quantization(config: PretrainedConfig) -> str | None:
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

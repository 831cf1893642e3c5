"""Checks before training what `export --gguf` will need, and whether this machine has it."""

import json
from copy import deepcopy
from pathlib import Path
from tempfile import TemporaryDirectory

from transformers import GenerationConfig, PretrainedConfig

from p2pdiloco.errors import NotConvertibleError, UserError, one_line
from p2pdiloco.export.gguf_file import require_writable
from p2pdiloco.export.gguf_types import require_architecture, why_no_gguf
from p2pdiloco.export.origin import Origin
from p2pdiloco.export.settings import editing
from p2pdiloco.models.presets import any_config
from p2pdiloco.models.skeleton import meta_model
from p2pdiloco.spec.files import RunFiles
from p2pdiloco.tasks import open_task
from p2pdiloco.tasks.base import Task
from p2pdiloco_daemon.owner.preflight.launch import GGUF_CHECK
from p2pdiloco_daemon.owner.preflight.report import GgufFacts
from p2pdiloco_daemon.owner.preflight.signing import read_signed_spec
from p2pdiloco_daemon.system.gguf_converter import convert, require_tools
from p2pdiloco_daemon.system.libraries import quiet_libraries
from p2pdiloco_daemon.system.processes.call import serve

_GRANITE_LAYERS = {"linear_attention": "mamba", "full_attention": "attention"}


def try_gguf(task: Task) -> GgufFacts:
    """Returns how a GGUF file would be written, and why that would fail here, if it would.

    If llama.cpp's converter is needed, it is tried on the settings and tokenizer, without weights.
    """
    why: str | None = None
    problem: str | None = None
    try:
        why = why_converter(task)
        require_tools(why)
        if why:
            _try_converter(task)
    except UserError as error:
        problem = str(error)
    except OSError as error:
        problem = f"--gguf could not be tried: {one_line(error)}"
    except (LookupError, TypeError, ValueError) as error:  # the run can be trained all the same
        problem = f"--gguf cannot read this model's settings: {one_line(error)}"
    return GgufFacts(uses_converter=bool(why), problem=problem)


def why_converter(task: Task) -> str | None:
    """Returns why the model needs llama.cpp's converter, or None if the spec shows no reason.

    Raises UserError if the run cannot be exported as GGUF at all.
    """
    refusal = why_no_gguf(task.spec)
    if refusal:
        raise UserError(refusal)
    if not task.spec.architecture.config:
        return None
    config = _config_of(task).get_text_config()
    try:
        require_architecture(config.model_type)
        require_writable(config, task.tokenizer)
    except NotConvertibleError as error:
        return str(error)
    return None


def use_older_names(origin: Origin, source: Path) -> None:
    """Adapts the export in `source` to llama.cpp's converter, which expects transformers 4.

    The converter would misread the new names of Granite's layers. It also tells Phi-4 from Phi-3 by
    the tokenizer class that the original checkpoint names.
    """
    with editing(source / "config.json") as table:
        layers = table.get("layer_types")
        if table.get("model_type") == "granitemoehybrid" and layers:
            table["layer_types"] = [_GRANITE_LAYERS.get(each, each) for each in layers]
    original_settings = json.loads(origin.text_of("tokenizer_config.json") or "{}")
    tokenizer_class = original_settings.get("tokenizer_class")
    if tokenizer_class:
        with editing(source / "tokenizer_config.json") as table:
            table["tokenizer_class"] = tokenizer_class


def _config_of(task: Task) -> PretrainedConfig:
    return any_config(deepcopy(task.spec.architecture.config or {}))


def _try_converter(task: Task) -> None:
    """Runs llama.cpp's converter on the model's settings and tokenizer in a temporary folder."""
    with TemporaryDirectory(prefix="p2pdiloco-check-") as scratch:
        source = Path(scratch)
        origin = Origin(task.spec, task.files)
        origin.write_files(source, but=("model.safetensors.index.json",))
        if not (source / "config.json").exists():  # a new model
            config = _config_of(task)
            config.architectures = [type(meta_model(config)).__name__]
            config.save_pretrained(source)
        with editing(source / "config.json") as table:
            table.pop("quantization_config", None)
        task.write_settings(source, GenerationConfig())
        use_older_names(origin, source)
        convert(source, source / "vocabulary.gguf", "--vocab-only", "--outtype=f16")


def _try_signed(directory: Path) -> GgufFacts:
    signed = read_signed_spec(directory)
    assert signed, "the caller has opened the run"
    return try_gguf(open_task(signed.spec, RunFiles.in_directory(directory)))


if __name__ == "__main__":
    quiet_libraries()
    serve(GGUF_CHECK, lambda directory, _: _try_signed(directory))

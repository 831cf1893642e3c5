"""Exports a model as GGUF, for Ollama and llama.cpp.

Our own writer is used where possible, because it needs no merged copy of the model on disk. Other
models go through llama.cpp's converter.
"""

import json
import mmap
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

from transformers import AutoConfig, GenerationConfig, PreTrainedModel

from p2pdiloco.data.sharding.samples import texts_of
from p2pdiloco.data.tokenizing.tokenizer import load_tokenizer
from p2pdiloco.errors import NotConvertibleError, UserError
from p2pdiloco.export.card import lineage_of, title_of
from p2pdiloco.export.gguf_file import TEXT_ALONE, load_export, write_gguf
from p2pdiloco.export.gguf_tensors import SOURCE_TYPE, requantize
from p2pdiloco.export.gguf_types import estimated_bytes
from p2pdiloco.export.gguf_vocabulary import template_for_llama_cpp
from p2pdiloco.export.modelfile import adds_bos, write_modelfile
from p2pdiloco.export.ollama_fit import context_tokens
from p2pdiloco.export.origin import Origin
from p2pdiloco.export.settings import editing, replace_template
from p2pdiloco.export.weights import trained_model
from p2pdiloco.files.model_files import is_licence
from p2pdiloco.models.checkpoint import max_positions
from p2pdiloco.models.earlier import ADAPTER_CONFIG
from p2pdiloco.models.skeleton import meta_model
from p2pdiloco.optim.merge import Vector
from p2pdiloco.tasks.base import Task
from p2pdiloco_daemon.owner.preflight.gguf_check import use_older_names, why_converter
from p2pdiloco_daemon.system.gguf_converter import convert, require_tools

_CONVERTER_TYPES = ("f16", "q8_0")
"""The types that llama.cpp's converter writes itself. Its file is requantized for the others."""

_HEAD = len(b"output.weight").to_bytes(8, "little") + b"output.weight"
"""The name of the head's tensor, as a GGUF file encodes it. We search for these bytes, because the
gguf library's reader is slow with a large vocabulary."""

_ADDS_BOS = b"tokenizer.ggml.add_bos_token" + (7).to_bytes(4, "little")
"""That key and its type, which is a truth value. The value is the next byte."""


def export_gguf(
    task: Task,
    anchors: Sequence[Vector],
    folder: Path,
    kind: str,
    system: str | None = None,
    file_stem: str | None = None,
) -> list[str]:
    """Writes the GGUF file, its Modelfiles and the base's licence. Returns the warnings."""
    file_stem = file_stem or task.spec.name
    why = why_converter(task)
    require_tools(why)
    if why is None:
        try:
            with _source_beside(folder) as source:
                return _write(task, anchors, source, folder, kind, system, file_stem)
        # The spec of a script's run does not describe its model, so this shows only now.
        except NotConvertibleError as error:
            require_tools(str(error))
    with _source_beside(folder) as source:
        return _convert(task, anchors, source, folder, kind, system, file_stem)


@contextmanager
def _source_beside(folder: Path) -> Iterator[Path]:
    """Yields a temporary folder for the checkpoint, and moves its licence files to `folder`."""
    with TemporaryDirectory(dir=folder.parent) as scratch:
        yield Path(scratch)
        for path in Path(scratch).iterdir():
            if path.is_file() and is_licence(path.name):
                path.rename(folder / path.name)


def _export(task: Task, anchors: Sequence[Vector], source: Path) -> list[str]:
    warnings = task.export(anchors, source)
    return [f"the GGUF file is made from an export where {each}" for each in warnings]


def _write(
    task: Task,
    anchors: Sequence[Vector],
    source: Path,
    folder: Path,
    kind: str,
    system: str | None,
    file_stem: str,
) -> list[str]:
    """Writes the GGUF file with our own writer, and returns the warnings."""
    origin = Origin(task.spec, task.files)
    examples = task.stored_examples()
    merged = None
    warnings: list[str] = []
    if task.spec.adapter:
        built, blocks_of = trained_model(task.spec, task.files, anchors)
        origin.write_files(source)
        task.write_settings(source, built.model.generation_config)
        merged = built.merged(blocks_of)
    else:
        warnings = _export(task, anchors, source)
    _set_temperature(task, source)
    return warnings + write_gguf(
        source,
        folder,
        title_of(origin),
        kind,
        merged,
        task.on_export,
        lineage=lineage_of(origin),
        system=system,
        context_tokens=_context_of(task, source),
        texts=texts_of(examples, task.tokenizer) if examples else (),
        file_stem=file_stem,
    )


def _convert(
    task: Task,
    anchors: Sequence[Vector],
    source: Path,
    folder: Path,
    kind: str,
    system: str | None,
    file_stem: str,
) -> list[str]:
    """Exports a checkpoint, runs llama.cpp's converter on it, and returns the warnings."""
    warnings = _export(task, anchors, source)
    origin = Origin(task.spec, task.files)
    # A script's run exports a state dict or an adapter, and the converter needs a checkpoint.
    if task.spec.model.module:
        model = load_export(source)
        _remove_weights(source)
        model.save_pretrained(source)
    tokenizer = load_tokenizer(str(source))
    # Unless these keys are set, each program applies its own default.
    with editing(source / "tokenizer_config.json") as table:
        table |= {"add_bos_token": adds_bos(tokenizer), "add_eos_token": False}
    texts = texts_of(task.stored_examples(), tokenizer)
    if template := template_for_llama_cpp(tokenizer, texts):
        replace_template(source, template)
    use_older_names(origin, source)
    _set_temperature(task, source)
    (source / "README.md").write_text(f"---\n{json.dumps(lineage_of(origin))}\n---\n")
    config = AutoConfig.from_pretrained(source, trust_remote_code=False)
    model = meta_model(config)
    file = folder / f"{file_stem}-{kind}.gguf"
    if kind in _CONVERTER_TYPES:
        _run_converter(task, model, source, file, kind)
    else:
        larger_file = source / file.name
        _run_converter(task, model, source, larger_file, SOURCE_TYPE)
        _remove_weights(source)  # That frees more room than the smaller file takes.
        requantize(larger_file, file, kind, task.on_export)
    _set_adds_bos(file, adds_bos=adds_bos(tokenizer))
    if model.get_output_embeddings().weight is not model.get_input_embeddings().weight:
        _require_head(file)
    settings = GenerationConfig.from_pretrained(source)
    warnings += write_modelfile(file, tokenizer, settings, system, _context_of(task, source), texts)
    if config.get_text_config() is not config:
        warnings.append(TEXT_ALONE)
    return warnings


def _run_converter(task: Task, model: PreTrainedModel, source: Path, file: Path, kind: str) -> None:
    """Converts the checkpoint in `source`, whose shapes `model` has, and reports the progress."""
    size = estimated_bytes(
        kind, model.num_parameters(), model.get_output_embeddings().weight.numel()
    )
    task.on_export(0, size)
    title = title_of(Origin(task.spec, task.files))
    convert(source, file, f"--outtype={kind}", f"--model-name={title}")
    task.on_export(size, size)


def _remove_weights(source: Path) -> None:
    for path in (*source.glob("*.safetensors*"), source / ADAPTER_CONFIG):
        path.unlink(missing_ok=True)


def _set_temperature(task: Task, source: Path) -> None:
    """Gives a greedy model the temperature 0, which is how llama.cpp and Ollama say that.

    Both writers take the GGUF file's and the Modelfile's sampling settings from `source`.
    """
    with editing(source / "generation_config.json") as table:
        if task.conventions.has_labels or table.get("do_sample") is False:
            table["temperature"] = 0


def _context_of(task: Task, source: Path) -> int | None:
    """Returns the context for the Modelfile, or None for a script, whose examples are unknown."""
    if task.spec.model.module:
        return None
    config = AutoConfig.from_pretrained(source, trust_remote_code=False)
    return context_tokens(task.spec, max_positions(config))


def _set_adds_bos(file: Path, *, adds_bos: bool) -> None:
    """Sets whether each prompt gets the BOS token. For Gemma 4, the converter overrides that."""
    with file.open("r+b") as opened, mmap.mmap(opened.fileno(), 0) as data:
        start = data.find(_ADDS_BOS)
        if start >= 0:
            data[start + len(_ADDS_BOS)] = adds_bos


def _require_head(file: Path) -> None:
    """Raises UserError if the GGUF file lacks the model's head.

    The converter silently drops the head in families where llama.cpp ties it, such as Gemma 2.
    """
    with file.open("rb") as opened, mmap.mmap(opened.fileno(), 0, prot=mmap.PROT_READ) as data:
        if data.find(_HEAD) < 0:
            raise UserError(
                "this model's head differs from its embedding, and llama.cpp has one tensor for "
                "both in this family; export without --gguf"
            )

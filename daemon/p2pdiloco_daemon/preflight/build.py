"""Writes a run's genesis states and the files of its manifest to the first peer's directory."""

import os
import shutil
from contextlib import suppress
from dataclasses import dataclass
from importlib.metadata import version
from itertools import chain
from pathlib import Path

import numpy as np
import torch
from transformers import AutoModelForCausalLM, PreTrainedModel
from transformers.utils import cached_file

from p2pdiloco.data.chat import end_of_turn_ids
from p2pdiloco.data.records import Example
from p2pdiloco.data.shards import write_shards
from p2pdiloco.data.tokenizer import save_tokenizer
from p2pdiloco.errors import UserError
from p2pdiloco.learn.text import TextStream, open_text
from p2pdiloco.models import presets, probes
from p2pdiloco.models.adapters import add_adapter
from p2pdiloco.models.checkpoint import (
    BUILT_IN_CODE,
    checkpoint_folder,
    load_checkpoint,
    weight_files,
)
from p2pdiloco.models.fit import TRAINED_BYTES_PER_PARAMETER, Precision
from p2pdiloco.models.run_model import save_untrained
from p2pdiloco.optim.fragments import plan_fragments
from p2pdiloco.registry import TASKS, TaskName
from p2pdiloco.run_files import RunFiles, sha256_of
from p2pdiloco.spec import GenesisSpec, HubSource, Manifest, RunFile, RunSpec, TensorLayout
from p2pdiloco.tasks.base import SENTENCEPIECE_FILE
from p2pdiloco_daemon.memory import free_memory_bytes
from p2pdiloco_daemon.preflight.inputs import Inputs
from p2pdiloco_daemon.preflight.report import DataFacts
from p2pdiloco_daemon.progress import progress_bar
from p2pdiloco_daemon.storage.genesis_states import write_genesis


@dataclass(frozen=True, slots=True)
class Built:
    """A run as it would be signed, and what the original model computes."""

    spec: RunSpec
    logits: torch.Tensor
    precision: Precision
    data: DataFacts | None


def build_run(inputs: Inputs, directory: Path, *, is_kept: bool) -> Built:
    """A run that `is_kept` does not depend on the owner's files afterwards."""
    draft, files = inputs.draft, RunFiles.in_directory(directory)
    precision = _precision_that_fits(inputs)
    model = _original(inputs, precision)
    logits = probes.probe_logits(model)
    _require_room_for_tokens(inputs, model)
    if draft.adapter:
        add_adapter(model, draft.adapter, draft.seed)
    genesis = _write_states(draft, model, directory)
    if not draft.needs_manifest:
        return Built(_completed(draft, genesis, None), logits, precision, None)
    task, data, example_tokens_max = _write_data(inputs, files, model)
    if TASKS[task].data_format == "chat" and draft.adapter:
        _warn_of_untrained_ends(inputs, model)
    _write_tokenizer(inputs, files)
    save_untrained(model, draft, files)
    hub = _write_base(str(inputs.model.checkpoint), files, is_kept) if draft.adapter else None
    manifest = Manifest(
        task=task,
        files=_list_files(draft, files),
        footprint=probes.measure_footprint(model, example_tokens_max),
        hub=hub,
        versions={name: version(name) for name in ("p2pdiloco", "transformers", "peft")},
    )
    spec = _completed(draft, genesis.model_copy(update={"manifest": manifest}), data)
    return Built(spec, logits, precision, data)


def _completed(draft: RunSpec, genesis: GenesisSpec, data: DataFacts | None) -> RunSpec:
    """Only a run that takes orders states its epoch, since older nodes refuse unknown keys."""
    if not draft.takes_orders or draft.rl or draft.data.source == "own":
        return draft.with_genesis(genesis)
    epoch_tokens = data.num_targets if data else _built_in_epoch_tokens(draft)
    return draft.with_genesis(genesis.model_copy(update={"epoch_tokens": epoch_tokens}))


def _built_in_epoch_tokens(draft: RunSpec) -> int:
    length = draft.data.sequence_length
    return length * TextStream(open_text(draft.data), length, draft.seed, "").windows_per_epoch


def _precision_that_fits(inputs: Inputs) -> Precision:
    """Decides from the configuration alone, before any weights are downloaded."""
    config = presets.build_config(inputs.model, inputs.draft.data.sequence_length)
    with torch.device("meta"):
        size = AutoModelForCausalLM.from_config(config, **BUILT_IN_CODE).num_parameters()
    free, has_adapter = free_memory_bytes("cpu"), inputs.draft.adapter is not None
    needed = size * (2 if has_adapter else TRAINED_BYTES_PER_PARAMETER)
    if needed > free:
        raise UserError(
            f"there is not enough memory to try this model: its {size:,} parameters need "
            f"{needed / 1e9:.1f} GB, and {free / 1e9:.1f} GB are free; choose a smaller model"
            f"{'' if has_adapter else ' or an adapter'}, or start the run on a larger machine"
        )
    return "bf16" if has_adapter and 4 * size > free / 2 else "float32"


def _original(inputs: Inputs, precision: Precision) -> PreTrainedModel:
    if inputs.model.checkpoint:
        return load_checkpoint(inputs.model.checkpoint, precision, warn=inputs.warnings.append)
    model = presets.build_model(inputs.model, inputs.draft.seed, inputs.draft.data.sequence_length)
    probes.require_known_keys(model, inputs.model.config or ())
    return model


def _require_room_for_tokens(inputs: Inputs, model: PreTrainedModel) -> None:
    num_tokens, num_rows = len(inputs.tokenizer), model.get_input_embeddings().num_embeddings
    # Some checkpoints have added tokens without an embedding, which the data must then avoid.
    if (inputs.tokenizer.vocab_size if inputs.model.checkpoint else num_tokens) <= num_rows:
        return
    name = inputs.tokenizer.name_or_path or "bytes"
    problem = (
        f"data.tokenizer {name!r} has {num_tokens} tokens, the model has embeddings for {num_rows}"
    )
    if inputs.model.checkpoint is None:
        raise UserError(f"{problem}; give model.config a vocab_size of {num_tokens}")
    raise UserError(f"{problem}; save the checkpoint again after resize_token_embeddings")


def _embeddable(example: Example, inputs: Inputs, num_rows: int) -> Example:
    if (token := int(example.tokens.max(initial=0))) >= num_rows:
        raise UserError(
            f"the data has the token {inputs.tokenizer.decode([token])!r}, for which the model has "
            "no embedding; save the checkpoint again after resize_token_embeddings"
        )
    return example


def _warn_of_untrained_ends(inputs: Inputs, model: PreTrainedModel) -> None:
    for token in end_of_turn_ids(inputs.tokenizer):
        if probes.is_untrained_token(model, token):
            inputs.warnings.append(
                f"the model has never learnt the end token {inputs.tokenizer.decode([token])!r}"
                ", so with a frozen head it may not learn to stop; take its instruct version"
            )


def _write_states(draft: RunSpec, model: PreTrainedModel, directory: Path) -> GenesisSpec:
    shapes, embeddings = presets.parameter_shapes(model), presets.embedding_names(model)
    digests = []
    for fragment in plan_fragments(shapes, draft.sync.num_fragments, embeddings):
        tensors = [model.get_parameter(slot.name).detach().numpy() for slot in fragment.slots]
        anchor = np.concatenate(tensors, axis=None)
        digests.append(write_genesis(directory, fragment.index, anchor, draft.stores_momentum))
    return GenesisSpec(
        num_parameters=presets.num_parameters(model),
        tensors=tuple(
            TensorLayout(name=name, shape=shape, is_embedding=name in embeddings)
            for name, shape in shapes.items()
        ),
        config=presets.config_table(model) if draft.model.checkpoint else None,
        state_digests=tuple(digests),
    )


def _write_data(
    inputs: Inputs, files: RunFiles, model: PreTrainedModel
) -> tuple[TaskName, DataFacts | None, int]:
    """The task, what was written, and the length of the longest example that a node will meet."""
    draft, tokenizer = inputs.draft, inputs.tokenizer
    length, is_own = draft.data.sequence_length, draft.data.source == "own"
    if draft.rl:
        return "rl", None, length
    if is_own and not draft.data.paths:
        return _task_without_data(inputs), None, length
    files.data.mkdir(parents=True, exist_ok=True)
    with progress_bar("tokenizing") as progress:
        kind, examples = inputs.examples(progress)
        if len(tokenizer) > (num_rows := model.get_input_embeddings().num_embeddings):
            examples = (_embeddable(example, inputs, num_rows) for example in examples)
        first = next(examples)
        written = write_shards(chain([first], examples), kind, tokenizer, length, files.data)
    facts = DataFacts(
        files=inputs.report,
        num_examples=written.num_examples,
        num_held_out=written.num_held_out,
        num_tokens=written.num_tokens,
        num_targets=written.num_targets,
        num_shards=written.num_shards,
        sample=tokenizer.decode(first.tokens),
        sample_targets=tokenizer.decode(first.tokens[first.is_target]),
    )
    return draft.task or kind, facts, length if is_own else written.example_tokens_max


def _task_without_data(inputs: Inputs) -> TaskName:
    has_template = bool(inputs.tokenizer.chat_template)
    if inputs.draft.data_format == "chat" and not has_template:
        raise UserError("the tokenizer has no chat template; name one in data.chat_template")
    task = inputs.draft.task or ("chat" if has_template else "text")
    if inputs.draft.task is None:
        inputs.warnings.append(f"without a sample of the data, the task is taken to be {task}")
    return task


def _write_tokenizer(inputs: Inputs, files: RunFiles) -> None:
    save_tokenizer(inputs.tokenizer, files.tokenizer)
    try:
        pieces = cached_file(
            inputs.tokenizer.name_or_path, SENTENCEPIECE_FILE, local_files_only=True
        )
    except (OSError, ValueError):
        return  # most tokenizers have none
    if pieces:
        shutil.copyfile(pieces, files.tokenizer / SENTENCEPIECE_FILE)


def _write_base(checkpoint: str, files: RunFiles, is_kept: bool) -> HubSource | None:
    """Files in the hub's cache never change, so a hard link will do; a person's folder may."""
    folder, is_on_hub = checkpoint_folder(checkpoint), not Path(checkpoint).is_dir()
    files.base.mkdir()
    for name in weight_files(folder):
        source, target = (folder / name).resolve(), files.base / name
        with suppress(OSError):  # the file system has no links, or it is another one
            if not is_kept:
                target.symlink_to(source)
            elif is_on_hub:
                target.hardlink_to(source)
        if not target.exists():
            shutil.copyfile(source, target)
    return HubSource(repository=checkpoint, revision=folder.name) if is_on_hub else None


def _list_files(draft: RunSpec, files: RunFiles) -> tuple[RunFile, ...]:
    paths = [path for path in sorted(files.root.rglob("*")) if path.is_file()]
    if draft.data.source == "own":
        paths = [path for path in paths if path.parent != files.data]
    return tuple(_describe(path, files) for path in paths)


def _describe(path: Path, files: RunFiles) -> RunFile:
    if not path.is_symlink():
        with path.open("rb") as file:
            os.fsync(file.fileno())  # what is signed must survive a power cut
    name = path.relative_to(files.root).as_posix()
    return RunFile(name=name, num_bytes=path.stat().st_size, sha256=sha256_of(path))

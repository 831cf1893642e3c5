"""Writes a run's genesis states and the files of its manifest to the first peer's directory."""

import shutil
from itertools import chain
from pathlib import Path

import torch
from transformers import AutoModelForCausalLM, PreTrainedModel
from transformers.utils import cached_file

from p2pdiloco.data.chat import end_of_turn_ids
from p2pdiloco.data.image_folders import look_like_images
from p2pdiloco.data.records import Example
from p2pdiloco.data.shards import write_shards
from p2pdiloco.data.tokenizer import save_tokenizer
from p2pdiloco.errors import UserError
from p2pdiloco.export.settings import SENTENCEPIECE_FILE
from p2pdiloco.models import presets, probes
from p2pdiloco.models.adapters import add_adapter
from p2pdiloco.models.checkpoint import (
    BUILT_IN_CODE,
    load_checkpoint,
)
from p2pdiloco.models.fit import Precision
from p2pdiloco.models.run_model import save_untrained
from p2pdiloco.registry import TASKS, TaskName
from p2pdiloco.rollout.prompting import end_tokens_of
from p2pdiloco.run_files import RunFiles
from p2pdiloco_daemon.preflight.inputs import Inputs
from p2pdiloco_daemon.preflight.own_task import write_task
from p2pdiloco_daemon.preflight.report import DataFacts
from p2pdiloco_daemon.preflight.run_writing import (
    Built,
    completed,
    finish_files,
    precision_that_fits,
    write_states,
)
from p2pdiloco_daemon.preflight.vision_build import build_vision_run
from p2pdiloco_daemon.progress import progress_bar

_MOSTLY_IMAGES = (
    'the data is mostly images; to classify them, set task = "vision" (`new --task vision`)'
)


def build_run(inputs: Inputs, directory: Path, *, is_kept: bool) -> Built:
    """A run that `is_kept` does not depend on the owner's files afterwards."""
    draft = inputs.draft
    if draft.data_format == "images":
        return build_vision_run(inputs, directory, is_kept)
    if draft.task or not look_like_images(draft.data.paths, inputs.base):
        return _build_text_run(inputs, directory, is_kept)
    inputs.warnings.append(_MOSTLY_IMAGES)
    try:
        return _build_text_run(inputs, directory, is_kept)
    except UserError as error:
        raise UserError(f"{error}\n{_MOSTLY_IMAGES}") from error


def _build_text_run(inputs: Inputs, directory: Path, is_kept: bool) -> Built:
    draft, files = inputs.draft, RunFiles.in_directory(directory)
    if draft.rl and draft.rl.code:
        write_task(inputs, files)
    precision = precision_that_fits(_num_parameters(inputs), draft)
    model = _original(inputs, precision)
    logits = probes.probe_logits(model)
    _require_room_for_tokens(inputs, model)
    if draft.adapter:
        add_adapter(model, draft.adapter, draft.seed)
    config = presets.config_table(model) if draft.model.checkpoint else None
    genesis = write_states(draft, model, {}, directory).model_copy(update={"config": config})
    if not draft.needs_manifest:
        return Built(completed(draft, genesis, None), logits, precision, None)
    task, data, example_tokens_max = _write_data(inputs, files, model)
    if TASKS[task].data_format == "chat" and draft.adapter:
        _warn_of_untrained_ends(inputs, model)
    _write_tokenizer(inputs, files)
    save_untrained(model, draft, files)
    footprint = probes.measure_footprint(model, example_tokens_max, keeps_logits=not draft.rl)
    manifest = finish_files(inputs, files, model, task, footprint, is_kept)
    if draft.rl:
        end_tokens = end_tokens_of(inputs.tokenizer, model.generation_config)
        manifest = manifest.model_copy(update={"end_tokens": end_tokens})
    spec = completed(draft, genesis.model_copy(update={"manifest": manifest}), data)
    return Built(spec, logits, precision, data)


def _num_parameters(inputs: Inputs) -> int:
    config = presets.build_config(inputs.model, inputs.draft.data.sequence_length)
    with torch.device("meta"):
        return int(AutoModelForCausalLM.from_config(config, **BUILT_IN_CODE).num_parameters())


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

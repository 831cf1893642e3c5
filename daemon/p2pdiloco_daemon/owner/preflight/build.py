"""Builds a run from a draft: writes its initial weights and the files of its manifest.

The initial weights are version 0 of each fragment. The manifest lists what else a node needs: the
task, files such as the data's shards and the tokenizer, and the model's memory footprint.

This module builds the runs of language models, including those that read pictures in a chat.
`data_writing.py` writes their shards, and `language_model.py` loads and measures their models.
`vision_build.py` builds the runs of image classifiers. `inputs.workload` supplies the parts in
which RL differs from training on data.
"""

import shutil
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import torch
from transformers import PretrainedConfig, PreTrainedModel
from transformers.utils import cached_file

from p2pdiloco.data.tokenizing.tokenizer import save_tokenizer
from p2pdiloco.errors import UserError
from p2pdiloco.export.settings import SENTENCEPIECE_FILE
from p2pdiloco.models import presets, probes
from p2pdiloco.models.adapters import adapts_an_end, add_adapter
from p2pdiloco.models.checkpoint import loading
from p2pdiloco.models.experts import stack_names
from p2pdiloco.models.frozen_base.four_bit import is_4bit
from p2pdiloco.models.run_model import save_untrained
from p2pdiloco.models.skeleton import meta_model
from p2pdiloco.spec import AdapterSpec, GenesisSpec, Manifest, RunSpec
from p2pdiloco.spec.files import RunFiles
from p2pdiloco.spec.genesis import BaseFiles
from p2pdiloco.spec.task import Builder
from p2pdiloco_daemon.owner.preflight.data_writing import has_shards, write_data
from p2pdiloco_daemon.owner.preflight.inputs import Inputs, require_settled_reading
from p2pdiloco_daemon.owner.preflight.language_model import (
    FootprintProbe,
    LanguageModel,
    VisionLanguageModel,
)
from p2pdiloco_daemon.owner.preflight.model_placement import showing_load
from p2pdiloco_daemon.owner.preflight.report import DataFacts
from p2pdiloco_daemon.owner.preflight.run_writing import (
    Built,
    completed,
    finish_files,
    name_base_on_hub,
    require_room,
    write_base,
    write_states,
)
from p2pdiloco_daemon.owner.preflight.vision_build import build_vision_run
from p2pdiloco_daemon.training.compute_options import require_base_precision


def build_run(inputs: Inputs, directory: Path, *, is_kept: bool) -> Built:
    """Builds the run in `directory`.

    `is_kept` says that the directory is kept to serve the run from, and not thrown away after a
    check. It must then hold the base's weights itself, instead of symbolic links to the owner's.
    """
    builders: dict[Builder, Callable[[Inputs, Path, bool], Built]] = {
        "language model": partial(_build_language_run, LanguageModel()),
        "vision-language model": partial(_build_language_run, VisionLanguageModel()),
        "image classifier": build_vision_run,
    }
    require_settled_reading(inputs)
    return builders[inputs.draft.task_definition.builder](inputs, directory, is_kept)


@dataclass(frozen=True, slots=True)
class _PreparedModel:
    """The model as the run will train it, and what was known of it before it got its adapter."""

    kind: LanguageModel
    model: PreTrainedModel
    class_name: str
    is_checkpoint_4bit: bool
    original_logits: torch.Tensor | None
    """The built run is checked against these. An adapter has none: its base is a skeleton."""


def _build_language_run(
    model_kind: LanguageModel, inputs: Inputs, directory: Path, is_kept: bool
) -> Built:
    """Builds the run of a language model. Each step needs the result of the one before."""
    draft = inputs.draft
    files = RunFiles.in_directory(directory)
    inputs.workload.write_files(files)
    prepared = _prepare_model(model_kind, inputs)
    base = write_base(inputs, files, is_kept)
    genesis = _write_initial_weights(draft, prepared.model, directory)
    manifest, data_facts = _write_manifest_files(inputs, prepared, genesis, files, base)
    genesis = genesis.model_copy(update={"manifest": manifest})
    return Built(
        spec=completed(draft, genesis, data_facts),
        architecture=prepared.class_name,
        config=prepared.model.config,
        original_logits=prepared.original_logits,
        data=data_facts,
    )


def _prepare_model(model_kind: LanguageModel, inputs: Inputs) -> _PreparedModel:
    """Loads the model, checks it, and adds the draft's adapter. This writes nothing."""
    draft = inputs.draft
    config = presets.build_config(inputs.model, draft.data.sequence_length)
    is_checkpoint_4bit = is_4bit(config)
    _check_before_download(inputs, config)
    name_base_on_hub(inputs)

    with showing_load():
        model = model_kind.load(inputs)
    class_name = type(model).__name__
    original_logits = None if draft.adapter else probes.probe_logits(model)
    _require_embeddings_for_tokenizer(inputs, model)
    inputs.warnings += _checkpoint_warnings(model, draft.adapter, is_checkpoint_4bit)

    if draft.adapter:
        add_adapter(model, draft.adapter, draft.seed)
        inputs.load_initial_adapter(model)
    return _PreparedModel(model_kind, model, class_name, is_checkpoint_4bit, original_logits)


def _check_before_download(inputs: Inputs, config: PretrainedConfig) -> None:
    """Raises UserError if the whole model is too large to train, if this machine cannot hold the
    base as the run requires, or if the data is not found."""
    draft = inputs.draft
    require_base_precision(draft, inputs.machine.options.preferences.precision)
    if not draft.adapter:
        require_room(_num_parameters(inputs, config), draft, inputs.machine.options.device)
    if has_shards(inputs):
        inputs.require_data()


def _write_initial_weights(draft: RunSpec, model: PreTrainedModel, directory: Path) -> GenesisSpec:
    """Writes version 0 of each fragment, and returns a genesis whose manifest is still empty."""
    config = presets.config_table(model) if draft.model.checkpoint else None
    genesis = write_states(draft, model, buffers={}, directory=directory)
    return genesis.model_copy(update={"config": config})


def _write_manifest_files(
    inputs: Inputs, prepared: _PreparedModel, genesis: GenesisSpec, files: RunFiles, base: BaseFiles
) -> tuple[Manifest, DataFacts | None]:
    """Writes the files that members fetch. Returns their manifest, and the facts about the data."""
    model = prepared.model
    probe = FootprintProbe(inputs, prepared.kind, model, prepared.is_checkpoint_4bit, genesis)

    # These steps write the files. A further file belongs here.
    written_data = write_data(inputs, files, model, longest_trainable=probe.longest_trainable)
    _write_tokenizer(inputs, files)
    prepared.kind.save_processor(inputs, files)
    save_untrained(model, inputs.draft, files)  # These are the parts that training never changes.

    # The manifest lists the files that exist by now.
    footprint = probe.measure(written_data.task, written_data.example_tokens_max)
    manifest = finish_files(inputs, files, model, written_data.task, footprint, base)
    manifest = inputs.workload.complete_manifest(manifest, model)
    return manifest, written_data.facts


def _num_parameters(inputs: Inputs, config: PretrainedConfig) -> int:
    source = inputs.model.checkpoint
    with loading(source) if source else nullcontext():
        return int(meta_model(config).num_parameters())


def _checkpoint_warnings(
    model: PreTrainedModel, adapter: AdapterSpec | None, is_checkpoint_4bit: bool
) -> Iterator[str]:
    """Yields warnings where the run treats the checkpoint otherwise than its owner may expect.

    - Without an adapter, a 4-bit model is trained in float32.
    - An adapter with dropout leaves out the experts, which cannot have dropout.
    - An adapter on the embedding or the head unties the two if they are tied.
    """
    if adapter is None:
        if is_checkpoint_4bit:
            yield (
                "the checkpoint is 4-bit, but a whole model is trained in float32, from the "
                "rounded weights; name the original checkpoint, or add an adapter"
            )
        return
    if adapter.dropout and not adapter.targets and stack_names(model):
        yield (
            "the experts are not adapted, because an adapter on experts cannot have dropout; "
            "remove adapter.dropout to train them too"
        )
    is_tied = model.get_output_embeddings().weight is model.get_input_embeddings().weight
    if is_tied and adapts_an_end(model, adapter):
        yield (
            "adapter.targets names one of the tied embedding and head, so the merged model stores "
            "them separately and is larger than the checkpoint"
        )


def _require_embeddings_for_tokenizer(inputs: Inputs, model: PreTrainedModel) -> None:
    """Raises UserError if the tokenizer has more tokens than the model has embeddings."""
    num_tokens = len(inputs.tokenizer)
    num_embeddings = probes.num_embeddings(model)
    # Some checkpoints have added tokens without an embedding, which the data must then avoid.
    num_needed = inputs.tokenizer.vocab_size if inputs.model.checkpoint else num_tokens
    if num_needed <= num_embeddings:
        return
    name = inputs.tokenizer.name_or_path or "bytes"
    problem = (
        f"data.tokenizer {name!r} has {num_tokens} tokens, "
        f"the model has embeddings for {num_embeddings}"
    )
    if inputs.model.checkpoint is None:
        raise UserError(f"{problem}; give model.config a vocab_size of {num_tokens}")
    raise UserError(f"{problem}; save the checkpoint again after resize_token_embeddings")


def _write_tokenizer(inputs: Inputs, files: RunFiles) -> None:
    """Saves the tokenizer, with any SentencePiece model, to the files."""
    save_tokenizer(inputs.tokenizer, files.tokenizer)
    try:
        pieces = cached_file(
            inputs.tokenizer.name_or_path, SENTENCEPIECE_FILE, local_files_only=True
        )
    except OSError, ValueError:
        return  # most tokenizers have no SentencePiece model
    if pieces:
        shutil.copyfile(pieces, files.tokenizer / SENTENCEPIECE_FILE)

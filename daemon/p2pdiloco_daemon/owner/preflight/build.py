"""Builds a run from a draft: writes its initial weights and the files of its manifest.

The initial weights are version 0 of each fragment. The manifest lists what else a node needs: the
task, files such as the data's shards and the tokenizer, and the model's memory footprint.

This module builds the runs of language models, including those that read pictures in a chat.
`vision_build.py` builds those of image classifiers. `inputs.workload` supplies the parts in which
RL differs from training on data.
"""

import json
import shutil
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from itertools import chain
from pathlib import Path

from transformers import PretrainedConfig, PreTrainedModel
from transformers.utils import cached_file

from p2pdiloco.data.chat.rendering import end_of_turn_ids
from p2pdiloco.data.checks.dropped_data import Trainable, with_length_advice
from p2pdiloco.data.checks.judgement import Judge
from p2pdiloco.data.classes import classes_among
from p2pdiloco.data.classification.folders import look_like_images
from p2pdiloco.data.image_chat.detection import find_pictures
from p2pdiloco.data.records import Answers, Example
from p2pdiloco.data.sharding.shards import ShardSummary, shard_writer_for
from p2pdiloco.data.tokenizing.preparation import Preparation
from p2pdiloco.data.tokenizing.tokenizer import save_tokenizer
from p2pdiloco.errors import UserError, one_line
from p2pdiloco.export.settings import SENTENCEPIECE_FILE
from p2pdiloco.features import features_of
from p2pdiloco.models import presets, probes
from p2pdiloco.models.adapters import adapts_an_end, add_adapter
from p2pdiloco.models.checkpoint import checkpoint_folder, loading
from p2pdiloco.models.experts import stack_names
from p2pdiloco.models.frozen_base.four_bit import is_4bit
from p2pdiloco.models.frozen_base.frozen_experts import num_packable_values
from p2pdiloco.models.memory.capacity import with_length
from p2pdiloco.models.memory.fit import BF16_MIN_PARAMETERS
from p2pdiloco.models.pass_memory import bytes_per_token, measure_passes
from p2pdiloco.models.run_model import save_untrained
from p2pdiloco.models.skeleton import meta_model
from p2pdiloco.models.untrained_tokens import (
    embedding_target,
    targets_with_head,
    trains_embedding,
    trains_head,
    untrained_tokens,
)
from p2pdiloco.registry import TaskName
from p2pdiloco.spec import AdapterSpec, Footprint, GenesisSpec, Manifest
from p2pdiloco.spec.files import RunFiles
from p2pdiloco.spec.task import Builder
from p2pdiloco.spec.traits import task_traits
from p2pdiloco_daemon.owner.preflight.inputs import Inputs
from p2pdiloco_daemon.owner.preflight.model_kinds import LanguageModel, VisionLanguageModel
from p2pdiloco_daemon.owner.preflight.report import DataFacts
from p2pdiloco_daemon.owner.preflight.run_writing import (
    Built,
    completed,
    finish_files,
    require_room,
    write_states,
)
from p2pdiloco_daemon.owner.preflight.vision_build import build_vision_run
from p2pdiloco_daemon.system.progress import progress_bar
from p2pdiloco_daemon.training.preview import Preview

_MOSTLY_IMAGES = (
    'the data is mostly images; to classify them, set task = "vision" (`new --task vision`)'
)
_HAS_PICTURES = (
    'the data has pictures; to learn about them, set task = "pictures" (--task pictures) and '
    "choose a vision-language model, such as HuggingFaceTB/SmolVLM-256M-Instruct"
)
_TOKENS_SHOWN = 8
"""The most tokens that a warning lists."""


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
    build = builders[inputs.draft.task_definition.builder]
    advice = _advice_on_pictures(inputs)
    if advice is None:
        return build(inputs, directory, is_kept)
    inputs.warnings.append(advice)
    try:
        return build(inputs, directory, is_kept)
    except UserError as error:
        raise UserError(f"{error}\n{advice}") from error


def _advice_on_pictures(inputs: Inputs) -> str | None:
    """Returns advice for a draft that names no task, if its files have pictures."""
    draft = inputs.draft
    if draft.task or not draft.data.paths:
        return None
    choice = find_pictures(inputs.survey)
    if choice and choice.is_clear:
        return _HAS_PICTURES
    return _MOSTLY_IMAGES if look_like_images(draft.data.paths, inputs.base) else None


def _build_language_run(
    model_kind: LanguageModel, inputs: Inputs, directory: Path, is_kept: bool
) -> Built:
    """Builds the run of a language model: its first weights, data, tokenizer and manifest."""
    draft = inputs.draft
    files = RunFiles.in_directory(directory)
    inputs.workload.write_files(files)
    architecture = presets.build_config(inputs.model, draft.data.sequence_length)
    is_checkpoint_4bit = is_4bit(architecture)
    if not draft.adapter:
        require_room(_num_parameters(inputs, architecture), draft, inputs.machine.options.device)
    # Reading `inputs.data` lists the files. That comes first, so that bad paths are refused before
    # any weights are downloaded.
    data_set = inputs.data if _has_shards(inputs) else None

    model = model_kind.load(inputs)
    class_name = type(model).__name__
    # The logits of the model as it was loaded are kept, to check the built run against them. The
    # base of an adapter is loaded without its weights, so it has none.
    logits = None if draft.adapter else probes.probe_logits(model)
    _require_embeddings_for_tokenizer(inputs, model)
    inputs.warnings += _checkpoint_warnings(model, draft.adapter, is_checkpoint_4bit)
    if draft.adapter:
        add_adapter(model, draft.adapter, draft.seed, has_one_rank=draft.features.has_one_rank)
        inputs.load_start(model)

    config = presets.config_table(model) if draft.model.checkpoint else None
    genesis = write_states(draft, model, {}, directory)  # A language model merges no buffers.
    genesis = genesis.model_copy(update={"config": config})
    if not draft.needs_manifest:
        return Built(completed(draft, genesis, None), class_name, model.config, logits, None)

    if data_set:
        inputs.warnings += model_kind.column_warnings(inputs)
    trainable_length = partial(
        _trainable_length, model_kind, inputs, model, genesis, is_checkpoint_4bit
    )
    task, data, example_tokens_max = _write_data(inputs, data_set, files, model, trainable_length)
    _write_tokenizer(inputs, files)
    model_kind.save_processor(inputs, files)
    save_untrained(model, draft, files)  # These are the parts that training never changes.
    footprint = _measure_footprint(
        model_kind, inputs, model, task, genesis, example_tokens_max, is_checkpoint_4bit
    )
    manifest = finish_files(inputs, files, model, task, footprint, is_kept)
    manifest = inputs.workload.complete_manifest(manifest, model)
    spec = completed(draft, genesis.model_copy(update={"manifest": manifest}), data)
    return Built(spec, class_name, model.config, logits, data)


def _trainable_length(
    model_kind: LanguageModel,
    inputs: Inputs,
    model: PreTrainedModel,
    genesis: GenesisSpec,
    is_checkpoint_4bit: bool,
    task: TaskName,
    length: int,
) -> int | None:
    """Returns the longest length, up to `length`, that this machine could train.

    Memory is measured at that length, because the run's own rows may be far shorter.
    """
    longer = Inputs(with_length(inputs.draft, length), inputs.base)
    num_tokens = length * task_traits(task).num_sequences
    footprint = _measure_footprint(
        model_kind, longer, model, task, genesis, num_tokens, is_checkpoint_4bit
    )
    manifest = Manifest(task=task, files=(), footprint=footprint, versions={})
    genesis = genesis.model_copy(update={"manifest": manifest})
    return inputs.machine.length_max(longer.draft.model_copy(update={"genesis": genesis}), length)


def _measure_footprint(
    model_kind: LanguageModel,
    inputs: Inputs,
    model: PreTrainedModel,
    task: TaskName,
    genesis: GenesisSpec,
    example_tokens_max: int,
    is_checkpoint_4bit: bool,
) -> Footprint:
    """Measures the figures from which each member plans its memory."""
    draft = inputs.draft
    is_rl = not inputs.workload.has_examples
    footprint = probes.measure_footprint(model, example_tokens_max, keeps_logits=not is_rl)
    base_is_4bit = is_checkpoint_4bit and bool(draft.adapter)
    footprint = footprint.model_copy(update={"base_is_4bit": base_is_4bit})

    # Nodes before protocol 9 would refuse the keys `num_expert_parameters` and `passes`.
    allows_new_keys = features_of(draft.protocol_version_with(genesis)).measures_passes
    if allows_new_keys and not footprint.base_is_4bit:
        experts = num_packable_values(model)
        footprint = footprint.model_copy(update={"num_expert_parameters": experts})
    # RL trains on trees of trajectories, for which passes over plain rows say nothing.
    stores_passes = allows_new_keys and not is_rl
    if stores_passes or _misleads_short_probe(model):
        footprint = _with_measured_passes(footprint, inputs, model, task, stores_passes)
    return model_kind.whole_footprint(footprint, model)


def _misleads_short_probe(model: PreTrainedModel) -> bool:
    """Returns whether the memory per token of a short row is a poor guide to that of a long one."""
    has_eager_attention = model.config.get_text_config()._attn_implementation == "eager"
    return has_eager_attention or probes.is_recurrent(model)


def _with_measured_passes(
    footprint: Footprint,
    inputs: Inputs,
    model: PreTrainedModel,
    task: TaskName,
    stores_passes: bool,
) -> Footprint:
    """Measures the memory of forward and backward passes over long rows, and adds the result.

    With `stores_passes`, the footprint gets the measurements themselves. Otherwise they only
    correct its bytes per token, which every release can read.
    """
    traits = task_traits(task)
    length = min(
        footprint.example_tokens_max // traits.num_sequences, inputs.draft.data.sequence_length
    )
    try:
        passes = measure_passes(model, length, packs=traits.marks_answers)
    except (AttributeError, LookupError, OSError, RuntimeError, TypeError, ValueError) as error:
        inputs.warnings.append(
            f"the memory of a step is a rough estimate; measuring it failed: {one_line(error)}"
        )
        return footprint
    if stores_passes:
        return footprint.model_copy(update={"passes": passes})
    may_be_half = model.num_parameters() >= BF16_MIN_PARAMETERS
    # Each pass was measured with fused attention allowed (`is_fused`) and forbidden. Only the first
    # kind counts, because a member without fused attention adds its cost to the estimate itself.
    usable = [each for each in passes if each.is_fused and (may_be_half or not each.is_half)]
    num_logits = probes.num_embeddings(model) if inputs.workload.has_examples else 0
    return footprint.model_copy(update=bytes_per_token(usable, length, num_logits))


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


def _embeddable(example: Example, inputs: Inputs, num_embeddings: int) -> Example:
    """Returns the example, or raises UserError if one of its tokens has no embedding."""
    token = int(example.tokens.max(initial=0))
    if token >= num_embeddings:
        raise UserError(
            f"the data has the token {inputs.tokenizer.decode([token])!r}, for which the model has "
            "no embedding; save the checkpoint again after resize_token_embeddings"
        )
    return example


def _has_shards(inputs: Inputs) -> bool:
    """Returns whether the owner has examples to write as shards.

    If the members bring their own data, the owner may still have a sample. That is written as
    shards too, but members do not get them.
    """
    draft = inputs.draft
    has_data = draft.data.source != "own" or bool(draft.data.paths)
    return draft.needs_manifest and has_data and inputs.workload.has_examples


def _write_data(
    inputs: Inputs,
    data_set: Preparation | None,
    files: RunFiles,
    model: PreTrainedModel,
    trainable_length: Callable[[TaskName, int], int | None],
) -> tuple[TaskName, DataFacts | None, int]:
    """Tokenizes the data and writes the shards.

    Returns the task, the facts about the data (None without data), and the tokens of the longest
    example. `trainable_length` bounds the lengths that are advised for a task.
    """
    draft = inputs.draft
    tokenizer = inputs.tokenizer
    length = draft.data.sequence_length
    if not inputs.workload.has_examples:
        return draft.task_name, None, length
    example_tokens_max = length * draft.traits.num_sequences
    if data_set is None:
        task = _task_without_data(inputs)
        if task_traits(task).imitates_answers and not trains_head(model):
            inputs.warnings += _untrained_token_warnings(inputs, model, end_of_turn_ids(tokenizer))
        return task, None, example_tokens_max
    files.data.mkdir(parents=True, exist_ok=True)
    validation = data_set.validation
    with progress_bar("tokenizing") as progress:
        data_task, examples = data_set.examples(progress)
        held_out = validation.examples(data_task, tokenizer) if validation else None
        num_embeddings = probes.num_embeddings(model)
        if len(tokenizer) > num_embeddings:
            examples = (_embeddable(example, inputs, num_embeddings) for example in examples)
            if held_out:
                held_out = (_embeddable(example, inputs, num_embeddings) for example in held_out)
        trainable = partial(trainable_length, draft.task or data_task)
        positions = inputs.positions(model.config)
        examples = with_length_advice(examples, inputs.report, positions, trainable)
        first = next(examples)
        judge = Judge(data_task, tokenizer)
        examples = judge.observed(chain([first], examples))
        max_tokens = draft.data.max_tokens
        write_shards = shard_writer_for(draft.task_definition, draft.data)
        written = write_shards(
            examples, data_task, tokenizer, length, files.data, max_tokens, held_out
        )
    _warn_about_data(inputs, model, judge, trainable)
    inputs.warnings += written.warnings()
    facts = _data_facts(inputs, data_set, written, first)
    # The owner has only a sample of members' own data, so a member may have longer examples.
    if draft.data.source != "own":
        example_tokens_max = written.example_tokens_max
    return draft.task or data_task, facts, example_tokens_max


def _warn_about_data(
    inputs: Inputs, model: PreTrainedModel, judge: Judge, trainable: Trainable
) -> None:
    """Adds the warnings about the data to `inputs`. The judge must have seen the examples."""
    draft = inputs.draft
    positions = inputs.positions(model.config)
    inputs.warnings += judge.warnings(inputs.report, draft.data, positions, trainable)
    if not trains_head(model):
        inputs.warnings += _untrained_token_warnings(inputs, model, judge.key_tokens())
    if not trains_embedding(model):
        inputs.warnings += _unreadable_token_warnings(inputs, model, judge.key_inputs())


def _data_facts(
    inputs: Inputs, data_set: Preparation, written: ShardSummary, first_example: Example
) -> DataFacts:
    """Returns what the report says about the data that has been written."""
    tokenizer = inputs.tokenizer
    validation = data_set.validation
    preview = Preview.of(first_example, tokenizer.decode, inputs.draft.traits)
    return DataFacts(
        # `answers` counts how often each short answer occurs. Only the classes that follow from
        # those counts are reported.
        files=replace(inputs.report, answers=Answers()),
        classes=classes_among(inputs.report.answers),
        num_examples=written.num_examples,
        num_held_out=written.num_held_out,
        num_tokens=written.num_tokens,
        num_targets=written.num_targets,
        num_shards=written.num_shards,
        sample=preview.whole,
        sample_prompt=preview.prompt,
        sample_targets=preview.targets,
        sample_rejected=preview.rejected,
        validation_files=replace(validation.report, answers=Answers()) if validation else None,
        num_validation=written.num_validation,
        num_copies=written.num_copies,
        num_rows=written.num_rows,
        num_held_out_rows=written.num_held_out_rows,
    )


def _untrained_token_warnings(
    inputs: Inputs, model: PreTrainedModel, tokens: list[int]
) -> Iterator[str]:
    """Yields a warning about target tokens that an adapter cannot learn with a frozen head."""
    tokenizer = inputs.tokenizer
    folder = checkpoint_folder(str(inputs.model.checkpoint))
    untrained = untrained_tokens(model, folder, tokens, tokenizer.added_tokens_decoder)
    if not untrained:
        return
    ends = end_of_turn_ids(tokenizer)
    names = []
    for token in untrained:
        quoted = repr(tokenizer.decode([token]))
        names.append(f"the end token {quoted}" if token in ends else quoted)
    listing = ", ".join(names[:_TOKENS_SHOWN])
    if len(names) > _TOKENS_SHOWN:
        listing += ", ..."
    yield (
        f"the model has never learnt {listing}, and "
        "with a frozen head it can hardly learn to write that; set adapter.targets = "
        f"{json.dumps(targets_with_head(model))}, or take an instruct model"
    )


def _unreadable_token_warnings(
    inputs: Inputs, model: PreTrainedModel, tokens: list[int]
) -> Iterator[str]:
    """Yields a warning about input tokens that a frozen embedding makes look alike."""
    tokenizer = inputs.tokenizer
    folder = checkpoint_folder(str(inputs.model.checkpoint))
    added = tokenizer.added_tokens_decoder
    untrained = untrained_tokens(model, folder, tokens, added, as_input=True)
    if untrained:
        listing = ", ".join(repr(tokenizer.decode([each])) for each in untrained[:_TOKENS_SHOWN])
        yield (
            f"the model has never learnt to read {listing}, and with a frozen embedding it can "
            f"hardly tell such tokens apart; name {embedding_target(model)} in adapter.targets "
            "beside the other layers, or use ordinary words"
        )


def _task_without_data(inputs: Inputs) -> TaskName:
    """Returns the draft's task, or guesses it from whether the tokenizer has a chat template."""
    has_template = bool(inputs.tokenizer.chat_template)
    if inputs.draft.traits.imitates_answers and not has_template:
        raise UserError("the tokenizer has no chat template; name one in data.chat_template")
    guess = "chat" if has_template else "text"
    task = inputs.draft.task or guess
    if inputs.draft.task is None:
        inputs.warnings.append(f"without a sample of the data, the task is taken to be {task}")
    return task


def _write_tokenizer(inputs: Inputs, files: RunFiles) -> None:
    """Saves the tokenizer, with any SentencePiece model, to the files."""
    save_tokenizer(inputs.tokenizer, files.tokenizer)
    try:
        pieces = cached_file(
            inputs.tokenizer.name_or_path, SENTENCEPIECE_FILE, local_files_only=True
        )
    except (OSError, ValueError):
        return  # most tokenizers have no SentencePiece model
    if pieces:
        shutil.copyfile(pieces, files.tokenizer / SENTENCEPIECE_FILE)

"""Tokenizes the owner's data for a language model, writes its shards, and warns of its flaws."""

import json
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from functools import partial
from itertools import chain

from transformers import PreTrainedModel

from p2pdiloco.data.chat.rendering import end_of_turn_ids
from p2pdiloco.data.checks.dropped_data import Trainable, with_length_advice
from p2pdiloco.data.checks.judgement import Judge
from p2pdiloco.data.classes import classes_among
from p2pdiloco.data.records import Answers, Example
from p2pdiloco.data.sharding.shards import ShardSummary, shard_writer_for
from p2pdiloco.data.tokenizing.preparation import Preparation
from p2pdiloco.errors import UserError
from p2pdiloco.models import probes
from p2pdiloco.models.checkpoint import checkpoint_folder
from p2pdiloco.models.untrained_tokens import (
    embedding_target,
    targets_with_head,
    trains_embedding,
    trains_head,
    untrained_tokens,
)
from p2pdiloco.registry import TaskName
from p2pdiloco.spec.files import RunFiles
from p2pdiloco.spec.task import task_traits
from p2pdiloco_daemon.owner.preflight.inputs import Inputs
from p2pdiloco_daemon.owner.preflight.report import DataFacts
from p2pdiloco_daemon.system.processes.worker_pool import WorkerPool
from p2pdiloco_daemon.system.progress import progress_bar
from p2pdiloco_daemon.training.preview import Preview

_TOKENS_SHOWN = 8
"""The most tokens that a warning lists."""


@dataclass(frozen=True, slots=True)
class WrittenData:
    """What is known of a run once its data has been read."""

    task: TaskName
    """The task that the draft names, or else the one that its data suggests."""
    example_tokens_max: int
    facts: DataFacts | None = None
    """The description for the owner's report, if the owner has examples."""


def has_shards(inputs: Inputs) -> bool:
    """Returns whether the owner has examples to write as shards.

    If the members bring their own data, the owner may still have a sample. That is written as
    shards too, but members do not get them.
    """
    draft = inputs.draft
    has_data = draft.data.source != "own" or bool(draft.data.paths)
    return has_data and inputs.workload.has_examples


def write_data(
    inputs: Inputs,
    files: RunFiles,
    model: PreTrainedModel,
    longest_trainable: Callable[[TaskName, int], int | None],
) -> WrittenData:
    """Tokenizes the data and writes the shards.

    If rows are too long, `longest_trainable` bounds the length that the owner is advised to set.
    """
    draft = inputs.draft
    tokenizer = inputs.tokenizer
    length = draft.data.sequence_length
    if not inputs.workload.has_examples:
        return WrittenData(draft.task_name, length)
    example_tokens_max = length * draft.traits.num_sequences
    if not has_shards(inputs):
        task = _task_without_data(inputs)
        if task_traits(task).imitates_answers and not trains_head(model):
            inputs.warnings += _untrained_token_warnings(inputs, model, end_of_turn_ids(tokenizer))
        return WrittenData(task, example_tokens_max)
    data_set = inputs.data
    files.data.mkdir(parents=True, exist_ok=True)
    with progress_bar("tokenizing") as progress, WorkerPool(inputs.machine.num_cores) as pool:
        task, examples = data_set.examples(progress, pool.map)
        validation = data_set.validation
        held_out = validation.examples(task, data_set.tokenizer) if validation else None
        num_embeddings = probes.num_embeddings(model)
        if len(tokenizer) > num_embeddings:
            examples = (_embeddable(example, inputs, num_embeddings) for example in examples)
            if held_out:
                held_out = (_embeddable(example, inputs, num_embeddings) for example in held_out)
        trainable = partial(longest_trainable, task)
        positions = inputs.positions(model.config)
        examples = with_length_advice(examples, inputs.report, positions, trainable)
        first = next(examples)
        judge = Judge(task, tokenizer)
        examples = judge.observed(chain([first], examples))
        max_tokens = draft.data.max_tokens
        write_shards = shard_writer_for(draft.task_definition, draft.data)
        written = write_shards(examples, task, tokenizer, length, files.data, max_tokens, held_out)
    _warn_about_data(inputs, model, judge, trainable)
    inputs.warnings += written.warnings()
    facts = _data_facts(inputs, data_set, written, first)
    # The owner has only a sample of members' own data, so a member may have longer examples.
    if draft.data.source != "own":
        example_tokens_max = written.example_tokens_max
    return WrittenData(task, example_tokens_max, facts)


def _embeddable(example: Example, inputs: Inputs, num_embeddings: int) -> Example:
    """Returns the example, or raises UserError if one of its tokens has no embedding."""
    token = int(example.tokens.max(initial=0))
    if token >= num_embeddings:
        raise UserError(
            f"the data has the token {inputs.tokenizer.decode([token])!r}, for which the model has "
            "no embedding; save the checkpoint again after resize_token_embeddings"
        )
    return example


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
        validation_name=validation.name if validation else "",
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

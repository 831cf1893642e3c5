"""Reads a sample of a draft's data, and chooses the sequence length, targets and epochs.

The targets are `adapter.targets`, the layers that get an adapter. They gain the head or the
embedding if the data has tokens that the model has never learnt. The length is raised only if chats
would not fit. A `Judge` collects statistics on the sample's tokens.

An RL draft has no data, so its model decides its length, and whether its base is held in 4 bits.
"""

import math
from contextlib import suppress
from itertools import islice, repeat
from pathlib import Path

from transformers import GenerationConfig, PretrainedConfig, PreTrainedTokenizerBase

from p2pdiloco.data.chat.long_chats import USUAL_CHARACTERS_PER_TOKEN
from p2pdiloco.data.chat.rendering import end_of_turn_ids
from p2pdiloco.data.chat.row_defaults import defaults_of_rows, thinks_by_default, with_run_defaults
from p2pdiloco.data.checks.judgement import Judge
from p2pdiloco.data.records import Conversation, DataReport, Example, Record
from p2pdiloco.data.row_shapes.values import CLASS_NUMBERS
from p2pdiloco.data.tokenizing.examples import choose_encoder, nonempty, num_characters
from p2pdiloco.data.tokenizing.task_reader import reader_for, sampled_records
from p2pdiloco.models.adapters import add_adapter
from p2pdiloco.models.checkpoint import checkpoint_folder, load_config, loading, max_positions
from p2pdiloco.models.frozen_base.four_bit import is_4bit
from p2pdiloco.models.memory.capacity import with_length
from p2pdiloco.models.skeleton import meta_model
from p2pdiloco.models.untrained_tokens import (
    embedding_target,
    targets_with_head,
    trains_embedding,
    trains_head,
    untrained_tokens,
)
from p2pdiloco.recipes import with_defaults
from p2pdiloco.recipes.drafts import FINE_TUNING_EPOCHS, epochs_for
from p2pdiloco.registry import TaskName
from p2pdiloco.spec import DataSpec, RunSpec
from p2pdiloco.spec.task import task_traits
from p2pdiloco_daemon.owner.preflight.inputs import Inputs, require_task_for_pictures
from p2pdiloco_daemon.owner.preflight.language_model import sketch_rl_run, sketch_run
from p2pdiloco_daemon.owner.preflight.launch import SURVEY, Survey, SurveyRequest, with_targets
from p2pdiloco_daemon.owner.preflight.machines import (
    CARDS_GIB,
    gpus_that_join,
    machines_in_4bit,
    smallest_card_length,
)
from p2pdiloco_daemon.system.libraries import quiet_libraries
from p2pdiloco_daemon.system.processes.call import serve
from p2pdiloco_daemon.training.preview import Preview, is_interpreted, reading_rows

USUAL_LENGTH = 4096
"""The survey chooses up to this length for any model. Every member needs memory for the longest
example, so it goes further only as far as the smallest GPU can follow."""

EXAMPLES_MADE = 200
"""The examples that the survey tokenizes, which takes about a second."""

THINKING_LENGTH = 4096
"""The length for a model that thinks, which often takes a thousand tokens for an easy question. A
longer one would let a gaming card generate hardly any answers at once."""


def survey(request: SurveyRequest) -> Survey:
    """Returns the settings that a sample of the data calls for, with notes that explain them.

    Raises UserError if the model or the data cannot be read.
    """
    quiet_libraries()
    draft = request.draft
    if draft.traits.rolls_out:
        return _survey_rl(request)
    inputs = Inputs(draft, request.base)
    tokenizer = inputs.tokenizer
    if draft.data.dataset:  # Drafting has looked for pictures only in files.
        require_task_for_pictures(inputs)
    config = load_config(str(inputs.model.checkpoint))
    positions = max_positions(config)
    length = draft.data.sequence_length
    limit = min(positions or USUAL_LENGTH, USUAL_LENGTH)
    # The length is chosen for whole chats, since splitting shortens history and repeats tokens.
    data = with_defaults(draft).data
    data = data.model_copy(update={"sequence_length": limit, "long_rows": "truncate"})
    notes = []
    if data.prompt_column and not (draft.task or tokenizer.chat_template):
        draft = draft.model_copy(update={"task": "text"})
        notes.append(
            "the model has no chat template, so each row is learnt as plain text: the input, an "
            "empty line and the answer; an instruct model would learn the answers alone"
        )
    first, records = _sampled_records(data, draft.task, inputs)
    if CLASS_NUMBERS in inputs.report.left_out and "data.class_names" not in request.fixed:
        data = data.model_copy(update={"class_names": True})
        inputs.report.restore(DataReport())
        first, records = _sampled_records(data, draft.task, inputs)
        notes.append("classes are learnt by their names in the data (data.class_names)")
    sample = _even_sample(records)
    report = inputs.report
    reader_warnings = list(report.warnings)
    chats = [record for record in records if isinstance(record, Conversation)]
    tokenizer = with_run_defaults(tokenizer, defaults_of_rows(chats, tokenizer), data)
    task, encoder, _ = choose_encoder(zip(repeat(0), sample), data, draft.task, tokenizer, report)
    judge = Judge(task, tokenizer)
    encoded = encoder.examples(encoder.pieces(sample))
    examples = list(judge.observed(islice(encoded, EXAMPLES_MADE)))
    longest = _longest_sequence(examples, report, task)
    targets, target_notes = _choose_targets(request, inputs, config, judge)
    traits = task_traits(task)
    is_fixed = "data.sequence_length" in request.fixed
    if traits.marks_answers and longest > length and not is_fixed:
        next_power_of_two = 1 << (longest - 1).bit_length()
        needed = min(next_power_of_two, positions or next_power_of_two)
        length = _affordable_length(with_targets(draft, targets), request.base, task, needed)
        cut = data.model_copy(update={"sequence_length": length})
        excess = _excess_share(sample, cut, task, tokenizer) if longest > limit else 0.0
        verb = "splits" if traits.splits_chats and _num_answers(sample[0]) > 1 else "cuts"
        notes.append(_length_note(length, needed, positions, excess, verb))
    reading = []
    if is_interpreted(report):
        example = next(encoder.examples(encoder.pieces([first])), None)
        if example:
            rows = reading_rows(Preview.of(example, tokenizer.decode, traits), report)
            reading = [f"{label}: {text}" for label, text in rows.items()]
        reading += [f"warning: {each}" for each in reader_warnings]
    return Survey(
        task=draft.task,
        sequence_length=length,
        class_names=data.class_names,
        targets=targets,
        epochs=_choose_epochs(records, task, length),
        notes=[*notes, *target_notes],
        reading=reading,
    )


def _longest_sequence(examples: list[Example], report: DataReport, task: TaskName) -> int:
    """Returns the tokens of the sample's longest sequence, even if that has made no example."""
    if report.lengths:
        return max(report.lengths)
    parts = (each for example in nonempty(iter(examples), report) for each in example.sequences())
    longest = max(len(each.tokens) for each in parts)
    return longest // task_traits(task).num_sequences


def _affordable_length(draft: RunSpec, base: Path, task: TaskName, needed: int) -> int:
    """Returns the length that the data needs, or as much of it as the smallest GPU allows."""
    if needed <= USUAL_LENGTH:
        return needed
    run = sketch_run(Inputs(with_length(with_defaults(draft), needed), base), draft.task or task)
    fitting = smallest_card_length(run) if run else None
    return max(USUAL_LENGTH, fitting or 0)


def _excess_share(
    sample: list[Record], data: DataSpec, task: TaskName, tokenizer: PreTrainedTokenizerBase
) -> float:
    """Returns the share of the sample's text that lies beyond the sequence length."""
    report = DataReport()
    _, encoder, _ = choose_encoder(zip(repeat(0), sample), data, task, tokenizer, report)
    list(encoder.examples(encoder.pieces(sample)))  # This fills the report.
    return report.num_characters_lost / report.num_characters if report.lengths else 0.0


def _choose_targets(
    request: SurveyRequest, inputs: Inputs, config: PretrainedConfig, judge: Judge
) -> tuple[tuple[str, ...], list[str]]:
    """Returns new `adapter.targets` and notes if the data needs a trained head or embedding."""
    draft = request.draft
    if not draft.adapter or "adapter.targets" in request.fixed:
        return (), []
    written = _untrained(inputs, config, judge.key_tokens())
    # The embedding is left alone where pictures take the place of some of its rows.
    own = [] if draft.traits.takes_pictures else judge.key_inputs()
    read = _untrained(inputs, config, own, as_input=True) if own else []
    if not (written or read):
        return (), []
    model = meta_model(config)
    add_adapter(model, draft.adapter, draft.seed)
    *usual, head = targets_with_head(model)
    needed = {}
    if written and not trains_head(model):
        needed[head] = written
    if read and not trains_embedding(model):
        needed[embedding_target(model)] = read
    if not needed:
        return (), []
    notes = [
        f"adapter.targets includes {name}, because the data has tokens that the "
        f"model seems never to have learnt, such as {inputs.tokenizer.decode(tokens[:1])!r}"
        for name, tokens in needed.items()
    ]
    return (*(draft.adapter.targets or usual), *needed), notes


def _choose_epochs(records: list[Record], task: TaskName, length: int) -> int:
    if not task_traits(task).imitates_answers:
        return FINE_TUNING_EPOCHS
    if task_traits(task).splits_chats:
        return epochs_for(sum(_num_pieces(record, length) for record in records))
    return epochs_for(len(records))


def _sampled_records(
    data: DataSpec, task: TaskName | None, inputs: Inputs
) -> tuple[Record, list[Record]]:
    """Returns the data's first record, and a sample that begins with the longest.

    The sample has all records of small data, or else some from all over it.
    """
    reader = reader_for(task, data, inputs.tokenizer)
    sources = reader.sources(inputs.base, inputs.report)
    records = sampled_records(reader, sources, data, inputs.report)
    return records[0], sorted(records, key=num_characters, reverse=True)


def _even_sample(records: list[Record]) -> list[Record]:
    """Returns up to `EXAMPLES_MADE` evenly spaced records, of records that begin with the longest.

    It skips the longest 1 %, which are not worth memory on every member.
    """
    num_skipped = len(records) // 100
    stride = math.ceil(len(records) / EXAMPLES_MADE)
    return records[num_skipped::stride]


def _num_answers(record: Record) -> int:
    messages = record.messages if isinstance(record, Conversation) else []
    return sum(message["role"] == "assistant" for message in messages)


def _num_pieces(record: Record, length: int) -> int:
    """Estimates the fewest examples into which a chat is split, without tokenizing it."""
    num_filled = num_characters(record) // (USUAL_CHARACTERS_PER_TOKEN * length)
    return max(1, min(num_filled, _num_answers(record)))


def _length_note(length: int, needed: int, positions: int | None, excess: float, verb: str) -> str:
    """Says what the chosen length costs, if the share `excess` of the text lies beyond it.

    `needed` is the length that the data calls for, and `verb` says what happens to a longer chat.
    """
    chosen = f"data.sequence_length is {length:,} tokens"
    if not excess:
        return f"{chosen}, so that the chats fit"
    cost = f"{chosen}, which {verb} some chats ({max(0.01, excess):.0%} of the text lies beyond it)"
    if length == positions:
        return f"{cost}; the model takes no more"
    if length == needed:  # The length of the longest chats was only estimated.
        return cost
    small = f"GPUs of {min(CARDS_GIB)} GB"
    return f"{cost}; --max-length {needed} keeps more, but may slow down or shut out {small}"


def _untrained(
    inputs: Inputs, config: PretrainedConfig, tokens: list[int], *, as_input: bool = False
) -> list[int]:
    """Returns those of `tokens` that the model seems never to have been trained on.

    This downloads no weights. If they are not here yet, it returns the end-of-turn tokens at which
    the model does not stop, because those are untrained in most base models.
    """
    source = str(inputs.model.checkpoint)
    tokenizer = inputs.tokenizer
    with loading(source):
        model = meta_model(config)
        added = tokenizer.added_tokens_decoder
        with suppress(FileNotFoundError):
            return untrained_tokens(
                model, checkpoint_folder(source), tokens, added, as_input=as_input
            )
    eos = config.get_text_config().eos_token_id
    with suppress(OSError):
        eos = GenerationConfig.from_pretrained(source).eos_token_id
    model_stops = eos if isinstance(eos, list) else [eos]
    stops = [tokenizer.eos_token_id, *model_stops]
    return [token for token in end_of_turn_ids(tokenizer) if token in tokens and token not in stops]


def _survey_rl(request: SurveyRequest) -> Survey:
    """Returns the settings that an RL draft's model calls for, with notes that explain them.

    The model's weights are not fetched. Raises UserError if its other files cannot be read.
    """
    draft = with_defaults(request.draft)
    inputs = Inputs(draft, request.base)
    config = load_config(str(inputs.model.checkpoint))
    notes = []
    length = draft.data.sequence_length
    if "data.sequence_length" not in request.fixed and thinks_by_default(inputs.tokenizer):
        positions = max_positions(config)
        length = max(length, min(THINKING_LENGTH, positions or THINKING_LENGTH))
        notes.append(
            f"the model thinks before it answers, so data.sequence_length is {length:,} tokens; "
            "--max-length chooses another"
        )
    reason = None
    if draft.adapter and "rl.load_in_4bit" not in request.fixed:
        longer = Inputs(with_length(draft, length), request.base)
        reason = "as it is stored" if is_4bit(config) else _reason_to_quantize(longer)
    if reason:
        notes.append(
            f"every member holds the base in 4 bits, {reason}; --set rl.load_in_4bit=false trains "
            "on it in 16 bits"
        )
    return Survey(task=draft.task, sequence_length=length, loads_in_4bit=bool(reason), notes=notes)


def _reason_to_quantize(inputs: Inputs) -> str | None:
    machines = machines_in_4bit(sketch_rl_run(inputs))
    return f"so that {gpus_that_join(machines)}" if machines else None


if __name__ == "__main__":
    serve(SURVEY, lambda request, _: survey(request))

"""Reads the test rows as `train` reads its validation files, and tokenizes them for each model."""

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from transformers import PreTrainedTokenizerBase

from p2pdiloco.data.chat.prompt_defaults import PromptDefaults, defaults_in, with_defaults
from p2pdiloco.data.chat.row_defaults import defaults_of_rows
from p2pdiloco.data.checks.refusals import settled
from p2pdiloco.data.records import Conversation, DataReport, Example, Record
from p2pdiloco.data.tokenizing.examples import choose_encoder, guess_task
from p2pdiloco.data.tokenizing.validation import Validation
from p2pdiloco.errors import UserError
from p2pdiloco.registry import TaskName
from p2pdiloco.spec import DataSpec
from p2pdiloco.spec.task import task_definition, task_traits
from p2pdiloco_daemon.member.own_columns import own_data_spec
from p2pdiloco_daemon.workflows.evaluate.candidates import Candidate

USUAL_LENGTH = 2048
"""The most tokens of an example, unless a run had more. A run's own length is often too short,
because it is fitted to the training rows."""


@dataclass(frozen=True, slots=True)
class Rows:
    """The records of the test files."""

    records: list[Record]
    data: DataSpec
    """How they are read, with the length to which examples are cut."""
    kind: TaskName
    """Whether they are scored as chats or as text."""
    report: DataReport

    @property
    def has_answers(self) -> bool:
        return task_traits(self.kind).marks_answers


@dataclass(frozen=True, slots=True)
class TokenizedRows:
    """The rows as one model gets them."""

    examples: dict[int, list[Example]]
    """The examples of each row that has any, by the index of its record."""
    report: DataReport


class _TestFiles(Validation):
    name = "--data"


def read_rows(
    paths: Sequence[str], settings: Sequence[str], length: int | None, models: Sequence[Candidate]
) -> Rows:
    """Reads the files with the first run's columns if they have those. Raises UserError.

    `settings` are the user's, as `data.KEY=VALUE`. Each model adds its own system message later.
    """
    specs = [each.tasks[0].spec for each in models if each.tasks]
    local = {"source": "files", "paths": tuple(paths), "eval_paths": (), "dataset": None}
    local |= {"system": None, "max_tokens": None, "chat_template": None}
    of_run = (specs[0].data if specs else DataSpec()).model_copy(update=local)
    learns_text = bool(specs) and specs[0].traits.packs_documents
    task = task_definition("text" if learns_text else "chat")
    data, _ = own_data_spec(of_run, task, settings)
    records, report = _read(data, models[0].tokenizer)
    if (certain := settled(data, report)) != data:
        data = certain
        records, report = _read(data, models[0].tokenizer)
    can_chat = all(each.tokenizer.chat_template for each in models)
    kind = guess_task(records) if can_chat else "text"
    wanted = length or max([USUAL_LENGTH, *(spec.data.sequence_length for spec in specs)])
    limit = min([wanted, *filter(None, (each.num_positions for each in models))])
    cutting = {"sequence_length": limit, "long_rows": "split", "prefix_trees": False}
    return Rows(records, data.model_copy(update=cutting), kind, report)


def tokenized(rows: Rows, model: Candidate) -> TokenizedRows:
    """Makes the examples for a model. Raises UserError if no row has any."""
    tokenizer = model.tokenizer
    if not model.tasks and defaults_in(tokenizer) == PromptDefaults():
        # A base model is asked as a run would ask it, so it thinks only if the rows do.
        chats = (each for each in rows.records if isinstance(each, Conversation))
        thinking = defaults_of_rows(chats, tokenizer).thinking
        tokenizer = with_defaults(tokenizer, PromptDefaults(thinking=thinking))
    report = DataReport()
    _, encoder, _ = choose_encoder(iter(()), rows.data, rows.kind, tokenizer, report)
    examples = {}
    for index, record in enumerate(rows.records):
        made = [each for each in encoder.examples(encoder.pieces([record])) if each.num_targets]
        if made:
            examples[index] = made
    if not examples:
        raise UserError("\n  ".join([f"no row can be scored with {model.name}", *report.lines()]))
    return TokenizedRows(examples, report)


def _read(data: DataSpec, tokenizer: PreTrainedTokenizerBase) -> tuple[list[Record], DataReport]:
    files = _TestFiles(data.model_copy(update={"eval_paths": data.paths}), Path(), None, tokenizer)
    return list(files.records()), files.report

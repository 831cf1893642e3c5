"""Chooses the columns of a table when `columns.py` is in doubt and nobody can be asked.

A command in a script must go on working, however many doubts `columns.py` learns to have. The rules
here are therefore frozen: they give the columns that release 0.5.0 chose without asking, and a test
compares them with that release. Better guesses belong in `columns.py`.
"""

import re
from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import islice
from pathlib import Path

from p2pdiloco.data.chat.conversations import Cells
from p2pdiloco.data.formats.csv_layout import UNNAMED
from p2pdiloco.data.reader import read_records
from p2pdiloco.data.records import DataReport, Record
from p2pdiloco.data.row_shapes.pair_rows import NO_PROMPT
from p2pdiloco.data.row_shapes.rows import BAD_ROWS_MAX
from p2pdiloco.data.tables.columns import DOCUMENT_CHARACTERS, Keys, completion_keys, names_in
from p2pdiloco.data.tables.file_sample import CHARACTERS_MAX
from p2pdiloco.data.tables.survey import DataSurvey
from p2pdiloco.data.tables.table import Column, Table
from p2pdiloco.errors import UserError
from p2pdiloco.spec import DataSpec

_BOOKKEEPING = re.compile(
    r"(.*_)?(date|time|timestamp|at|url|path|count|length|tokens|license)|id|meta(data)?|unnamed.*"
)
_DESCRIPTIVE = re.compile(
    r"(.*_)?(id|source|title|author|lang|language|file|filename|chapter|page|year|domain|dump)"
)


def fallback_columns(survey: DataSurvey, named: Keys, *, wants_pairs: bool) -> Keys | None:
    """Returns the keys of [data] to fall back on, including those that the owner has `named`.

    Returns None if the rules give no choice, or if their choice is surely wrong: the reader refuses
    it, or it gives no pairs with prompts to a task that `wants_pairs`.
    """
    if named.keys() & {"chosen_column", "rejected_column"}:
        return None
    keys = {} if wants_pairs and not named else _by_rule(survey, named)
    if keys is None:
        return None
    try:
        records = list(_first_records(with_keys(survey.data, keys), survey.base))
    except UserError:
        return None
    return None if wants_pairs and not _are_pairs(records) else keys


def with_keys(data: DataSpec, keys: Keys) -> DataSpec:
    """Returns the table [data] as a new run with these columns would have it."""
    changes = {key: tuple(each) if isinstance(each, list) else each for key, each in keys.items()}
    if "completion_column" in keys and "labelled" not in data.model_fields_set:
        changes["labelled"] = True
    return data.model_copy(update=changes)


def read_error(data: DataSpec, base: Path) -> UserError | None:
    """Returns the error from reading the start of the data, or None if there is none."""
    try:
        list(_first_records(data, base))
    except UserError as error:
        return error
    return None


def _first_records(data: DataSpec, base: Path) -> Iterator[Record]:
    num_characters = 0
    for record in islice(read_records(data, base, DataReport()), BAD_ROWS_MAX):
        yield record
        num_characters += len(str(record))
        if num_characters > CHARACTERS_MAX:
            return


def _are_pairs(records: Sequence[Record]) -> bool:
    """Returns whether there are pairs, of which at least half have a prompt."""
    sides = [record.rejected for record in records]
    num_whole = sum(isinstance(side, Record) for side in sides)
    num_without_prompt = sum(isinstance(side, str) and NO_PROMPT in side for side in sides)
    return num_whole >= max(1, num_without_prompt)


def _by_rule(survey: DataSurvey, named: Keys) -> Keys | None:
    sample = survey.first_rows()
    columns = [] if sample.recognized_columns else _regular_columns(sample.rows)
    names = set(names_in(named))
    if columns and not names <= {each.name for each in columns}:
        return None
    free = [each for each in columns if each.name not in names and _may_be_learnt(each)]
    candidates = [each for each in free if not any(map(each.numbers, free))]
    candidates.sort(key=lambda each: -each.length)
    if named:
        return _completed(named, candidates)
    if not candidates:
        return {}
    chats = [each for each in candidates if each.holds_chats]
    if chats:
        return {"messages_column": chats[0].name} if len(chats) == 1 else None
    is_named_by_sentence = candidates[0].name.count("_") > 1
    if is_named_by_sentence and any(each.is_named_like_a_class for each in candidates):
        return None  # The table has no header.
    return _unnamed(candidates, len(columns))


def _regular_columns(rows: Sequence[Cells]) -> list[Column]:
    """Returns the columns that have a name, and that at least a fifth of the rows have."""
    counts = Counter(name for row in rows for name in row if not UNNAMED.fullmatch(name))
    return [each for each in Table(rows).columns if 5 * counts[each.name] >= len(rows)]


def _may_be_learnt(column: Column) -> bool:
    if column.has_a_known_name and column.name != "id":
        return True
    is_bookkeeping = column.has_another_use or _BOOKKEEPING.fullmatch(column.name)
    return not (is_bookkeeping or column.holds_keys_or_objects)


def _completed(named: Keys, candidates: list[Column]) -> Keys | None:
    """Adds the input for a named answer, or the answer for named inputs, if only one fits."""
    has_prompt = "prompt_column" in named
    if has_prompt == ("completion_column" in named):
        return named
    main = [each for each in candidates if not _DESCRIPTIVE.fullmatch(each.name)]
    fitting = [each for each in main if each.is_answer == has_prompt] or main or candidates
    if len(fitting) != 1:
        return None
    name = fitting[0].name
    return {**named, "completion_column": name} if has_prompt else {"prompt_column": name, **named}


def _unnamed(candidates: list[Column], num_columns: int) -> Keys | None:
    """Chooses plain text, or an input with its only possible answer."""
    prompt = min(candidates, key=lambda each: (each.is_named_answer, not each.is_named_prompt))
    others = [each for each in candidates if each is not prompt]
    main = [each for each in others if not _DESCRIPTIVE.fullmatch(each.name)]
    if prompt.name == "text" and not any(each.is_named_answer for each in others):
        is_corpus = prompt.length >= DOCUMENT_CHARACTERS and num_columns > 2
        may_have_labels = num_columns == 2 and any(each.is_answer for each in others)
        if is_corpus or not (may_have_labels or main):
            return {}
    if num_columns == 1 and not prompt.is_answer:
        return {"text_column": prompt.name}
    answers = [each for each in others if each in main or not each.repeats]
    if len(answers) != 1 or prompt.is_named_answer:
        return None
    [answer] = answers
    is_named = answer.is_named_answer or prompt.is_named_prompt
    is_class = answer.is_answer and answer.num_distinct < prompt.num_distinct
    return completion_keys([prompt.name], answer.name) if is_named or is_class else None

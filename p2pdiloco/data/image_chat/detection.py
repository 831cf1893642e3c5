"""Tells from a sample whether data has pictures, and guesses the columns of a table.

The guess is written into a new spec. Reading never guesses, so that a spec keeps its meaning.
"""

import re
from collections.abc import Sequence
from dataclasses import dataclass, field, replace

from p2pdiloco.data.cells import WithOptions
from p2pdiloco.data.classification.folders import is_named_like_image
from p2pdiloco.data.column_names import CHOSEN, CLASS_NAME, CONTEXTS
from p2pdiloco.data.image_chat.folders import picture_folder
from p2pdiloco.data.image_chat.reader import DEFAULT_QUESTION
from p2pdiloco.data.image_chat.rows import PICTURE_COLUMNS
from p2pdiloco.data.image_chat.sample import PictureSample, picture_sample
from p2pdiloco.data.row_shapes.rows import Shapes
from p2pdiloco.data.tables.columns import Keys, names_in, names_under
from p2pdiloco.data.tables.survey import DataSurvey
from p2pdiloco.data.tables.table import Column, Table
from p2pdiloco.spec import DataSpec

LABEL_QUESTION = "What is in this picture?"
"""The question for a table of labels, which a request to describe the picture would not fit."""

_CAPTION = re.compile(r"(.*_)?(caption|description|transcription|transcript)s?|text|alt(_text)?")
_PICTURE_METADATA = re.compile(r"(.*_)?(width|height|size|format|mode)")
_QUESTION_MARKS = ("?", "\N{FULLWIDTH QUESTION MARK}")


@dataclass(frozen=True, slots=True)
class PictureChoice:
    """How to read data that has pictures."""

    keys: Keys = field(default_factory=dict)
    """The keys of [data] to set, with those that the owner has named. Usual chats need none."""
    question: str | None = None
    """The question to ask about each picture, if the data is a table without questions."""
    is_clear: bool = True
    """False if `keys` are only the likeliest reading, which the owner should confirm."""
    is_link: bool = False
    """Whether the rows merely link to a picture, as a table of products may, and so may be text."""
    examples: dict[str, str] = field(default_factory=dict)
    """A value of each column."""


def find_pictures(survey: DataSurvey, named: Keys | None = None) -> PictureChoice | None:
    """Returns how to read the data, or None if its sample has no pictures.

    `named` holds the keys of [data] with which the owner has named columns. No picture is opened. A
    folder of nothing but pictures, and data that cannot be read, give None.
    """
    named = named or {}
    if "text_column" in named:  # The owner wants plain text to be learnt.
        return None
    if named.get("header") is False:
        survey = survey.without_header()
    for sample in map(picture_sample, survey.of_whole_split().main_files()):
        if survey.data.header and any(map(is_named_like_image, sample.picture_columns)):
            # The first line of the table names a picture, so it is a row like the others.
            return find_pictures(survey, {"header": False, **named})
        columns = names_under("image_column", named) or sample.picture_columns
        if sample.has_parts or any(name in sample.table.examples for name in columns):
            return replace(_choice(sample, columns, named), examples=sample.table.examples)
    return None


def find_picture_folder(survey: DataSurvey) -> PictureChoice | None:
    """Returns how to read pictures that have captions beside them or lie in folders of classes."""
    folder = picture_folder(survey.all_sources)
    if folder is None:
        return None
    question = LABEL_QUESTION if folder.answer == "label" else DEFAULT_QUESTION
    return PictureChoice({"image_column": "image", "completion_column": folder.answer}, question)


def _choice(sample: PictureSample, columns: Sequence[str], named: Keys) -> PictureChoice:
    """Chooses one of the picture `columns`, and finds the columns of text that go with it."""
    table = sample.table
    if not columns:
        return _of_chats(table, named)
    column = columns[0]
    keys: Keys = {"image_column": column, **named}
    if _has_chats(table, column, named):
        choice = _of_chats(table, named if column in PICTURE_COLUMNS else keys)
    else:
        choice = _of_table(table, [*columns, *sample.picture_columns], keys)
    if "image_column" in named:
        return choice
    has_alternative = any(name not in sample.url_columns for name in columns[1:])
    is_link = column in sample.url_columns and column not in PICTURE_COLUMNS
    is_clear = choice.is_clear and not has_alternative and not is_link
    return replace(choice, is_clear=is_clear, is_link=is_link)


def _has_chats(table: Table, picture_column: str, named: Keys) -> bool:
    """Returns whether the rows have messages, or the form of Alpaca or of preference pairs."""
    if _names_text(named):
        return "messages_column" in named or "chosen_column" in named
    if any(column.holds_chats for column in table.columns):
        return True
    shape = _recognized_columns(table)
    is_known = "instruction" in shape or any(name in CHOSEN for name in shape)
    return is_known and picture_column in PICTURE_COLUMNS


def _names_text(keys: Keys) -> bool:
    """Returns whether the keys name any column of text."""
    return bool(keys.keys() - {"image_column", "header"})


def _recognized_columns(table: Table) -> tuple[str, ...]:
    """Returns the columns of a conversation that the reader recognizes by their names, if any."""
    shapes = Shapes(DataSpec()).matching(table.examples)
    return shapes[0] if shapes and shapes[0] != ("text",) else ()


def _of_chats(table: Table, keys: Keys) -> PictureChoice:
    """Adds the column of messages to the keys, unless it is named already or has a usual name."""
    chats = [column.name for column in table.columns if column.holds_chats]
    if _names_text(keys) or _recognized_columns(table) or not chats:
        return PictureChoice(keys)
    return PictureChoice({"messages_column": chats[0], **keys}, is_clear=len(chats) == 1)


def _of_table(table: Table, picture_columns: Sequence[str], named: Keys) -> PictureChoice:
    """Completes the keys with the columns of the answer and, if there is one, the question."""
    candidates = _candidates(table, {*picture_columns, *names_in(named)})
    keys = dict(named)
    questions = [each for each in candidates if each.is_named_prompt or _asks(each)]
    # If it is the only text beside the pictures, a column such as `prompt` is their caption.
    has_answer = "completion_column" in keys or len(candidates) > 1
    is_clear = True
    if questions and has_answer and "prompt_column" not in keys:
        question = min(questions, key=lambda each: (not _asks(each), each.name in CONTEXTS))
        keys["prompt_column"] = question.name
        candidates.remove(question)
        is_clear = len(questions) == 1
        if all(isinstance(row.get("context"), WithOptions) for row in table.rows):
            keys["prompt_column"] = list(dict.fromkeys([question.name, "context"]))
            candidates = [each for each in candidates if each.name != "context"]
    if "completion_column" not in keys:
        if not candidates:
            return PictureChoice(keys, is_clear=False)
        answer = min(candidates, key=_rank_as_answer)
        others = [
            each for each in candidates if each is not answer and not each.is_named_like_metadata
        ]
        keys["completion_column"] = answer.name
        is_clear = is_clear and not others and not answer.is_named_like_metadata
    if "prompt_column" in keys:
        return PictureChoice(keys, is_clear=is_clear)
    answer_name = names_under("completion_column", keys)[0]
    return PictureChoice(keys, _question_for(answer_name, table), is_clear)


def _candidates(table: Table, taken: set[str]) -> list[Column]:
    """Returns the columns that could be a question or an answer, the longest first."""
    free = [column for column in table.learnable_columns if column.name not in taken]
    return [column for column in free if not _PICTURE_METADATA.fullmatch(column.name)]


def _asks(column: Column) -> bool:
    """Returns whether most values of the column end with a question mark."""
    num_questions = sum(value.rstrip().endswith(_QUESTION_MARKS) for value in column.values)
    return 2 * num_questions > len(column.values)


def _rank_as_answer(column: Column) -> tuple[bool, bool]:
    """Prefers a column that is named like an answer or a caption, and avoids one like a title."""
    is_named = column.is_named_answer or bool(_CAPTION.fullmatch(column.name))
    return not is_named, column.is_named_like_metadata


def _question_for(answer: str, table: Table) -> str:
    if _CAPTION.fullmatch(answer):
        return DEFAULT_QUESTION
    repeats = any(column.name == answer and column.repeats for column in table.columns)
    return LABEL_QUESTION if repeats or CLASS_NAME.fullmatch(answer) else DEFAULT_QUESTION

"""Describes what each column of a table could be, from its name and a sample of its values.

`columns.py` uses these traits to choose the columns that a run learns.
"""

import re
from collections import Counter
from collections.abc import Sequence
from functools import cached_property

from pydantic import JsonValue

from p2pdiloco.data.cells import is_blank
from p2pdiloco.data.chat.conversations import Cells, holds_messages
from p2pdiloco.data.column_names import (
    BOOKKEEPING_NAME,
    CLASS_NAME,
    ORIGIN_NAME,
    PROPERTY_NAME,
    REQUESTS,
    SPLIT_COLUMNS,
    SYSTEMS,
    TOOLS,
    UNNAMED,
    added_by_eval,
    names_an_answer,
)
from p2pdiloco.data.marks import mark_meaning

EXAMPLE_CHARACTERS_MAX = 60
"""The characters of an example value that are kept, so that it fits a line with its column's
name."""

COMPARED_ROWS_MAX = 50
"""The most rows that are compared to see whether a column repeats others. Each row takes a search,
and this many are enough."""

_QUESTION_MARKS = ("?", "\N{FULLWIDTH QUESTION MARK}")
_NUMBER = re.compile(r"[-+]?\d+([.,]\d+)?")
_KEY = re.compile(r"(?=.*\d)[\w<>:#/-]+|https?://\S+|\d+[-/.]\d+[-/.]\d+[ \w:.+-]{0,22}", re.ASCII)


class Table:
    """The columns of a sample, in the order of the file.

    If it is `about_pictures`, any column of questions counts as a prompt.
    """

    def __init__(self, rows: Sequence[Cells], *, about_pictures: bool = False) -> None:
        self.rows = rows
        counts = Counter(name for row in rows for name in row)
        self.examples = dict.fromkeys(counts, "")
        """The start of each column's first value."""
        for row in reversed(rows):
            filled = (name for name, value in row.items() if not is_blank(value))
            self.examples |= {name: str(row[name])[:EXAMPLE_CHARACTERS_MAX] for name in filled}
        added = added_by_eval(counts)
        self.columns = [
            Column(name, rows, is_first=index == 0, about_pictures=about_pictures)
            for index, (name, count) in enumerate(counts.items())
            if self.examples[name] and (5 * count >= len(rows) or names_an_answer(name))
            if name not in added
        ]
        """The columns that hold any value, but not those that `eval` adds. A key that fewer than a
        fifth of the rows have counts only if it is named like an answer."""

    @cached_property
    def learnable_columns(self) -> list[Column]:
        """The columns that could be an input or an answer, from the longest to the shortest."""
        columns = [each for each in self.columns if each.may_be_learnt]
        # Of `label` and `label_text`, only the column with the names of the classes stays.
        columns = [each for each in columns if not any(map(each.numbers, columns))]
        return sorted(columns, key=lambda each: -each.length)

    @property
    def lacks_header(self) -> bool:
        """Whether the column names look like a row of data, so that the table has no header."""
        columns = self.learnable_columns
        if not columns:
            return False
        if any(each.has_a_known_name and not each.is_named_like_a_class for each in self.columns):
            return False
        if any(each.is_named_like_a_class for each in self.columns):
            return True
        # A name of many words is probably a sentence of the data. Its blanks are underscores now.
        if len(columns) == 1:
            name = columns[0].name
            is_question = name.endswith(("?", ":"))  # A survey's question may head its answers.
            return name.count("_") > 4 and not is_question
        return all(each.name.count("_") > 2 for each in columns)

    def repeats_others(self, name: str, others: Sequence[str]) -> bool:
        """Returns whether column `name` mostly repeats the `others`, or contains the first of
        them."""

        def is_repeat(row: Cells) -> bool:
            texts = [str(row[other]) for other in others if not is_blank(row.get(other))]
            value = str(row[name]).strip()
            has_first = any(" " in text and text in value for text in texts[:1])
            is_transcript = len(texts) > 1 and all(text.strip() in value for text in texts)
            return has_first or is_transcript or any(value in text for text in texts)

        rows = [row for row in self.rows if not is_blank(row.get(name))][:COMPARED_ROWS_MAX]
        return 2 * sum(map(is_repeat, rows)) > len(rows)


class Column:
    """One column of a sample, with the traits that suggest its role."""

    def __init__(
        self, name: str, rows: Sequence[Cells], *, is_first: bool, about_pictures: bool
    ) -> None:
        self.name = name
        self._is_first = is_first
        self._cells: list[JsonValue] = [row[name] for row in rows if not is_blank(row.get(name))]
        self.values = list(map(str, self._cells))
        self.length = sum(map(len, self.values)) / len(rows)
        """The mean number of characters in a row."""
        self.num_distinct = len(set(self.values))
        self.repeats = 2 * self.num_distinct <= len(self.values)
        """Whether at most half of its values are distinct, as with classes."""
        num_empty_lists = sum(row.get(name) == [] for row in rows)
        self.is_filled = 2 * (len(self.values) + num_empty_lists) > len(rows)
        """Whether most rows have a value. An empty list says that no label applies."""
        self.is_named_prompt = name in REQUESTS or (about_pictures and self._asks)
        self.is_named_answer = names_an_answer(name)
        self.is_answer = self.is_named_answer or (self.repeats and self.num_distinct > 1)
        """Whether it is named like an answer, or its values repeat as classes do."""
        self.tells_origin = bool(ORIGIN_NAME.fullmatch(name)) and not _names_class_ids(name)
        """Whether it is named like a title or a source."""
        self.is_named_like_metadata = self.tells_origin or bool(PROPERTY_NAME.fullmatch(name))
        """Whether it is named like `title` or `author`. Such a column could still be the answer."""
        self.is_note = self.is_named_like_metadata and (self.repeats or about_pictures)
        """Whether it is metadata that is unlikely to be learnt, as it repeats or is beside
        pictures."""

    @property
    def has_a_known_name(self) -> bool:
        return self.is_named_answer or self.is_named_prompt or self.name in ("text", "id")

    @property
    def has_another_use(self) -> bool:
        """Whether the reader takes it for the system message, the tools, the split or a mark."""
        name = self.name
        return name in (*SYSTEMS, *TOOLS, *SPLIT_COLUMNS) or mark_meaning(name) is not None

    @cached_property
    def is_bookkeeping(self) -> bool:
        """Whether it holds ids, dates or the like, or has another use, as `system` does."""
        name = self.name
        if self.has_a_known_name and name != "id":
            return False
        if self.has_another_use or BOOKKEEPING_NAME.fullmatch(name):
            return True
        if UNNAMED.fullmatch(name) and self._is_first and self.is_numeric:
            return True  # It is the index that pandas writes.
        return self._has_keys and not self._has_amounts

    @property
    def may_be_learnt(self) -> bool:
        """Whether it could be an input or an answer.

        Bookkeeping never can. Objects and amounts can only if the column has a known name.
        """
        return not self.is_bookkeeping and (self.has_a_known_name or not self.holds_keys_or_objects)

    @property
    def holds_keys_or_objects(self) -> bool:
        return self._has_keys or self.holds_objects

    @property
    def holds_objects(self) -> bool:
        return any(isinstance(cell, dict) for cell in self._cells)

    @property
    def holds_chats(self) -> bool:
        return holds_messages(self._cells[0])

    @property
    def is_prose(self) -> bool:
        """Whether most values have several words, or are in a script without blanks."""
        num_texts = sum(" " in value.strip() or not value.isascii() for value in self.values)
        return 2 * num_texts > len(self.values)

    @property
    def holds_names(self) -> bool:
        """Whether its values are single words that repeat, as those of people or classes do."""
        return self.repeats and not self.is_prose

    @property
    def is_named_like_a_class(self) -> bool:
        """Whether the column's name is also one of its repeating values."""
        if not self.repeats:
            return False
        values_as_names = {"_".join(value.lower().split()) for value in self.values}
        return self.name in values_as_names

    def numbers(self, other: Column) -> bool:
        """Returns whether this column merely numbers the classes that `other` names."""
        if not (CLASS_NAME.fullmatch(other.name) and self.is_numeric) or other.is_numeric:
            return False
        pairs = set(zip(self.values, other.values, strict=False))
        return len(pairs) == self.num_distinct == other.num_distinct

    @cached_property
    def is_numeric(self) -> bool:
        return all(map(_NUMBER.fullmatch, self.values))

    @cached_property
    def _asks(self) -> bool:
        """Whether most values end with a question mark."""
        num_questions = sum(value.rstrip().endswith(_QUESTION_MARKS) for value in self.values)
        return 2 * num_questions > len(self.values)

    @cached_property
    def _has_keys(self) -> bool:
        """Whether nearly every row has a unique number, code, date or address."""
        keys = {value for value in self.values if len(value) < 300 and _KEY.fullmatch(value)}
        return len(keys) >= 0.9 * len(self.values)

    @property
    def _has_amounts(self) -> bool:
        """Whether it holds numbers that are neither named, placed nor sorted like ids."""
        if not self.is_numeric or self._is_first or self.tells_origin:
            return False
        numbers = [float(value.replace(",", ".")) for value in self.values]
        return numbers != sorted(numbers)


def _names_class_ids(name: str) -> bool:
    return bool(CLASS_NAME.fullmatch(name.removesuffix("_id")))

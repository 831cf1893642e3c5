"""Finds the input and the answer of a table, from the names and values of its columns.

The choice is written into a new spec. Reading never guesses, so that a spec keeps its meaning.
"""

import re
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field

from p2pdiloco.data.cells import is_blank
from p2pdiloco.data.chat.conversations import SYSTEMS, TOOLS, Cells, holds_messages
from p2pdiloco.data.marks import mark_meaning
from p2pdiloco.data.rows import CLASS_NAME, COMPLETIONS, PROMPTS
from p2pdiloco.data.unused import SPLIT_COLUMNS

DOCUMENT_CHARACTERS = 1000
"""Texts of this mean length with several columns beside them are a corpus and its metadata."""

_ANSWERS = (*COMPLETIONS, "summary", "translation", "reply", "target_text", "output_text")
_BOOKKEEPING = re.compile(
    r"(.*_)?(date|time|timestamp|at|url|path|count|length|tokens|license)|meta(data)?|unnamed.*"
)
_DESCRIPTIVE = re.compile(
    r"(.*_)?(id|source|title|author|lang|language|file|filename|chapter|page|year|domain|dump)"
)
_NUMBER = re.compile(r"[-+]?\d+([.,]\d+)?")
_KEY = re.compile(r"(?=.*\d)[\w<>:#/-]+|https?://\S+|\d+[-/.]\d+[-/.]\d+[ \w:.+-]{0,22}", re.ASCII)


@dataclass(frozen=True, slots=True)
class ColumnChoice:
    keys: dict[str, str] = field(default_factory=dict)
    """The keys of [data] to set. None are needed for what is read well without."""
    is_clear: bool = True
    """False if `keys` are only the likeliest reading."""
    examples: dict[str, str] = field(default_factory=dict)
    """A value of each column."""
    lacks_header: bool = False


def choose_columns(
    rows: Sequence[Cells], prompts: Sequence[str] = (), completion: str | None = None
) -> ColumnChoice:
    """Chooses from a sample. `prompts` or `completion` is the half that the owner has named."""
    counts = Counter(name for row in rows for name in row)
    columns = [_Column(name, rows) for name, count in counts.items() if 5 * count >= len(rows)]
    columns = [each for each in columns if each.values]
    examples = {each.name: each.values[0][:60] for each in columns}
    left = [each for each in columns if each.name not in (*prompts, completion)]
    left = sorted((each for each in left if each.may_be_learnt), key=lambda each: -each.length)
    left = [each for each in left if not any(map(each.numbers, left))]
    main = [each for each in left if not _DESCRIPTIVE.fullmatch(each.name)]
    if not left:
        return ColumnChoice(examples=examples)
    if prompts or completion:
        key = "completion_column" if prompts else "prompt_column"
        fitting = [each for each in main if each.is_answer == bool(prompts)] or main or left
        return ColumnChoice({key: fitting[0].name}, len(fitting) == 1, examples)
    if chats := [each for each in left if holds_messages(rows[0].get(each.name))]:
        keys = {} if "preferred_output" in counts else {"messages_column": chats[0].name}
        return ColumnChoice(keys, len(chats) == 1 or not keys, examples)
    keys, is_clear = _reading(left, main, len(columns))
    if not is_clear and not any(each.is_answer or each.is_named_prompt for each in left):
        keys = dict(zip(keys, sorted(keys.values(), key=list(counts).index), strict=True))
    lacks_header = any(each.has_its_name for each in left) and left[0].name.count("_") > 1
    return ColumnChoice(keys, is_clear and not lacks_header, examples, lacks_header)


def _reading(
    columns: list["_Column"], main: list["_Column"], width: int
) -> tuple[dict[str, str], bool]:
    """Returns the likeliest keys, and whether they are clear. `columns` begin with the longest."""
    prompt = min(columns, key=lambda c: (c.is_named_answer, not c.is_named_prompt))
    others = [each for each in columns if each is not prompt]
    rivals = [each for each in others if each in main or not each.repeats]
    if prompt.name == "text" and not any(each.is_named_answer for each in others):
        is_corpus = prompt.length >= DOCUMENT_CHARACTERS and width > 2
        may_be_labels = width == 2 and any(each.is_answer for each in others)
        if is_corpus or not (may_be_labels or set(others) & set(main)):
            return {}, True
    if not others:
        return {"text_column": prompt.name}, width == 1 and not prompt.is_answer
    answer = min(rivals or others, key=lambda c: (not c.is_named_answer, not c.is_answer))
    is_named = answer.is_named_answer or prompt.is_named_prompt
    is_class = answer.is_answer and answer.num_distinct < prompt.num_distinct
    is_clear = rivals == [answer] and (is_named or is_class) and not prompt.is_named_answer
    return {"prompt_column": prompt.name, "completion_column": answer.name}, is_clear


class _Column:
    def __init__(self, name: str, rows: Sequence[Cells]) -> None:
        cells = [row[name] for row in rows if not is_blank(row.get(name))]
        self.name, self.values = name, list(map(str, cells))
        self.length = sum(map(len, self.values)) / len(rows)
        self.num_distinct = len(set(self.values))
        self.repeats = 2 * self.num_distinct <= len(cells)
        self.is_named_prompt = name in PROMPTS and name != "user"
        self.is_named_answer = name in _ANSWERS or bool(CLASS_NAME.fullmatch(name))
        self.is_answer = self.is_named_answer or (self.repeats and self.num_distinct > 1)
        self._is_nested = any(isinstance(cell, dict) for cell in cells)

    @property
    def may_be_learnt(self) -> bool:
        """False for ids, dates, marks and the like."""
        if self.is_named_answer or self.is_named_prompt or self.name == "text":
            return True
        has_a_use = self.name in (*SYSTEMS, *TOOLS, *SPLIT_COLUMNS)
        if has_a_use or mark_meaning(self.name) is not None or _BOOKKEEPING.fullmatch(self.name):
            return False
        keys = {value for value in self.values if len(value) < 300 and _KEY.fullmatch(value)}
        is_key = self.name == "id" or len(keys) >= 0.9 * len(self.values)
        return not (self._is_nested or is_key)

    @property
    def has_its_name(self) -> bool:
        """Whether the header's cell is one of the column's classes."""
        return self.repeats and self.name in {v.lower().replace(" ", "_") for v in self.values}

    def numbers(self, other: "_Column") -> bool:
        """Whether this column only numbers the classes that the other names."""
        if not (CLASS_NAME.fullmatch(other.name) and self._is_numeric) or other._is_numeric:
            return False
        pairs = set(zip(self.values, other.values, strict=False))
        return len(pairs) == self.num_distinct == other.num_distinct

    @property
    def _is_numeric(self) -> bool:
        return all(map(_NUMBER.fullmatch, self.values))

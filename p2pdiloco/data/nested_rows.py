"""Turns rows with nested questions and answers into rows of a usual shape.

    {"story": S, "qas": [{"question": Q, "answers": {"text": [A]}}]}
    becomes
    {"story": S, "context": S, "question": Q, "answer": A}

Each new row inherits the other columns. The survey and the reader both see only the result.
"""

import re
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence

from pydantic import JsonValue

from p2pdiloco.data.cells import Row, check_value, column_name, is_blank
from p2pdiloco.data.chat.conversations import CONTEXTS, Cells
from p2pdiloco.data.limits import NothingToLearnError, RowError
from p2pdiloco.data.lost_fields import lost_fields
from p2pdiloco.data.records import Change, DataReport, Omission
from p2pdiloco.data.rows import CLASS_NAME, COMPLETIONS, PASSAGES, PROMPTS, Shapes
from p2pdiloco.data.unused import is_media

INHERITED_ITEMS_MAX = 100
"""A longer list beside the questions is another table. To give it to each would take quadratic
time."""

_SPEAKERS = [(user, model) for user in ("user", "human") for model in ("assistant", "gpt", "bot")]
_TEXT_KEYS = ("text", "input_text", "value", "answer", "raw")
_ANNOTATION = re.compile(r"answer_(starts?|confidence)|turn_id|tokens|(normalized_)?aliases")
"""Matches the keys with which datasets annotate a text. Other objects may be meant as JSON."""
_ANSWERS = ("answers", "answer")
_PARTS_OF_QUESTION = ("history", "choices", "options")
_SOLUTION = re.compile(r".*correct.*|gold.*|right.*|answer_?(index|idx|key)")

_UNNESTED = Change("nested questions and answers are taken out of their list or object")
_ALTERNATIVES = Omission("all but the commonest of the annotated answers to a question")
_LISTED_ANSWERS = (
    "of the answers in a list, only the commonest is learnt (name its column with "
    "--completion-column to learn the list)"
)
_OTHER_TABLE = "nested questions are learnt without the long list or object beside them"


def flat_rows(rows: Iterable[Row], shapes: Shapes, report: DataReport) -> Iterator[Row]:
    """Yields the rows, with flat ones in place of each nested one, and reports the difference."""
    for origin, row in rows:
        flattener = _Flattener(shapes)
        flat = flattener.changed_rows(row) if shapes.has_rules_of_0_7 else None
        if flat is None or not isinstance(row, dict):
            yield origin, row
            continue
        report.note([_UNNESTED, *flattener.remarks], origin)
        report.note_unused(lost_fields(row, list(flat)), origin)
        for cells in flat:
            if _lacks_answer(cells, shapes):
                yield origin, NothingToLearnError("a question has no answer")
            else:
                yield origin, cells


def nests_rows(row: Cells, shapes: Shapes) -> bool:
    """Returns whether `flat_rows` would take this object apart."""
    return shapes.has_rules_of_0_7 and _Flattener(shapes).changed_rows(row) is not None


def has_subject(row: Cells) -> bool:
    """Returns whether an object has a picture or a passage that its questions may be about."""
    return any(is_media(name) or name in PASSAGES for name in map(column_name, row))


class _Flattener:
    def __init__(self, shapes: Shapes) -> None:
        self._shapes = shapes
        self.remarks: list[str] = []

    def changed_rows(self, row: JsonValue | RowError) -> list[Cells] | None:
        """Returns the flat rows, or None if the row stays as it is."""
        if not isinstance(row, dict) or "messages" in row:
            return None
        if not any(isinstance(value, list | dict) for value in row.values()):
            return None
        try:
            check_value(row)  # This bounds the recursion.
        except RowError:
            return None
        cells = _cells(row)
        flat = self._flat(cells)
        return None if flat == [cells] else flat

    def _flat(self, cells: Cells) -> list[Cells]:
        cells = self._with_plain_texts(cells)
        if self._shapes.matching(cells):
            return _one_per_caption(cells)
        if _is_exchange(cells):
            return [cells]
        questions = _texts(cells.get("questions"))
        answers = _texts(cells.get("answers"))
        is_listed = isinstance(cells.get("questions"), list)
        if is_listed and questions and answers and len(questions) == len(answers):
            rest = _without(cells, "questions", "answers")
            return [_as_chat(rest, list(zip(questions, answers, strict=True)))]
        parent = {name: value for name, value in cells.items() if not _has_questions(value)}
        rows = []
        for name, value in _without(cells, *_PARTS_OF_QUESTION).items():
            items = _objects(value)
            if items:
                rows += self._of_items(_without(parent, name), items)
        return rows or _one_per_caption(cells)

    def _of_items(self, parent: Cells, items: list[Cells]) -> list[Cells]:
        """Returns the rows that a list of objects makes, or none if it holds no questions."""
        for user, model in _SPEAKERS:
            is_dialogue = all(user in item and model in item for item in items)
            if is_dialogue and not self._shapes.matching_named(items[0]):
                return [_as_chat(parent, [(item[user], item[model]) for item in items])]
        tables = [name for name in parent.keys() - self._shapes.columns if _is_long(parent[name])]
        parent = _without(parent, *tables)
        rows = [parent | row for item in items for row in self._flat(item)]
        if not any(_is_exchange(row) or self._shapes.matching_named(row) for row in rows):
            return []
        if tables:
            self.remarks.append(_OTHER_TABLE)
        passage = _passage(parent)
        if passage and not any(name in parent for name in CONTEXTS):
            return [{"context": passage, **row} for row in rows]
        return rows

    def _with_plain_texts(self, cells: Cells) -> Cells:
        """Replaces an annotated question or answer by its text, and `answers` by `answer`."""
        if cells.keys().isdisjoint(PROMPTS):
            return cells
        plain = dict(cells)
        for name in ("question", *_ANSWERS):
            texts = _texts(cells.get(name))
            if texts is not None and _is_annotated(cells[name]):
                plain[name] = self._commonest(texts, _ALTERNATIVES)
        for name in _ANSWERS:
            answers = _texts(plain.get(name))
            is_named = any(name in shape for shape in self._shapes.named)
            if answers is None or is_named or isinstance(cells[name], str):
                continue
            rest = _without(plain, name)
            if not any(map(_may_hold_the_answer, rest)):
                return rest | {"answer": self._commonest(answers, _LISTED_ANSWERS)}
        return plain

    def _commonest(self, texts: list[str], remark: str) -> str:
        counts = Counter(texts)
        if len(counts) > 1:
            self.remarks.append(remark)
        return max(counts, key=counts.__getitem__, default="")


def _lacks_answer(cells: Cells, shapes: Shapes) -> bool:
    """Returns whether the answer is empty. That is no matter if another column is learnt."""
    named = shapes.matching_named(cells)
    learnt = named[0][-1] if named else "answer"
    return learnt in _ANSWERS and learnt in cells and is_blank(cells[learnt])


def _as_chat(parent: Cells, exchanges: Sequence[tuple[JsonValue, JsonValue]]) -> Cells:
    """Returns one conversation, since a question may refer to those before it."""
    passage = _passage(parent)
    messages: list[JsonValue] = []
    for question, answer in exchanges:
        opens = passage and not messages and isinstance(question, str)
        messages.append(
            {"role": "user", "content": f"{passage}\n\n{question}" if opens else question}
        )
        messages.append({"role": "assistant", "content": answer})
    return parent | {"messages": messages}


def _one_per_caption(cells: Cells) -> list[Cells]:
    """Returns a row for each caption, if the row has one picture and a list of captions."""
    pictures = [value for name, value in cells.items() if is_media(name) or name == "file_name"]
    has_several = any(isinstance(value, list) and len(value) > 1 for value in pictures)
    if not pictures or has_several or _is_exchange(cells):
        return [cells]
    for name in ("caption", "captions"):
        captions = _texts(cells.get(name))
        if captions:
            return [cells | {name: caption} for caption in captions]
    return [cells]


def _texts(value: JsonValue) -> list[str] | None:
    """Returns the texts in a list or an annotated object, or None if it holds something else."""
    if isinstance(value, str):
        return [value]
    if isinstance(value, dict):
        is_columnar = all(isinstance(item, list) for item in value.values())
        if len(value) == 1 or is_columnar or _is_annotated(value):
            return _texts(next((value[key] for key in _TEXT_KEYS if key in value), None))
    if not isinstance(value, list):
        return None
    inner = [_texts(item) for item in value]
    return None if None in inner else [text for texts in inner for text in texts or ()]


def _is_annotated(value: JsonValue) -> bool:
    first = value[0] if value and isinstance(value, list) else value
    return isinstance(first, dict) and any(map(_ANNOTATION.fullmatch, first))


def _may_hold_the_answer(name: str) -> bool:
    """Beside such a column, `answers` may list the options of a multiple choice."""
    return name in COMPLETIONS or bool(_SOLUTION.fullmatch(name) or CLASS_NAME.fullmatch(name))


def _is_exchange(cells: Cells) -> bool:
    """`input` with `output` does not count, since those may be the test cases of a program."""
    has_question = any(name in cells for name in PROMPTS if name != "input")
    return has_question and not cells.keys().isdisjoint(COMPLETIONS)


def _is_long(value: JsonValue) -> bool:
    return isinstance(value, list | dict) and len(value) > INHERITED_ITEMS_MAX


def _has_questions(value: JsonValue) -> bool:
    return any(map(_is_exchange, _objects(value)))


def _passage(cells: Cells) -> str:
    values = (cells.get(name) for name in PASSAGES)
    return "\n\n".join(value for value in values if value and isinstance(value, str))


def _objects(value: JsonValue) -> list[Cells]:
    """Returns the items of a list that has only objects, or else none."""
    items = value if isinstance(value, list) else []
    objects = [_cells(item) for item in items if isinstance(item, dict)]
    return objects if len(objects) == len(items) else []


def _cells(row: Cells) -> Cells:
    return {column_name(name): value for name, value in row.items()}


def _without(cells: Cells, *names: str) -> Cells:
    return {name: value for name, value in cells.items() if name not in names}

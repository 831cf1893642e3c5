"""Turns rows with nested questions and answers into rows of a usual shape.

    {"story": S, "qas": [{"question": Q, "answers": {"text": [A]}}]}
    becomes
    {"context": S, "question": Q, "answer": A}

Each new row inherits the other columns. Both the choice of a new run's columns and the reader see
only the result. A column is *named* if the spec names it for learning. `_Flattener._flat` lists the
forms of nesting in the order in which they are tried.
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from itertools import product

from pydantic import JsonValue

from p2pdiloco.data.cells import Row, check_value, column_name, is_blank
from p2pdiloco.data.chat.conversations import Cells, holds_messages
from p2pdiloco.data.chat_exports import is_export
from p2pdiloco.data.column_names import (
    ANSWER_NAME,
    ANSWERS,
    CAPTIONS,
    CLASS_NAME,
    COMPLETIONS,
    DIALOGUES,
    OPTIONS,
    PASSAGE_NAME,
    PASSAGES,
    PROMPTS,
    QUESTIONS,
    SOLUTION_NAME,
    SUBJECT_NAME,
    SYSTEMS,
    TOOLS,
    is_media,
)
from p2pdiloco.data.limits import (
    COLUMNS_MAX,
    NotDataError,
    NothingToLearnError,
    RowError,
    TooManyError,
)
from p2pdiloco.data.records import Change, DataReport, Omission
from p2pdiloco.data.row_shapes.lost_fields import lost_fields
from p2pdiloco.data.row_shapes.nested_values import (
    as_cells,
    is_annotated,
    objects_in,
    passage_in,
    texts_in,
)
from p2pdiloco.data.row_shapes.rows import Shapes
from p2pdiloco.files.splits import split_in

INHERITED_ITEMS_MAX = 100
"""A longer list beside the questions is another table. To give it to each would take quadratic
time."""

_SPEAKERS = [(user, model) for user in ("user", "human") for model in ("assistant", "gpt", "bot")]
_NO_QUESTIONS = ("history", "meta", "metadata", *OPTIONS, *TOOLS, *COMPLETIONS)
"""The columns whose objects are never rows of their own."""

_UNNESTED = Change("nested questions, answers and passages are taken apart")
_ALTERNATIVES = Omission("all but the commonest of the annotated answers to a question")
_LISTED_ANSWERS = Omission(
    "all but the commonest of the answers in a list (--completion-column learns the list)"
)


class RowOfDocument(dict[str, JsonValue]):
    """A flat row that was nested in a row with a column `text`.

    The reader would learn only that text, unless the spec names this row's columns.
    """


def flat_rows(rows: Iterable[Row], shapes: Shapes, report: DataReport) -> Iterator[Row]:
    """Yields the rows, with flat ones in place of each nested one, and reports the difference.

    Raises UserError at a row with too many columns.
    """
    for index, (origin, row) in enumerate(rows):
        if isinstance(row, dict) and len(row) > COLUMNS_MAX:
            cause = (
                f"a row has {len(row):,} columns, and at most {COLUMNS_MAX:,} are read; save the "
                "table with only those that the model needs"
            )
            if index == 0 and not shapes.matching(row):  # A vocabulary is one wide object too.
                raise NotDataError(origin, cause, 1)
            raise TooManyError(f"{origin}: {cause}")
        if isinstance(row, dict) and all(isinstance(cell, str) for cell in row.values()):
            yield origin, row
            continue
        flattener = _Flattener(shapes)
        flat = flattener.changed_rows(row)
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
    return _Flattener(shapes).changed_rows(row) is not None


def has_subject(row: Cells) -> bool:
    """Returns whether an object has a picture or a passage that its questions may be about."""
    return any(is_media(name) or name in PASSAGES for name in map(column_name, row))


class _Flattener:
    """Takes one row apart, and collects remarks for the report on what that leaves out."""

    def __init__(self, shapes: Shapes) -> None:
        self._shapes = shapes
        self.remarks: list[str] = []

    def changed_rows(self, row: JsonValue | RowError) -> list[Cells] | None:
        """Returns the flat rows, or None if the row stays as it is."""
        if not isinstance(row, dict) or "messages" in row:
            return None
        nested = [value for value in row.values() if isinstance(value, list | dict)]
        if all(map(holds_messages, nested)) or is_export(row):
            return None
        try:
            check_value(row)  # This bounds the recursion.
        except RowError:
            return None
        cells = as_cells(row)
        is_document = self._shapes.matching(cells) == [("text",)]
        if is_document and not self._shapes.takes_any:
            return None
        flat = self._flat(cells)
        if not self._shapes.matching_named(cells):
            flat = [self._with_one_context(each) for each in flat]
        is_only_renamed = len(flat) == 1 and all(value in flat[0].values() for value in nested)
        if flat == [cells] or (is_only_renamed and not _has_options(cells)):
            return None
        return [RowOfDocument(each) for each in flat] if is_document else flat

    def _flat(self, cells: Cells) -> list[Cells]:
        """Returns the flat rows of an object, by the first of these forms that it has.

        1. It has the named columns already.
        2. It has a list of questions beside a list of answers.
        3. It has one question, whose answer may be wrapped in a list or an object.
        4. Some columns hold objects with questions. Each of those is flattened in turn.
        5. It has only objects of plain values, whose keys become its columns.

        A picture with several captions gives a row for each.
        """
        cells = self._without_annotations(cells)
        if self._shapes.matching_named(cells):
            return _one_per_caption(cells) if any(map(self._is_named, CAPTIONS)) else [cells]
        rows = self._of_parallel_lists(cells)
        if rows:
            return rows
        cells = self._with_plain_answer(cells)
        if self._is_complete(cells):
            return _one_per_caption(cells)
        return self._of_columns(cells) or self._lifted(cells) or _one_per_caption(cells)

    def _is_complete(self, cells: Cells) -> bool:
        shapes = self._shapes.matching(cells)
        has_shape = any(len(shape) > 1 or holds_messages(cells[shape[0]]) for shape in shapes)
        return has_shape or self._has_question(cells)

    def _has_question(self, cells: Cells) -> bool:
        return _is_exchange(cells) or bool(self._shapes.matching_named(cells))

    def _of_parallel_lists(self, cells: Cells) -> list[Cells]:
        """Returns the rows of a list of questions beside a list of their answers, or none."""
        names = [name for name in ("questions", "question", *ANSWERS) if name in cells]
        if len(names) != 2 or names[0] in ANSWERS or names[1] not in ANSWERS:
            return []
        questions, answers = (self._one_text_each(cells[name]) for name in names)
        is_single = len(questions) == 1 and names[0] == "question"
        if is_single or not questions or len(questions) != len(answers):
            return []
        exchanges = list(zip(questions, answers, strict=True))
        parent = _without(cells, *names)
        options = cells.get("options", cells.get("choices"))
        if not (isinstance(options, list) and len(options) == len(questions)):
            return [_as_chat(parent, exchanges)]
        parent = self._with_passage(_without(parent, *OPTIONS))
        return [
            parent | {"question": question, "answer": answer, "options": own}
            for (question, answer), own in zip(exchanges, options, strict=True)
        ]

    def _one_text_each(self, value: JsonValue) -> list[str]:
        items = objects_in(value) or value
        texts = [texts_in(item) for item in items] if isinstance(items, list) else []
        if None in texts:
            return []
        return [self._commonest(each or [], _ALTERNATIVES) for each in texts]

    def _of_columns(self, cells: Cells) -> list[Cells]:
        """Returns the rows of all columns that hold questions. Each inherits the other columns."""
        if "text" in cells and any(map(_may_hold_the_answer, cells)):
            return []  # The questions may be the answer to that text.
        nested: dict[str, list[Cells]] = {}
        for name, value in _without(cells, *_NO_QUESTIONS).items():
            items = [_with_usual_names(item) for item in objects_in(value)]
            dialogue = _dialogue(name, items)
            if dialogue and not self._shapes.matching_named(items[0]):
                system = {key: items[0][key] for key in SYSTEMS if key in items[0]}
                return [_as_chat(_without(cells, name) | system, dialogue)]
            rows = [row for item in items for row in self._flat(item)]
            # A single object beside a question may be its answer, and be meant as JSON.
            beside = _without(cells, name) if isinstance(value, list) else {}
            if any(self._has_question(beside | row) for row in rows[:INHERITED_ITEMS_MAX]):
                nested[name] = [row | {"split": name} for row in rows] if split_in(name) else rows
        if not nested:
            return []
        parent = _without(cells, *nested)
        tables = [name for name in parent.keys() - self._shapes.columns if _is_long(parent[name])]
        parent = self._with_passage(_without(parent, *tables))
        return [parent | row for rows in nested.values() for row in rows]

    def _lifted(self, cells: Cells) -> list[Cells]:
        """Returns the row that has the keys of its objects as columns, if it has nothing else."""
        objects = {name: as_cells(each) for name, each in cells.items() if isinstance(each, dict)}
        lifted = {key: item for each in objects.values() for key, item in each.items()}
        has_others = any(name not in objects and not _is_id(name) for name in cells)
        is_flat = not any(isinstance(item, list | dict) for item in lifted.values())
        is_distinct = len(lifted) == sum(map(len, objects.values()))
        if has_others or not (is_flat and is_distinct) or any(map(_may_hold_the_answer, cells)):
            return []
        return [_without(cells, *objects) | lifted]

    def _without_annotations(self, cells: Cells) -> Cells:
        """Replaces an annotated question or answer by its text, even if its column is named."""
        if cells.keys().isdisjoint(PROMPTS) or isinstance(cells.get("question"), list):
            return cells
        plain = dict(cells)
        for name in ("question", *ANSWERS):
            texts = texts_in(cells.get(name))
            if texts is not None and is_annotated(cells[name]):
                plain[name] = self._commonest(texts, _ALTERNATIVES)
        return plain

    def _with_plain_answer(self, cells: Cells) -> Cells:
        """Returns the row with a text `answer`, if exactly one column could answer its question."""
        plain = cells
        question = cells.get("question")
        if isinstance(question, dict) and "stem" in question:
            plain = _without(cells, "question") | question
        plain = _with_usual_names(plain)
        names = [
            name for name in plain if ANSWER_NAME.fullmatch(name) or _may_hold_the_answer(name)
        ]
        if (
            len(names) != 1
            or plain.keys().isdisjoint(PROMPTS)
            or not ANSWER_NAME.fullmatch(names[0])
        ):
            return cells
        answers = texts_in(plain[names[0]])
        if answers is None or self._is_named(names[0]):
            return cells
        return _without(plain, *names) | {"answer": self._commonest(answers, _LISTED_ANSWERS)}

    def _with_passage(self, parent: Cells) -> Cells:
        """Returns the columns beside nested questions, with their passage as the `context`."""
        return self._with_context(parent, _passages(parent))

    def _with_one_context(self, cells: Cells) -> Cells:
        """Joins a question's passages as its `context`, if any of them is nested."""
        if not _is_exchange(cells) or (self._shapes.named and not self._is_named("context")):
            return cells
        question = next(cells[name] for name in PROMPTS if name in cells)
        if not isinstance(question, str) or any(map(holds_messages, cells.values())):
            return cells
        texts = {name: passage_in(cells[name]) for name in cells if PASSAGE_NAME.fullmatch(name)}
        passages = {name: text for name, text in texts.items() if text}
        is_nested = any(isinstance(cells[name], list | dict) for name in passages)
        return self._with_context(cells, passages) if is_nested or _has_options(cells) else cells

    def _with_context(self, cells: Cells, passages: dict[str, str]) -> Cells:
        has_other_context = "context" not in passages and not is_blank(cells.get("context"))
        if has_other_context or not passages:
            return cells
        joined = [name for name in passages if not self._is_named(name)]
        return _without(cells, *joined) | {"context": "\n\n".join(passages.values())}

    def _is_named(self, name: str) -> bool:
        return any(name in shape for shape in self._shapes.named)

    def _commonest(self, texts: list[str], remark: str) -> str:
        counts = Counter(texts)
        if len(counts) > 1:
            self.remarks.append(remark)
        return max(counts, key=counts.__getitem__, default="")


def _lacks_answer(cells: Cells, shapes: Shapes) -> bool:
    """Returns whether the answer is empty, unless the spec names another column to learn."""
    named = shapes.matching_named(cells)
    learnt = named[0][-1] if named else "answer"
    return learnt in ANSWERS and learnt in cells and is_blank(cells[learnt])


def _as_chat(parent: Cells, exchanges: Sequence[tuple[JsonValue, JsonValue]]) -> Cells:
    """Returns one conversation, since a question may refer to those before it."""
    passages = _passages(parent)
    passage = "\n\n".join(passages.values())
    messages: list[JsonValue] = []
    for question, answer in exchanges:
        opens = passage and not messages and isinstance(question, str)
        messages.append(
            {"role": "user", "content": f"{passage}\n\n{question}" if opens else question}
        )
        messages.append({"role": "assistant", "content": answer})
    return _without(parent, *passages) | {"messages": messages}


def _one_per_caption(cells: Cells) -> list[Cells]:
    """Returns a row for each caption, if the row has one picture and a list of captions."""
    pictures = [value for name, value in cells.items() if is_media(name) or name == "file_name"]
    has_several = any(isinstance(value, list) and len(value) > 1 for value in pictures)
    if not pictures or has_several or _is_exchange(cells):
        return [cells]
    for name in CAPTIONS:
        captions = texts_in(cells.get(name))
        if captions:
            return [cells | {name: caption} for caption in captions]
    return [cells]


def _with_usual_names(cells: Cells) -> Cells:
    """Renames a question such as `q`, and its answer `a` unless that is one of several options."""
    question = next((name for name in QUESTIONS if name in cells), None)
    if question is None or not cells.keys().isdisjoint(PROMPTS):
        return cells
    names = {question: "question"}
    if cells.keys().isdisjoint(("b", "answer")):
        names["a"] = "answer"
    return {names.get(name, name): value for name, value in cells.items()}


def _dialogue(column: str, items: list[Cells]) -> list[tuple[JsonValue, JsonValue]]:
    """Returns the exchanges of a list whose name or keys show that it is one conversation."""
    speakers = [*_SPEAKERS, *product(PROMPTS, COMPLETIONS)] if column in DIALOGUES else _SPEAKERS
    for user, model in speakers:
        if all(user in item and model in item for item in items):
            return [(item[user], item[model]) for item in items]
    return []


def _has_options(cells: Cells) -> bool:
    return any(isinstance(cells.get(name), list | dict) for name in OPTIONS)


def _is_id(name: str) -> bool:
    return name == "id" or name.endswith("_id")


def _may_hold_the_answer(name: str) -> bool:
    """Returns whether a column is named like an answer, a solution or a class.

    Beside such a column, `answers` may list the options of a multiple choice.
    """
    return name in COMPLETIONS or bool(SOLUTION_NAME.fullmatch(name) or CLASS_NAME.fullmatch(name))


def _is_exchange(cells: Cells) -> bool:
    """Returns whether a row has both a question and an answer under usual names.

    `input` with `output` does not count, since those may be the test cases of a program.
    """
    has_question = any(name in cells for name in PROMPTS if name != "input")
    return has_question and not cells.keys().isdisjoint(COMPLETIONS)


def _is_long(value: JsonValue) -> bool:
    return isinstance(value, list | dict) and len(value) > INHERITED_ITEMS_MAX


def _passages(cells: Cells) -> dict[str, str]:
    """Returns the columns that the row's nested questions are about, as text."""
    names = [name for name in cells if PASSAGE_NAME.fullmatch(name)]
    if not (names or any(is_media(name) or name == "file_name" for name in cells)):
        names = [name for name in cells if SUBJECT_NAME.fullmatch(name)]
    texts = {name: passage_in(cells[name]) for name in names}
    return {name: text for name, text in texts.items() if text}


def _without(cells: Cells, *names: str) -> Cells:
    return {name: value for name, value in cells.items() if name not in names}

"""Writes the missed rows beside the models' answers, as a file that `train` reads.

A question with one answer keeps the columns of the test file where it can. Any other chat is
written as messages.
"""

import csv
import io
import json
import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path

from pydantic import JsonValue

from p2pdiloco.data.column_names import ANSWER_COLUMN, PLACE_COLUMN
from p2pdiloco.data.formats.csv_rows import guarded
from p2pdiloco.data.records import Conversation
from p2pdiloco.errors import UserError
from p2pdiloco.spec import DataSpec

EXCEL_CHARACTERS_MAX = 32_767
"""The most that a cell of a workbook holds."""

type _Cells = dict[str, JsonValue]


def require_writable(path: Path) -> None:
    """Raises UserError unless the file can be made. One that exists may hold the user's edits."""
    if path.suffix.lower() not in _FORMATS:
        raise UserError(f"--wrong {path}: the name must end in {', '.join(_FORMATS)}")
    if os.path.lexists(path):
        raise UserError(f"--wrong {path}: that file exists; remove it, or choose another name")
    if not (path.parent.is_dir() and os.access(path.parent, os.W_OK)):
        raise UserError(f"--wrong {path}: {path.parent} is not a folder that can be written to")


def write_wrong_rows(
    path: Path,
    chats: Sequence[Conversation],
    answers: Mapping[str, Sequence[str]],
    data: DataSpec,
) -> None:
    """Writes the chats with each model's answers to them. Raises UserError."""
    is_table = all(map(_is_one_question, chats))
    rows = [_as_question(each, data) if is_table else _as_messages(each, data) for each in chats]
    for name, own in answers.items():
        column = f"{ANSWER_COLUMN} {name}" if len(answers) > 1 else ANSWER_COLUMN
        for row, answer in zip(rows, own, strict=True):
            row[column] = answer
    for row, chat in zip(rows, chats, strict=True):
        row.setdefault(PLACE_COLUMN, chat.origin)
    content = _FORMATS[path.suffix.lower()](rows)
    try:
        with path.open("xb") as file:
            file.write(content)
    except OSError as error:
        raise UserError(f"--wrong {path} cannot be written: {error.strerror}") from error


def _is_one_question(chat: Conversation) -> bool:
    roles = [each["role"] for each in chat.messages]
    is_plain = all(each.keys() == {"role", "content"} for each in chat.messages)
    has_one = roles in (["user", "assistant"], ["system", "user", "assistant"])
    return has_one and is_plain and not (chat.tools or chat.context_parts)


def _as_question(chat: Conversation, data: DataSpec) -> _Cells:
    columns = ("prompt", "completion")
    if isinstance(data.prompt_column, str) and data.completion_column and data.header:
        columns = (data.prompt_column, data.completion_column)
    *system, question, answer = (each["content"] for each in chat.messages)
    cells: _Cells = {"system": system[0]} if system else {}
    return cells | dict(zip(columns, (question, answer), strict=True))


def _as_messages(chat: Conversation, data: DataSpec) -> _Cells:
    unlearnt = chat.context_turns.union(chat.context_parts)
    messages: list[JsonValue] = [
        message | {"weight": 0} if index in unlearnt else message
        for index, message in enumerate(chat.messages)
    ]
    cells: _Cells = {data.messages_column or "messages": messages}
    return cells | {"tools": chat.tools} if chat.tools else cells


def _table(rows: Sequence[_Cells]) -> Iterator[list[str]]:
    """Yields the header and the rows as text."""
    columns = list(dict.fromkeys(name for row in rows for name in row))
    yield columns
    for row in rows:
        cells = (row.get(name, "") for name in columns)
        yield [c if isinstance(c, str) else json.dumps(c, ensure_ascii=False) for c in cells]


def _csv(rows: Sequence[_Cells]) -> bytes:
    text = io.StringIO()
    # Quotes keep a cell whole in a spreadsheet that splits lines at semicolons.
    csv.writer(text, quoting=csv.QUOTE_ALL).writerows(map(guarded, row) for row in _table(rows))
    return text.getvalue().encode("utf-8-sig", "replace")  # Excel needs the byte order mark.


def _json_lines(rows: Sequence[_Cells]) -> bytes:
    lines = (json.dumps(row, ensure_ascii=False) + "\n" for row in rows)
    return "".join(lines).encode(errors="replace")


def _workbook(rows: Sequence[_Cells]) -> bytes:
    from openpyxl import Workbook  # imported late: most calls do without it
    from openpyxl.cell.cell import ILLEGAL_CHARACTERS_RE

    book = Workbook()
    sheet = book.worksheets[0]
    for number, row in enumerate(_table(rows), 1):
        for column, text in enumerate(row, 1):
            if len(text) > EXCEL_CHARACTERS_MAX:
                raise UserError("--wrong: a text is too long for Excel; name a .jsonl file")
            cell = sheet.cell(number, column, ILLEGAL_CHARACTERS_RE.sub("\ufffd", text))
            cell.data_type = "s"  # A text that begins with = would be a formula.
            cell.number_format = "@"  # What the user types here stays text too.
    content = io.BytesIO()
    book.save(content)
    return content.getvalue()


_FORMATS: dict[str, Callable[[Sequence[_Cells]], bytes]] = {
    ".csv": _csv,
    ".xlsx": _workbook,
    ".jsonl": _json_lines,
}

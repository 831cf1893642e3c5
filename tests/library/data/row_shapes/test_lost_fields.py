"""Whatever a row holds reaches the model, or the report says that it does not."""

import copy
import csv
import gzip
import json
import re
import zipfile
from collections.abc import Iterator
from functools import partial
from itertools import product
from pathlib import Path
from typing import Any

import openpyxl
import pyarrow.parquet
import pytest
from costly_cases import exhaustive_but
from PIL import Image

from p2pdiloco.data.chat.conversations import holds_messages
from p2pdiloco.data.chat.template_marks import TemplateMarks
from p2pdiloco.data.image_chat.reader import (
    list_picture_sources,
    read_picture_sources,
)
from p2pdiloco.data.reader import read_records
from p2pdiloco.data.records import DataReport
from p2pdiloco.data.row_shapes.lost_fields import content_of
from p2pdiloco.errors import UserError
from p2pdiloco.spec import DataSpec
from tests.support.picture_chats import read_picture_chats

GALLERY = (Path(__file__).parents[4] / "docs/reference/data-examples.md").read_text("utf-8")
ROWS = [json.loads(text) for text in re.findall(r"(?ms)^```json\n(.*?)^```", GALLERY)]
ROWS = [row[0] if isinstance(row, list) and not holds_messages(row) else row for row in ROWS]
ROWS = [row for row in ROWS if not isinstance(row, str)]
ROWS += [
    {"story": "S", "qas": [{"question": "Q", "answers": [{"text": "A", "answer_start": 0}]}]},
    {"texts": [{"user": "Q", "assistant": "A"}]},
]
PICTURE_PARTS = [
    {"type": "image", "image": "a.png"},
    {"type": "image_url", "image_url": {"url": "a.png"}},
]
ROWS += [{"prompt": [{"role": "user", "content": [each]}], "answer": "A"} for each in PICTURE_PARTS]
ROWS.append({"images": [{"path": "a.png"}], "prompt": "Q", "answer": "A"})
DATA = DataSpec(source="files", paths=("a.json",))
PLANTED = "a planted sentence"
INSERTIONS = [
    PLANTED,
    {"planted": [PLANTED]},
    {"type": "planted", "text": PLANTED},
    {"role": "user", "content": PLANTED},
]


def write(path: Path, row: Any) -> None:
    """Stores a row in the format of the path's ending. A table's nested cells become JSON."""
    cells = row if isinstance(row, dict) else {"messages": row}
    texts = [each if isinstance(each, str) else json.dumps(each) for each in cells.values()]
    match path.suffix:
        case ".json":
            path.write_text(json.dumps([row]))
        case ".gz":
            path.write_bytes(gzip.compress(f"{json.dumps(row)}\n".encode() * 2))
        case ".zip":
            with zipfile.ZipFile(path, "w") as archive:
                archive.writestr("conversations.json", json.dumps([row]))
        case ".csv":
            with path.open("w", newline="") as file:
                csv.writer(file).writerows([cells, texts])
        case ".xlsx":
            book = openpyxl.Workbook()
            book.worksheets[0].append(list(cells))
            book.worksheets[0].append(texts)
            book.save(path)
        case ".parquet":
            pyarrow.parquet.write_table(pyarrow.Table.from_pylist([cells]), path)
        case ".arrow":
            table = pyarrow.Table.from_pylist([cells])
            with pyarrow.ipc.new_stream(str(path), table.schema) as writer:
                writer.write_table(table)


def read(folder: Path, row: Any, name: str = "a.json") -> tuple[str, str]:
    """Returns what the model sees of a row, and what its owner is told."""
    try:
        write(folder / name, row)
    except pyarrow.ArrowException:
        return "", "Arrow has no lists of mixed types"
    data = DATA.model_copy(update={"paths": (name,)})
    report = DataReport()
    reader: Any = partial(read_picture_chats, side_max=8) if "a.png" in str(row) else read_records
    try:
        records = list(reader(data, folder, report))
    except UserError as error:
        return "", str(error)
    # The encoder reports these causes.
    causes = [each.rejected for each in records if isinstance(each.rejected, str)]
    return str([content_of(each) for each in records]), "\n".join(report.lines() + causes)


def containers(value: Any) -> Iterator[Any]:
    if isinstance(value, list | dict):
        yield value
        for item in value.values() if isinstance(value, dict) else value:
            yield from containers(item)


def with_planted_text(row: Any) -> Iterator[Any]:
    for index, insertion in product(range(len(list(containers(row)))), INSERTIONS):
        changed = copy.deepcopy(row)
        container = list(containers(changed))[index]
        if isinstance(container, dict):
            container["planted"] = insertion
        else:
            container.append(insertion)
        yield changed


@pytest.mark.slow
@pytest.mark.parametrize(
    "ending",
    exhaustive_but(["json", "jsonl.gz", "zip", "csv", "xlsx", "parquet", "arrow"], "json"),
)
def test_a_text_planted_anywhere_in_any_format_is_seen_or_reported(
    tmp_path: Path, ending: str
) -> None:
    Image.new("RGB", (8, 8)).save(tmp_path / "a.png")
    num_readable = 0
    rows = ROWS[::8] if ending == "xlsx" else ROWS  # A workbook is slow, and has the cells of CSV.
    for row in rows:
        seen_before, told_before = read(tmp_path, row, f"a.{ending}")
        num_readable += bool(seen_before)
        for changed in with_planted_text(row) if seen_before else ():
            seen, told = read(tmp_path, changed, f"a.{ending}")
            is_refused = not seen
            # Of an export, only the dialogue is read, and one line stands for all the rest.
            is_told = told != told_before or "of exported chats" in told
            assert is_refused or PLANTED in seen or is_told, changed
    assert num_readable > 0.6 * len(rows)


@pytest.mark.parametrize("key", ["mapping", "chat_messages", "chat"])
def test_the_exports_of_chat_programs_are_among_those_rows(tmp_path: Path, key: str) -> None:
    assert any(read(tmp_path, row, "a.zip")[0] for row in ROWS if key in row)


@pytest.mark.parametrize("content", ["Send 15 boats.", ["Send ", "15 boats."]])
@pytest.mark.parametrize("value", ["en", 5, "boats"])
def test_a_value_is_not_kept_because_another_happens_to_contain_it(
    tmp_path: Path, content: Any, value: Any
) -> None:
    question = {"role": "user", "content": content, "extra": value}
    _, told = read(tmp_path, {"messages": [question, {"role": "assistant", "content": "No."}]})
    assert told.endswith("rows: messages[].extra (1)")


def test_a_long_text_inside_a_key_of_a_message_is_named(tmp_path: Path) -> None:
    question = {"role": "user", "content": "Sum up.", "extra": {"body": "word " * 50}}
    _, told = read(tmp_path, {"messages": [question, {"role": "assistant", "content": "No."}]})
    assert told.endswith("rows: messages[].extra (1)")


@pytest.mark.parametrize(
    ("mode", "size", "answer", "cause"),
    [
        ("RGB", (200, 100), '{"bbox_2d": [110, 60, 130, 80]}', "coordinates"),
        ("RGB", (200, 100), "click(x=120, y=40)", "coordinates"),
        ("RGB", (200, 100), "buoy 110 60 130 80", "coordinates"),
        ("RGB", (200, 100), "110,60,130,80", "coordinates"),
        ("RGB", (200, 100), "[110.5, 0.5, 130.5, 80.0]", "coordinates"),
        ("RGB", (200, 100), "The buoys 1, 2, 3, 4.", ""),
        ("RGB", (200, 100), "[0.25, 0.25, 1.0, 1.0]", ""),
        ("RGB", (200, 100), "[0.1, 0.2, 0.5, 0.6]", ""),
        ("RGB", (200, 100), "A buoy (1850).", ""),
        ("RGB", (60, 600), "A page.", "thin strip"),
        ("RGBA", (20, 20), "A logo.", "nearly blank"),
        ("I;16", (20, 20), "A scan.", "nearly blank"),
    ],
)
def test_a_changed_picture_is_counted_and_a_harmed_one_refused(
    tmp_path: Path, mode: str, size: tuple[int, int], answer: str, cause: str
) -> None:
    Image.new(mode, size).save(tmp_path / "a.png")
    write(tmp_path / "a.json", {"image": "a.png", "prompt": "?", "answer": answer})
    if cause:
        with pytest.raises(UserError, match=cause):
            list(read_picture_chats(DATA, tmp_path, DataReport(), side_max=64))
    if cause in ("", "coordinates"):
        data = DATA.model_copy(update={"image_size": 64 if cause else None})
        report = DataReport()
        list(read_picture_chats(data, tmp_path, report, side_max=64))
        assert len(report.changed) == 1 and not report.problems()


@pytest.mark.parametrize(
    "row",
    [
        {"image": "a.png", "prompt": "<go>user <image>Q<go>assistant", "answer": "A"},
        {"image": "a.png", "prompt": "<image><go>user Q<go>assistant", "answer": "A"},
        {"prompt": "<go>user Q<go>assistant", "answer": "A"},
    ],
)
def test_rendered_text_beside_pictures_is_refused(tmp_path: Path, row: Any) -> None:
    write(tmp_path / "a.json", row)
    sources = list_picture_sources(DATA, tmp_path, DataReport())
    marks = TemplateMarks(openings=("<go>user",), header="<go>assistant")
    Image.new("RGB", (8, 8)).save(tmp_path / "a.png")
    with pytest.raises(UserError, match="already in the chat template"):
        list(read_picture_sources(sources, DATA, DataReport(), side_max=8, marks=marks))

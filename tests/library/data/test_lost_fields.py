"""Whatever a row holds reaches the model, or the report says that it does not."""

import copy
import json
import re
from collections.abc import Iterator
from itertools import product
from pathlib import Path
from typing import Any

import pytest
from PIL import Image

from p2pdiloco.data.lost_fields import content_of
from p2pdiloco.data.pictures.reader import read_picture_chats
from p2pdiloco.data.reader import read_records
from p2pdiloco.data.records import DataReport
from p2pdiloco.errors import UserError
from p2pdiloco.spec import DataSpec

GALLERY = (Path(__file__).parents[3] / "docs/reference/data-examples.md").read_text("utf-8")
ROWS = [json.loads(text) for text in re.findall(r"(?ms)^```json\n(\{.*?)^```", GALLERY)]
ROWS += [
    {"story": "S", "qas": [{"question": "Q", "answers": [{"text": "A", "answer_start": 0}]}]},
    {"texts": [{"user": "Q", "assistant": "A"}]},
]
DATA = DataSpec(source="files", paths=("a.json",), rules="0.7")
PLANTED = "a planted sentence"
INSERTIONS = [
    PLANTED,
    {"planted": [PLANTED]},
    {"type": "planted", "text": PLANTED},
    {"role": "user", "content": PLANTED},
]


def read(folder: Path, row: Any) -> tuple[str, str]:
    """Returns what the model sees of a row, and what its owner is told."""
    (folder / "a.json").write_text(json.dumps([row]))
    report = DataReport()
    try:
        records = list(read_records(DATA, folder, report))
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


@pytest.mark.parametrize("row", ROWS)
def test_a_text_planted_anywhere_in_any_format_is_seen_or_reported(
    tmp_path: Path, row: Any
) -> None:
    _, told_before = read(tmp_path, row)
    for index, insertion in product(range(len(list(containers(row)))), INSERTIONS):
        changed = copy.deepcopy(row)
        container = list(containers(changed))[index]
        if isinstance(container, dict):
            container["planted"] = insertion
        else:
            container.append(insertion)
        seen, told = read(tmp_path, changed)
        is_refused = not seen
        assert is_refused or PLANTED in seen or told != told_before, changed


def test_a_long_text_inside_a_key_of_a_message_is_warned_of(tmp_path: Path) -> None:
    question = {"role": "user", "content": "Sum up.", "extra": {"body": "word " * 50}}
    _, told = read(tmp_path, {"messages": [question, {"role": "assistant", "content": "No."}]})
    assert "warning: field messages[].extra is not part of what the model sees" in told


@pytest.mark.parametrize(
    ("mode", "size", "answer", "warning"),
    [
        ("RGB", (200, 100), '{"bbox_2d": [110, 60, 130, 80]}', "coordinates"),
        ("RGB", (200, 100), "click(x=120, y=40)", "coordinates"),
        ("RGB", (200, 100), "[0.1, 0.2, 0.5, 0.6]", ""),
        ("RGB", (200, 100), "A buoy (1850).", ""),
        ("RGB", (60, 600), "A page.", "thin strip"),
        ("RGBA", (20, 20), "A logo.", "nearly blank"),
        ("I;16", (20, 20), "A scan.", "nearly blank"),
    ],
)
def test_a_changed_picture_is_counted_and_a_harmed_one_warned_of(
    tmp_path: Path, mode: str, size: tuple[int, int], answer: str, warning: str
) -> None:
    Image.new(mode, size).save(tmp_path / "a.png")
    (tmp_path / "a.json").write_text(
        json.dumps({"image": "a.png", "prompt": "?", "answer": answer})
    )
    report = DataReport()
    list(read_picture_chats(DATA, tmp_path, report, side_max=64))
    assert len(report.changed) == 1
    assert [warning in each for each in report.warnings] == ([True] if warning else [])

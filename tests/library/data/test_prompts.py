import gzip
import json
from pathlib import Path

import pyarrow
import pytest
from pyarrow import parquet

from p2pdiloco.data.prompts import ROW_BYTES_MAX, read_prompts
from p2pdiloco.data.records import DataReport, PromptRow
from p2pdiloco.errors import UserError
from p2pdiloco.spec import DataSpec

ROWS = [{"prompt": "Größe?", "size": "3"}, {"prompt": "Höhe?", "size": "4"}]
LINES = "".join(f"{json.dumps(row)}\n" for row in ROWS)
MESSAGES = [{"role": "system", "content": "Be brief."}, {"role": "user", "content": "Hi"}]


def read(path: Path, report: DataReport | None = None, **keys: bool) -> list[PromptRow]:
    return list(read_prompts(path.name, DataSpec(**keys), path.parent, report or DataReport()))


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("a.jsonl", LINES.encode()),
        ("a.jsonl.gz", gzip.compress(LINES.encode())),
        ("a.json", json.dumps({"data": ROWS}, indent=1).encode()),
        ("a.csv", "Prompt;Size\r\nGröße?;3\r\nHöhe?;4\r\n".encode("utf-16")),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_every_format_gives_the_same_rows(tmp_path: Path, name: str, content: bytes) -> None:
    (tmp_path / name).write_bytes(content)
    assert read(tmp_path / name) == ROWS


def test_parquet_keeps_every_column_with_its_name_and_type(tmp_path: Path) -> None:
    rows = [{"prompt": MESSAGES, "Targets": [1, 2]}]
    parquet.write_table(pyarrow.Table.from_pylist(rows), tmp_path / "a.parquet")
    assert read(tmp_path / "a.parquet") == rows


def test_a_text_file_has_a_prompt_on_each_line(tmp_path: Path) -> None:
    (tmp_path / "a.txt").write_text("One?\n\nTwo?")
    assert read(tmp_path / "a.txt") == [{"prompt": "One?"}, {"prompt": "Two?"}]


def test_bad_rows_are_skipped_and_reported(tmp_path: Path) -> None:
    bad = [{"prompt": " "}, {"prompt": [{"role": "x"}]}, {"prompt": "x" * ROW_BYTES_MAX}]
    (tmp_path / "a.jsonl").write_text(2 * LINES + "\n".join(map(json.dumps, bad)))
    assert read(tmp_path / "a.jsonl", report := DataReport(), skip_bad_rows=True) == 2 * ROWS
    assert len(report.skipped) == len(bad)
    with pytest.raises(UserError, match=r"(?s)prompt is empty.*--skip-bad-rows"):
        read(tmp_path / "a.jsonl")


@pytest.mark.parametrize(("name", "text"), [("a.jsonl", '{"ask": "1"}'), ("a.csv", "ask,b\n1,2")])
def test_a_file_without_prompts_is_refused(tmp_path: Path, name: str, text: str) -> None:
    (tmp_path / name).write_text(text)
    with pytest.raises(UserError, match="no column prompt, only: ask"):
        read(tmp_path / name)

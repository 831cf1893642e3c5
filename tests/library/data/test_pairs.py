"""Preference pairs become examples with both answers, or the report says why not."""

import json
from pathlib import Path
from typing import Any

import pyarrow
import pytest
from pyarrow import parquet
from token_builders import chatml, small_tokenizer, turns

from p2pdiloco.data.preparation import Preparation
from p2pdiloco.data.records import DataReport
from p2pdiloco.spec import DataSpec

USER, GOOD, _, BAD = turns("Q", "good", "", "bad")
PAIR = {"prompt": "Q", "chosen": "good", "rejected": "bad"}
ASKED = "<s><go>user\nQ<end>\n<go>assistant\n"
SIDES = [(ASKED, "good<end>\n"), (ASKED, "bad<end>\n")]
FORMS = [
    PAIR,
    {"prompt": [USER], "chosen": [GOOD], "rejected": [BAD]},
    {"chosen": [USER, GOOD], "rejected": [USER, BAD]},
    {"prompt": "Q", "chosen": [USER, GOOD], "rejected": [USER, BAD], "messages": [USER, GOOD]},
    {"conversations": [USER], "chosen": GOOD, "rejected": BAD},
    {"system": "", "Question": "Q", "chosen_response": "good", "rejected_response": "bad"},
    {"input": {"messages": [USER]}, "preferred_output": [GOOD], "non_preferred_output": [BAD]},
]


def read(
    path: Path, *rows: Any, task: str | None = "pairs", **keys: Any
) -> tuple[list[tuple[str, str]], str]:
    """Returns the prompt and the targets of each sequence, and the remarks."""
    if path.suffix == ".parquet":
        parquet.write_table(pyarrow.Table.from_pylist(list(rows)), path)
    else:
        path.write_text("".join(f"{json.dumps(row)}\n" for row in rows))
    data = DataSpec(source="files", paths=(path.name,), sequence_length=64, **keys)
    tokenizer, report = small_tokenizer(chatml()), DataReport()
    sides = [
        (tokenizer.decode(e.tokens[~e.is_target]), tokenizer.decode(e.tokens[e.is_target]))
        for example in Preparation(data, task, tokenizer, path.parent, report).examples()[1]
        for e in example.sequences(2 if task == "pairs" else 1)
    ]
    return sides, "\n".join(line for line in report.lines() if not line.startswith("read"))


@pytest.mark.parametrize("row", FORMS, ids=" ".join)
def test_each_form_gives_both_answers_to_one_prompt(tmp_path: Path, row: object) -> None:
    for name in ("a.jsonl", "a.parquet"):
        assert read(tmp_path / name, row) == (SIDES, "")


def test_a_rendered_prompt_gets_no_second_template(tmp_path: Path) -> None:
    sides, _ = read(tmp_path / "a.jsonl", PAIR | {"prompt": ASKED})
    assert [prompt for prompt, _ in sides] == [ASKED, ASKED]


@pytest.mark.parametrize("row", [*FORMS, {"chosen": "Q good", "rejected": "Q bad"}], ids=" ".join)
def test_pairs_without_the_task_get_a_hint_of_it(tmp_path: Path, row: object) -> None:
    assert "--task dpo" in read(tmp_path / "a.jsonl", row, task=None)[1]


@pytest.mark.parametrize(
    ("row", "cause"),
    [
        (PAIR | {"rejected": "good"}, "are the same"),
        (PAIR | {"rejected": ""}, "missing or empty"),
        (PAIR | {"rejected": [USER]}, "column rejected"),
        (PAIR | {"prompt": "Q " * 99}, "data.sequence_length = 64"),
        ({"chosen": [USER, GOOD], "rejected": turns("R", "bad")}, "same prompt"),
        ({"messages": [USER, GOOD]}, "not a preference pair"),
        ({"text": "Q " * 99_999}, "not a preference pair"),
    ],
)
def test_a_row_without_a_preference_is_skipped_with_its_cause(
    tmp_path: Path, row: object, cause: str
) -> None:
    sides, remarks = read(tmp_path / "a.jsonl", PAIR, row)
    assert (
        sides == SIDES
        and cause in remarks
        and remarks.endswith(": " + str(tmp_path / "a.jsonl") + ", line 2")
    )


def test_a_long_answer_is_cut_or_its_pair_skipped(tmp_path: Path) -> None:
    path, long = tmp_path / "a.jsonl", PAIR | {"rejected": "bad " * 99}
    sides, remarks = read(path, long)
    assert sides[0] == SIDES[0] and "<end>" not in sides[1][1] and "truncated" in remarks
    assert read(path, PAIR, long, long_rows="skip")[0] == SIDES


def test_other_tasks_learn_a_pair_whose_rejected_side_is_broken(tmp_path: Path) -> None:
    [(_, targets)], _ = read(tmp_path / "a.jsonl", PAIR | {"rejected": [USER]}, task="chat")
    assert targets == "good<end>"

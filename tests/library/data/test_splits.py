"""Rows that the data calls test rows are the held-out set, and are never trained on."""

import json
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import datasets
import openpyxl
import pytest

from p2pdiloco.data.formats import json_rows
from p2pdiloco.data.prompts import held_out_prompts, read_prompts
from p2pdiloco.data.records import DataReport
from p2pdiloco.data.tokenizing import preparation
from p2pdiloco.data.tokenizing.preparation import Preparation
from p2pdiloco.data.tokenizing.tokenizer import load_tokenizer
from p2pdiloco.errors import UserError
from p2pdiloco.spec import DataSpec

Splits = dict[str, list[dict[str, str]]]
NAMES = ("test", "Validation", "val", "DEV", "holdout", "held_out", "testing", "devSet")


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def rows(letters: str) -> list[dict[str, str]]:
    return [{"prompt": f"{letter}?", "answer": "!"} for letter in letters]


def as_lines(name: str, items: list[dict[str, str]]) -> str:
    Path(name).parent.mkdir(parents=True, exist_ok=True)
    Path(name).write_text("".join(json.dumps(row) + "\n" for row in items))
    return name


def in_column(splits: Splits, column: str = "split") -> list[dict[str, str]]:
    return [row | {column: split} for split, items in splits.items() for row in items]


def as_keys(splits: dict[str, Any]) -> str:
    Path("all.json").write_text(json.dumps(splits))
    return "all.json"


def as_csv(splits: Splits) -> str:
    lines = [",".join(row.values()) for row in in_column(splits)]
    Path("all.csv").write_text("\n".join(["prompt,answer,Set", *lines]))
    return "all.csv"


def as_parquet(splits: Splits) -> str:
    datasets.Dataset.from_list(in_column(splits, "subset")).to_parquet("all.parquet")
    return "all.parquet"


def as_sheets(splits: Splits) -> str:
    book = openpyxl.Workbook()
    for split, items in splits.items():
        sheet = book.create_sheet(split)
        for cells in (items[0], *(row.values() for row in items)):
            sheet.append(list(cells))
    book.save("all.xlsx")
    return "all.xlsx"


def as_files(splits: Splits, pattern: str = "all/boats_{}.jsonl") -> str:
    for split, items in splits.items():
        as_lines(pattern.format(split), items)
    return "all"


def as_saved(splits: Splits) -> str:
    saved = {split: datasets.Dataset.from_list(items) for split, items in splits.items()}
    datasets.DatasetDict(saved).save_to_disk("all")
    return "all"


FORMS: dict[str, Callable[[Splits], str]] = {
    "keys": as_keys,
    "column": lambda splits: as_lines("all.jsonl", in_column(splits)),
    "CSV": as_csv,
    "Parquet": as_parquet,
    "sheets": as_sheets,
    "files": as_files,
    "folders": lambda splits: as_files(splits, "all/{}/0.jsonl"),
    "archive": lambda splits: shutil.make_archive("all", "zip", as_files(splits)),
    "saved": as_saved,
}


def prepared(*paths: str, **keys: Any) -> tuple[str, str]:
    """Returns the letters of the rows that are trained on, and of those that are held out."""
    data = DataSpec(source="files", paths=paths, **keys)
    tokenizer = load_tokenizer("bytes")
    made = Preparation(data, "text", tokenizer, Path(), DataReport())
    task, examples = made.examples()
    held_out = made.validation.examples(task, tokenizer) if made.validation else ()
    trained, spared = ("".join(chr(e.tokens[0]) for e in part) for part in (examples, held_out))
    return "".join(sorted(trained)), spared


@pytest.mark.parametrize("form", FORMS)
def test_validation_rows_are_held_out_and_test_rows_stay_unused(form: str) -> None:
    path = FORMS[form]({"train": rows("abc"), "Test": rows("xy"), "val": rows("vw")})
    assert prepared(path) == ("abc", "vw")
    assert prepared(path, split="all") == ("abcvwxy", "")
    assert prepared(path, eval_paths=(as_lines("quiz.jsonl", rows("q")),)) == ("abc", "q")
    assert prepared(as_lines("more.jsonl", rows("m")), eval_paths=(path,)) == ("m", "vw")


@pytest.mark.parametrize("form", FORMS)
def test_data_that_has_only_test_rows_is_trained_on(form: str) -> None:
    assert prepared(FORMS[form]({"test": rows("xy")})) == ("xy", "")


@pytest.mark.parametrize("form", FORMS)
def test_the_prompts_of_rl_are_held_out_alike(form: str) -> None:
    path = FORMS[form]({"train": rows("abc"), "test": rows("xy")})
    trained = read_prompts(path, DataSpec(), Path(), DataReport())
    assert [row["prompt"] for row in trained] == ["a?", "b?", "c?"]
    assert [row["prompt"] for row in held_out_prompts(path, DataSpec(), Path())] == ["x?", "y?"]


@pytest.mark.parametrize("form", ["keys", "CSV", "files"])
@pytest.mark.parametrize("name", NAMES)
def test_all_forms_know_the_same_names(name: str, form: str) -> None:
    assert prepared(FORMS[form]({"Training": rows("ab"), name: rows("x")})) == ("ab", "x")


@pytest.mark.parametrize("name", ["latest", "interval", "unit test generation"])
def test_another_subset_is_trained_on(name: str) -> None:
    assert prepared(as_csv({"train": rows("ab"), name: rows("x")})) == ("abx", "")


def test_test_rows_at_the_end_of_large_data_are_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(json_rows, "WHOLE_CHARACTERS_MAX", 10)
    monkeypatch.setattr(preparation, "SEGMENT_CHARACTERS", 400)
    assert prepared(as_keys({"train": rows("abcdefg"), "test": rows("x")})) == ("abcdefg", "x")


def test_nested_questions_keep_their_split() -> None:
    parts = {"train": {"qas": rows("ab")}, "holdout": {"qas": rows("x")}}
    assert prepared(as_keys(parts)) == ("ab", "x")


def test_a_copy_of_a_held_out_row_is_not_trained_on() -> None:
    assert prepared(as_csv({"train": rows("abx"), "test": rows("x")})) == ("ab", "x")


def test_test_rows_without_answers_are_neither_held_out_nor_refused() -> None:
    unlabelled = [{"prompt": "x?", "answer": ""}]
    assert prepared(as_csv({"train": rows("ab"), "test": unlabelled})) == ("ab", "")


@pytest.mark.parametrize(
    ("split", "trained"), [("all", "abx"), ("train+test", "abx"), ("test", "x")]
)
def test_the_spec_may_select_other_splits(split: str, trained: str) -> None:
    assert prepared(as_csv({"train": rows("ab"), "test": rows("x")}), split=split) == (trained, "")


@pytest.mark.parametrize("form", [form for form in FORMS if form not in ("column", "saved")])
def test_a_name_that_may_be_a_topic_is_refused_until_it_is_settled(form: str) -> None:
    path = FORMS[form]({"Sales": rows("a"), "Dev": rows("x"), "HR": rows("b")})
    with pytest.raises(UserError, match=r"Dev.*data.split=all .*data.split=all-dev "):
        prepared(path)
    with pytest.raises(UserError, match="all-dev"):
        list(read_prompts(path, DataSpec(), Path(), DataReport()))
    assert prepared(path, split="all") == ("abx", "")
    assert prepared(path, split="all-dev") == ("ab", "x")


@pytest.mark.parametrize("other", ["faq.jsonl", "train_schedules.jsonl"])
@pytest.mark.parametrize("name", ["dev_tools.jsonl", "drug_test_questions.jsonl"])
def test_a_file_with_the_word_of_a_split_is_not_silently_set_aside(name: str, other: str) -> None:
    paths = as_lines(other, rows("a")), as_lines(name, rows("x"))
    with pytest.raises(UserError, match=name):
        prepared(*paths)
    assert prepared(*paths, eval_paths=(name,)) == ("a", "x")


@pytest.mark.parametrize(
    "names",
    [
        *(("data", "test"), ("gsm8k", "gsm8k_test"), ("0", "val/0"), ("train", "dev_tools")),
        *(("faq_train_v2", "faq_val"), ("faq_train", "test"), ("train/a", "test/b")),
        ("train_sft-00000-of-00001-a09b74b3", "test_sft-00000-of-00001-f7dfac4a"),
    ],
)
def test_a_file_that_only_the_word_of_a_split_sets_apart_is_held_out(names: list[str]) -> None:
    paths = as_lines(f"{names[0]}.jsonl", rows("a")), as_lines(f"{names[1]}.jsonl", rows("x"))
    assert prepared(*paths) == ("a", "x")


def test_test_rows_among_blank_cells_are_held_out() -> None:
    assert prepared(as_csv({"": rows("ab"), "test": rows("x")})) == ("ab", "x")


@pytest.mark.parametrize("column", ["dataset", "fold", "type", "train_test", "Usage"])
def test_any_column_of_split_names_is_followed(
    column: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(preparation, "SEGMENT_CHARACTERS", 400)
    items = in_column({"Training": rows("abcdefg"), "PublicTest": rows("x")}, column)
    datasets.Dataset.from_list(items).to_parquet("all.parquet")
    for path in (as_lines("all.jsonl", items), "all.parquet"):
        assert prepared(path) == ("abcdefg", "x")
        assert prepared(path, split="all") == ("abcdefgx", "")
    with pytest.raises(UserError, match=f"data.split_column={column.lower()}"):
        list(read_prompts(path, DataSpec(), Path(), DataReport()))
    assert len(list(held_out_prompts(path, DataSpec(split_column=column), Path()))) == 1


@pytest.mark.parametrize("field", ["split", "fold"])
def test_metadata_may_name_the_split(field: str) -> None:
    splits = {"a": "train", "x": "test"}
    items: list[Any] = [rows(row)[0] | {"metadata": {field: splits[row]}} for row in splits]
    assert prepared(as_lines("all.jsonl", items)) == ("a", "x")


def test_answers_and_topics_are_no_splits() -> None:
    answers = [{"prompt": "a?", "answer": "train"}, {"prompt": "b?", "answer": "test"}]
    assert prepared(as_lines("all.jsonl", answers)) == ("ab", "")
    topics = in_column({"train": rows("a"), "test": rows("b"), "bus": rows("c")}, "topic")
    assert prepared(as_lines("all.jsonl", topics)) == ("abc", "")


def test_a_column_is_valid_is_refused_until_it_is_settled() -> None:
    path = as_lines("all.jsonl", in_column({"False": rows("ab"), "True": rows("x")}, "is_valid"))
    with pytest.raises(UserError, match=r"data.split_column=is_valid .*data.split=all"):
        prepared(path)
    assert prepared(path, split_column="is_valid") == ("ab", "x")
    assert prepared(path, split="all") == ("abx", "")
    with pytest.raises(UserError, match="no row has a split in is_vaild"):
        prepared(path, split_column="is_vaild")

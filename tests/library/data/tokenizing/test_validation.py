"""The owner's validation files are the held-out data, and so is a file that is named like one."""

import gzip
import json
from itertools import islice
from pathlib import Path
from typing import Any

import datasets
import pytest

from p2pdiloco.data.reader import read_records
from p2pdiloco.data.records import DataReport
from p2pdiloco.data.sharding.held_out import HELD_OUT_MAX
from p2pdiloco.data.sharding.shards import Shard, write_shards
from p2pdiloco.data.tokenizing import preparation, validation
from p2pdiloco.data.tokenizing.preparation import Preparation
from p2pdiloco.data.tokenizing.tokenizer import load_tokenizer
from p2pdiloco.errors import UserError
from p2pdiloco.spec import DataSpec
from p2pdiloco.spec.files import HELD_OUT_SHARD

TEMPLATE = "{% for m in messages %}{{ m.role }}: {{ m.content }}\n{% endfor %}"
TEMPLATE += "{% if add_generation_prompt %}assistant: {% endif %}"
COPY = "a copy of a row in data.eval_paths"


@pytest.fixture(autouse=True)
def owner(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("template.jinja").write_text(TEMPLATE)
    write("train.jsonl", chats(range(100)))


def chats(numbers: range) -> list[dict[str, str]]:
    return [{"question": f"q{n}", "answer": f"a{n}"} for n in numbers]


def rendered(numbers: range) -> list[str]:
    return sorted(f"user: q{n}\nassistant: a{n}\n" for n in numbers)


def write(name: str, rows: list[dict[str, str]]) -> str:
    Path(name).parent.mkdir(parents=True, exist_ok=True)
    Path(name).write_text("".join(json.dumps(row) + "\n" for row in rows))
    return name


class Prepared:
    """The shards of train.jsonl, or of other `paths`, and of these validation files."""

    def __init__(self, *eval_paths: str, segments: Path | None = None, **keys: Any) -> None:
        data = DataSpec(source="files", eval_paths=eval_paths, **{"paths": ("train.jsonl",)} | keys)
        tokenizer, self.report = load_tokenizer("bytes", Path("template.jinja")), DataReport()
        made = Preparation(data, None, tokenizer, Path(), self.report, segments)
        task, examples = made.examples()
        held_out, folder = made.validation.examples(task, tokenizer), Path("shards")
        self.summary = write_shards(examples, task, tokenizer, 128, folder, None, held_out)
        texts = {p.name: [tokenizer.decode(e.tokens) for e in Shard(p)] for p in folder.iterdir()}
        self.held_out = sorted(texts.pop(HELD_OUT_SHARD))
        self.trained = sorted(text for each in texts.values() for text in each)
        self.validation_report = made.validation.report


def as_csv(rows: list[dict[str, str]]) -> None:
    lines = ["question,answer", *(",".join(row.values()) for row in rows)]
    Path("val").write_bytes(gzip.compress("\n".join(lines).encode()))


def as_saved_splits(rows: list[dict[str, str]]) -> None:
    splits = {"train": chats(range(3)), "test": rows}
    saved = {name: datasets.Dataset.from_list(each) for name, each in splits.items()}
    datasets.DatasetDict(saved).save_to_disk("val")


FORMS = {
    "JSON Lines": lambda rows: write("val", rows),
    "JSON with splits": lambda rows: Path("val").write_text(
        json.dumps({"train": chats(range(3)), "dev": rows})
    ),
    "packed CSV": as_csv,
    "Parquet": lambda rows: datasets.Dataset.from_list(rows).to_parquet("val"),
    "folder": lambda rows: (write("val/test-a.jsonl", rows[:5]), write("val/b.jsonl", rows[5:])),
    "saved splits": as_saved_splits,
}


@pytest.mark.parametrize("form", FORMS)
def test_the_files_are_held_out_and_all_other_data_is_trained_on(form: str) -> None:
    FORMS[form](chats(range(100, 130)))
    made = Prepared("val")
    assert (made.trained, made.held_out) == (rendered(range(100)), rendered(range(100, 130)))
    assert not any("test data" in line for line in made.validation_report.lines())
    assert COPY not in made.report.skipped


def test_plain_text_is_held_out_whole() -> None:
    Path("a.txt").write_text("a" * 1000)
    Path("b.txt").write_text("b" * 300)
    made = Prepared("b.txt", paths=("a.txt",))
    assert set("".join(made.trained)) == {"a"} and set("".join(made.held_out)) == {"b"}
    assert sum(len(text) - 1 for text in made.held_out) == 299


def test_one_row_of_each_is_enough() -> None:
    write("train.jsonl", chats(range(1)))
    made = Prepared(write("val.jsonl", chats(range(1, 2))))
    assert (made.trained, made.held_out) == (rendered(range(1)), rendered(range(1, 2)))


def test_of_a_large_file_an_even_sample_is_held_out() -> None:
    made = Prepared(write("val.jsonl", chats(range(1000, 1000 + 2 * HELD_OUT_MAX))))
    assert made.held_out == rendered(range(1001, 1000 + 2 * HELD_OUT_MAX, 2))
    assert made.summary.num_validation == 2 * HELD_OUT_MAX


def test_rows_beyond_the_limit_are_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(validation, "RECORDS_MAX", 5)
    made = Prepared(write("val.jsonl", chats(range(100, 130))))
    assert made.held_out == rendered(range(100, 105))
    assert "all after the first 5 rows" in made.validation_report.skipped


def test_rows_in_both_are_named_and_not_trained_on() -> None:
    as_csv(chats(range(98, 110)))
    made = Prepared("val")
    assert made.trained == rendered(range(98))
    first, second = made.report.skipped[COPY].places
    assert first.startswith("train.jsonl, line 99 = val, ") and "line 100 = " in second


def test_copies_are_named_after_an_interruption_too(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(preparation, "SEGMENT_CHARACTERS", 2000)
    # A batch is less than a segment, as always.
    monkeypatch.setattr("p2pdiloco.data.tokenizing.examples.BATCH_ROWS", 5)
    name, segments = write("val.jsonl", chats(range(5, 100, 45))), Path("segments")
    data = DataSpec(source="files", paths=("train.jsonl",), eval_paths=(name,))
    tokenizer = load_tokenizer("bytes", Path("template.jinja"))
    _, examples = Preparation(data, None, tokenizer, Path(), DataReport(), segments).examples()
    assert len(list(islice(examples, 70))) == 70 and any(segments.iterdir())
    assert Prepared(name, segments=segments).report.skipped[COPY].count == 3


def test_a_validation_file_in_the_training_folder_is_not_trained_on() -> None:
    write("data/train.jsonl", chats(range(100)))
    made = Prepared(write("data/quiz.jsonl", chats(range(100, 130))), paths=("./data",))
    assert made.trained == rendered(range(100))
    assert made.report.skipped["held out by data.eval_paths"].places == ["data/quiz.jsonl"]


@pytest.mark.parametrize(
    ("content", "words"),
    [
        (None, "no such file"),
        ("", "the file is empty"),
        ("Plain prose.", "plain text in a chat task"),
    ],
)
def test_an_unusable_file_is_refused_with_the_key(content: str | None, words: str) -> None:
    if content is not None:
        Path("val.txt").write_text(content)
    with pytest.raises(UserError, match=rf"(?s)^data\.eval_paths .*{words}"):
        Prepared("val.txt")


def test_the_training_file_itself_is_refused() -> None:
    with pytest.raises(UserError, match="nothing is left to train on"):
        Prepared("./train.jsonl")


def set_aside(*paths: str) -> list[str]:
    list(read_records(DataSpec(source="files", paths=paths), Path(), report := DataReport()))
    return [place for note in report.other_splits.values() for place in note.places]


@pytest.mark.parametrize(
    "name",
    [
        *("validation", "val", "valid", "dev", "eval", "test", "VAL", "Test", "TeSt", "evaluation"),
        *("gsm8k_test", "dev-00001", "chats.valid", "testset", "myValSet", "holdout", "held-out"),
        *("val/0", "val/test"),
    ],
)
def test_a_file_that_is_named_for_validation_beside_others_is_set_aside(name: str) -> None:
    path = write(f"{name}.jsonl", chats(range(3)))
    assert set_aside("train.jsonl", path) == [path]
    assert set_aside("train.jsonl", f"{path[:-1]}?") == [path]


@pytest.mark.parametrize("name", ["latest", "values", "medieval", "devices", "interval", "testa"])
def test_a_name_that_only_contains_such_a_word_is_not(name: str) -> None:
    assert set_aside("train.jsonl", write(f"{name}.jsonl", chats(range(3)))) == []


def test_nor_is_the_only_file_or_the_folder_of_all() -> None:
    assert set_aside(write("test.jsonl", chats(range(3)))) == []
    assert set_aside(*(write(f"dev/{n}.jsonl", chats(range(3))) for n in "ab")) == []

"""Models, trainers' output and test splits among the data are left out and named."""

import json
import shutil
from pathlib import Path

import pytest

from p2pdiloco.data.checks.dropped_data import dropped_data_warnings
from p2pdiloco.data.paths import find_files
from p2pdiloco.data.reader import read_records
from p2pdiloco.data.records import DataReport
from p2pdiloco.spec import DataSpec


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def write(*names: str) -> None:
    for name in names:
        (path := Path("data", name)).parent.mkdir(parents=True, exist_ok=True)
        path.write_text(json.dumps({"text": name}))


def read(*paths: str) -> tuple[list[str], str]:
    records = read_records(DataSpec(source="files", paths=paths), Path(), report := DataReport())
    return [record.text for record in records], "\n".join(report.lines())


@pytest.mark.parametrize(
    "names",
    [
        "base/model.safetensors base/vocab.txt base/original/notes.txt",
        "out/adapter_config.json out/training_args.yaml",
        "export/model.gguf export/system.txt",
        "checkpoint-500/latest",
        "merges.txt chat_template.jinja Modelfile trainer_state.json",
        "wandb/run-1/files/requirements.txt",
        "runs/1/notes.txt",
        "train.log nohup.out trainer_log.jsonl",
        *("test.jsonl", "rows_test.csv", "rowsValSet.json", "validation/0.jsonl"),
        "training_data/dev.jsonl",
    ],
)
def test_it_is_left_out_of_folders_patterns_and_archives_unless_it_is_named(names: str) -> None:
    write("rows.jsonl", *names.split())
    for path in ("data", "data/**/*", shutil.make_archive("all", "zip", ".", "data")):
        texts, report = read(path)
        assert texts == ["rows.jsonl"] and f"data/{names.split()[0].split('/')[0]}" in report
    assert read(f"data/{names.split()[-1]}")[0] == names.split()[-1:]


@pytest.mark.parametrize(
    "names",
    [
        "a.log b.log",
        "test.jsonl val.jsonl",
        "blood-test.txt notes.txt",
        "dev/train.jsonl train_val.jsonl",
        "chat_log.txt latest.jsonl",
        "blood-test.txt trains.txt",
    ],
)
def test_data_with_a_similar_name_is_read(names: str) -> None:
    write(*names.split())
    assert read("data")[0] == names.split()


@pytest.mark.parametrize("path", ["data", "data.zip"])
def test_leaving_out_most_of_the_files_draws_a_warning(path: str) -> None:
    def warnings() -> str:
        shutil.make_archive("data", "zip", "data")
        data = DataSpec(source="files", paths=(path,))
        records = list(read_records(data, Path(), report := DataReport()))
        return "".join(dropped_data_warnings(report, len(records), None))

    write("a.jsonl", "logs/a.jsonl")
    assert "of the files, by size, are not trained on; the usual cause: a log" in warnings()
    write("longer-than-the-other.jsonl")
    assert "by size" not in warnings()


def test_a_spec_beside_a_log_is_no_reason_to_leave_that_out() -> None:
    write("irc.log", "run.toml")
    assert "irc.log" in [
        path.name for path in find_files(["data"], Path(), DataReport(), sifts=True)
    ]


def test_prose_is_a_test_split_beside_one_for_training() -> None:
    write("train.txt", "valid.txt")
    assert read("data")[0] == ["train.txt"]


def test_what_is_left_out_still_counts_as_the_owner_s_private_files() -> None:
    write("test.jsonl", "train.jsonl")
    assert len(find_files(["data"], Path(), DataReport())) == 2

"""`check` says when examples cannot teach what they are meant to, and `new` makes that rare."""

import json
import re
import shutil
from pathlib import Path
from typing import Any

import datasets
import pytest
from command_lines import train_options
from costly_cases import exhaustive
from measured_passes import remembered_passes
from tiny_checkpoint import END_OF_TURN, tiny_model, write_checkpoint
from transformers import AutoConfig, AutoTokenizer

from benchmarks.harness.devices.real_sizes import CHANGES, SHAPE
from p2pdiloco.data.tokenizing.task_reader import TaskReader
from p2pdiloco.errors import UserError
from p2pdiloco.models.memory.capacity import with_length
from p2pdiloco.recipes import fine_tuning, with_defaults
from p2pdiloco.spec import AdapterSpec, DataSpec, RunSpec
from p2pdiloco.spec.toml import read_spec_file
from p2pdiloco_daemon.cli.main import main
from p2pdiloco_daemon.owner.drafting.spec_file import set_sequence_length
from p2pdiloco_daemon.owner.preflight.build import build_run
from p2pdiloco_daemon.owner.preflight.draft_check import try_draft
from p2pdiloco_daemon.owner.preflight.inputs import Inputs
from p2pdiloco_daemon.owner.preflight.launch import CheckRequest
from p2pdiloco_daemon.workflows.train.spec import spec_file_for

SHORT = {"question": "Tea?", "answer": "Gladly."}
LONG = "z" * 1500
NEW = ["new", "run.toml", "--model", "base", "--data", "chats.jsonl", "--adapter", "lora"]


@pytest.fixture(autouse=True)
def owner(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    write_checkpoint(Path("base"), tiny_model(max_position_embeddings=8192))
    write([SHORT])


def write(rows: list[dict[str, object]]) -> None:
    Path("chats.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))


@remembered_passes()
def warnings_of(draft: RunSpec | None = None, folder: str = "first") -> str:
    data = DataSpec(source="files", paths=("chats.jsonl",))
    draft = with_defaults(draft or fine_tuning("a", "base", data, AdapterSpec(), 128))
    build_run(inputs := Inputs(draft, Path()), Path(folder), is_kept=False)
    return "\n".join(inputs.warnings)


def new() -> RunSpec:
    assert main(NEW) == 0
    return read_spec_file(Path("run.toml"))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("row", "count", "may_not_stop"),
    [
        (SHORT | {"answer": LONG}, 10, True),
        (SHORT | {"answer": LONG}, 1, False),
        exhaustive(SHORT | {"question": LONG}, 1, False),
        exhaustive(SHORT | {"weight": 0}, 10, False),
    ],
)
def test_much_lost_data_and_lost_ends_are_pointed_out(
    row: dict[str, object], count: int, may_not_stop: bool
) -> None:
    write([SHORT] * 30 + [row] * count)
    said = warnings_of()
    assert "% of the data is skipped or cut off" in said
    assert ("may not stop" in said) == may_not_stop


def test_a_small_loss_is_not() -> None:
    write([SHORT] * 99 + [SHORT | {"answer": None}])
    assert warnings_of() == ""


@pytest.mark.parametrize(("size", "length"), [exhaustive(100, 1024), (1500, 2048), (9000, 8192)])
def test_new_chooses_a_length_that_fits_within_a_limit(
    size: int, length: int, capsys: pytest.CaptureFixture[str]
) -> None:
    write([SHORT] * 500 + [SHORT | {"answer": "z" * size}] * 20)
    draft = new()
    assert (draft.data.sequence_length, draft.adapter) == (length, AdapterSpec())
    assert ("cuts some chats" in capsys.readouterr().out) == (size > length)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "least", "most"), [("Qwen3-8B", 4097, 5800), exhaustive("Qwen3-14B", 4096, 4096)]
)
def test_new_stops_before_a_small_gpu_would_stream_and_says_what_that_costs(
    name: str, least: int, most: int, capsys: pytest.CaptureFixture[str]
) -> None:
    Path("base/model.safetensors").unlink()  # The choice needs no weights.
    AutoConfig.for_model(**SHAPE | CHANGES[name], dtype="bfloat16").save_pretrained("base")
    write([SHORT | {"answer": "z" * 8000}] * 5)
    length = new().data.sequence_length
    assert least <= length <= most
    [line] = [each for each in capsys.readouterr().out.splitlines() if "sequence_length" in each]
    [percent] = re.findall(r"(\d+)% of the text", line)
    assert int(percent) == pytest.approx(100 * (1 - length / 8000), abs=2)
    assert "--max-length 8192" in line and "GPUs of 8 GB" in line


@pytest.mark.exhaustive
def test_a_run_that_was_described_with_a_shorter_length_keeps_it() -> None:
    write([SHORT | {"answer": "z" * 5000}] * 5)
    options = train_options(["train", "--model", "base", "--data", "chats.jsonl"])
    file = spec_file_for(options)
    assert read_spec_file(file).data.sequence_length == 8192
    set_sequence_length(file, 4096)
    assert spec_file_for(options) == file and read_spec_file(file).data.sequence_length == 4096


@pytest.mark.slow
@pytest.mark.parametrize("num_short", [0, exhaustive(5)])
def test_the_check_names_the_length_of_prompts_that_leave_no_room_for_an_answer(
    num_short: int, capsys: pytest.CaptureFixture[str]
) -> None:
    write([SHORT] * num_short + [SHORT | {"question": "z" * 5000}] * 5)
    draft = new()
    assert draft.data.sequence_length == 8192
    assert "so that the chats fit" in capsys.readouterr().out
    try:
        said = warnings_of(with_length(draft, 4096))
    except UserError as error:
        said = str(error)
    assert "--max-length 8192" in said


def test_a_new_classifier_learns_the_names_of_its_classes_and_counts_them() -> None:
    rows = datasets.Dataset.from_dict({"text": list("abcdefgh"), "label": [0] * 5 + [1, 1, 2]})
    names = datasets.ClassLabel(names=["late", "lost", "Lost"])
    rows.cast_column("label", names).to_parquet("t.parquet")
    options = ["run.toml", "--model", "base", "--data", "t.parquet", "--adapter", "lora"]
    assert main(["new", *options]) == 0
    assert spec_file_for(train_options(["train", *options])) == Path("run.toml")
    inputs = Inputs(with_defaults(read_spec_file(Path("run.toml"))), Path())
    built = build_run(inputs, Path("first"), is_kept=False)
    assert built.data.classes == {"late": 5, "lost": 2, "Lost": 1}
    assert "'lost' (2) and 'Lost' (1)" in "".join(inputs.warnings)


@pytest.mark.filterwarnings("ignore:fan_in_fan_out")  # GPT-2 has two kinds of linear layer
@pytest.mark.parametrize(
    ("kind", "model_type", "options"),
    [
        ("mean", "llama", {}),
        exhaustive("zero", "gpt2", {}),
        exhaustive("twin", "qwen3_moe", {"num_experts": 2, "num_experts_per_tok": 1}),
    ],
)
def test_an_untrained_token_is_pointed_out_unless_new_has_added_the_head(
    kind: str, model_type: str, options: dict[str, int]
) -> None:
    rows = (model := tiny_model(model_type, **options)).lm_head.weight.data
    rows[END_OF_TURN] = {"mean": rows.mean(0), "zero": 0, "twin": rows[-1]}[kind]
    write_checkpoint(Path("base"), model)
    said, draft = warnings_of(), new()
    assert "never learnt the end token '<end>'" in said
    assert json.dumps(draft.adapter.targets) in said and len(draft.adapter.targets) > 3
    assert ("experts" in draft.adapter.targets) == bool(options)
    assert "never learnt" not in warnings_of(draft, "second")


@pytest.mark.parametrize("stop", [0, END_OF_TURN])
def test_without_weights_new_adds_the_head_if_the_model_does_not_stop_at_a_turn(stop: int) -> None:
    write_checkpoint(Path("base"), tiny_model(eos_token_id=stop))
    Path("base/model.safetensors").unlink()
    assert ("lm_head" in new().adapter.targets) == (stop != END_OF_TURN)


def test_new_works_with_data_that_cannot_be_read(capsys: pytest.CaptureFixture[str]) -> None:
    Path("chats.jsonl").write_text('{"question": "cut off\n')
    assert new().data.sequence_length == 1024
    assert "not fitted to the data: chats.jsonl" in capsys.readouterr().out


@pytest.mark.parametrize("model", [("--model", "base"), ()], ids=["fine-tuning", "new model"])
@pytest.mark.parametrize(
    ("name", "content", "cause"),
    [
        ("chats.jsonl", "", "is empty"),
        ("notes.txt", " \n", "is empty"),
        ("chats.json", "[]", "has no rows"),
        ("chats.csv", "question,answer\n", "has no rows"),
    ],
)
def test_new_refuses_an_empty_file_as_train_does(
    name: str, content: str, cause: str, model: tuple[str, ...], capsys: pytest.CaptureFixture[str]
) -> None:
    Path(name).write_text(content)
    assert main(["new", "run.toml", *model, "--data", name]) == 2
    assert f"{name}: the file {cause}" in capsys.readouterr().err
    assert not list(Path().glob("run.*"))


@pytest.mark.parametrize("file", ["chats.jsonl", "base/config.json", "base/tokenizer.json"])
def test_train_keeps_no_settings_from_a_try_that_could_not_read_its_inputs(file: str) -> None:
    write([SHORT | {"answer": LONG}] * 20)
    arguments = train_options(["train", *NEW[1:]])
    content = Path(file).read_bytes()
    Path(file).write_text("")
    with pytest.raises(UserError):
        spec_file_for(arguments)
    Path(file).write_bytes(content)
    assert read_spec_file(spec_file_for(arguments)).data.sequence_length == 2048


@pytest.mark.parametrize(("count", "epochs"), [(1, 20), (20, 15), (100, 3)])
def test_few_chats_get_more_epochs_and_train_finds_that_run_again(count: int, epochs: int) -> None:
    write([SHORT] * count)
    assert new().end.epochs == epochs
    arguments = train_options(["train", *NEW[1:]])
    assert spec_file_for(arguments) == Path("run.toml")


def draft_of(path: str = "chats.jsonl", length: int = 128, **keys: Any) -> RunSpec:
    data = DataSpec(source="files", paths=(path,), **keys)
    return fine_tuning("a", "base", data, AdapterSpec(), length)


@pytest.mark.slow
@pytest.mark.parametrize("column", ["question", exhaustive("answer")])
def test_the_length_that_is_named_mends_the_loss(column: str) -> None:
    write([SHORT] * 3 + [SHORT | {column: LONG * 2}] * 9)
    assert "--max-length 4096 " in warnings_of()
    assert warnings_of(draft_of(length=4096), "second") == ""


def test_the_length_is_named_if_nothing_fits_and_new_keeps_one_that_is_given() -> None:
    write([SHORT | {"question": LONG}])
    assert main([*NEW, "--max-length", "64"]) == 0
    with pytest.raises(UserError, match="--max-length 2048 "):
        warnings_of(read_spec_file(Path("run.toml")))


@pytest.mark.parametrize(
    ("row", "keys", "words"),
    [
        exhaustive(SHORT | {"answer": LONG * 6}, {}, "the model takes --max-length 8192 at most"),
        (SHORT | {"label": False}, {}, "undesirable (if not, add --label-means class)"),
        exhaustive(SHORT, {"max_tokens": 100}, "leave out --max-tokens"),
    ],
)
def test_a_loss_of_most_of_the_data_comes_with_its_remedy(
    row: dict[str, object], keys: dict[str, Any], words: str
) -> None:
    write([SHORT] + [row] * 30)
    assert words in warnings_of(draft_of(**keys))


def test_a_table_whose_columns_are_open_is_refused_with_the_likely_ones() -> None:
    write([SHORT] + [{"text": "My card?", "category": "lost"}] * 30)
    with pytest.raises(UserError, match='completion_column = "category"'):
        warnings_of()


def test_a_column_that_repeats_the_chat_is_no_loss() -> None:
    write([SHORT | {"text": "Below is a question: Tea? And here is its answer: Gladly."}] * 30)
    assert warnings_of() == ""


@pytest.mark.parametrize("path", ["all", exhaustive("all.zip")])
def test_files_that_are_mostly_unread_are_pointed_out(path: str) -> None:
    Path("all").mkdir()
    Path("chats.jsonl").rename("all/chats.jsonl")
    Path("all/manual.pdf").write_text("%PDF-1.7" + "x" * 370)
    shutil.make_archive("all", "zip", "all")
    assert re.search(r"90% of the files.*pdftotext", warnings_of(draft_of(path)))


def test_the_owner_sees_the_columns_and_a_rendered_example_before_signing() -> None:
    write([{"id": 7, "text": "My card?", "category": "lost"}])
    built = build_run(Inputs(with_defaults(new()), Path()), Path("first"), is_kept=False)
    facts = built.data
    assert facts and facts.files.role_line() == "input: text; answer: category; left out: id"
    assert "My card?" in facts.sample_prompt and facts.sample_targets.startswith("lost")
    assert facts.sample.startswith(facts.sample_prompt + facts.sample_targets)


def test_labels_are_learnt_as_text_by_a_model_without_a_template() -> None:
    Path("base/chat_template.jinja").unlink()
    write([{"text": "My card?", "category": "lost"}])
    inputs = Inputs(new(), Path())
    assert "My card?\n\nlost" in inputs.tokenizer.decode(next(inputs.data.examples()[1]).tokens)
    assert spec_file_for(train_options(["train", *NEW[1:]])) == Path("run.toml")


def test_the_report_shows_both_answers_of_a_pair() -> None:
    write([{"question": "Tea?", "chosen": "Gladly.", "rejected": "No."}])
    assert main([*NEW, "--task", "dpo"]) == 0
    draft = with_defaults(read_spec_file(Path("run.toml")))
    report = try_draft(CheckRequest(draft=draft, directory=Path("first"))).report
    assert re.search(r'chosen: "Gladly\..*\n +rejected: "No\.', "\n".join(report.lines()))


def test_new_tokens_in_questions_get_a_trained_embedding_or_a_warning() -> None:
    tokenizer = AutoTokenizer.from_pretrained("base")
    tokenizer.add_tokens(["<formal>", "<casual>"], special_tokens=True)
    model = tiny_model(vocab_size=len(tokenizer))
    rows = model.get_input_embeddings().weight.data
    rows[-2:] = rows.mean(0)
    write_checkpoint(Path("base"), model)
    tokenizer.save_pretrained("base")
    write([SHORT | {"question": f"{token}Tea?"} for token in ("<formal>", "<casual>")])
    assert "never learnt to read '<formal>', '<casual>'" in warnings_of()
    draft = new()
    assert draft.adapter and "embed_tokens" in draft.adapter.targets
    assert "never learnt" not in warnings_of(draft, "second")


def test_new_fits_the_length_to_the_end_of_the_data_too(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(TaskReader, "rows_surveyed", 200)
    write([SHORT] * 500 + [SHORT | {"answer": LONG}] * 100)
    assert new().data.sequence_length == 2048


@pytest.mark.parametrize("num_chats", [1, exhaustive(100)])
def test_each_file_may_have_its_own_columns(num_chats: int) -> None:
    write([SHORT] * num_chats)
    lines = "".join(f"Parcel number {number},{'xy'[number % 2]}\n" for number in range(20))
    Path("a.csv").write_text(f"ticket,team\n{lines}")
    Path("b.csv").write_text(f"review,stars\n{lines}")
    options = ["--model", "base", "--data", "chats.jsonl", "a.csv", "b.csv"]
    file = spec_file_for(train_options(["train", *options]))
    assert spec_file_for(train_options(["train", *options])) == file
    inputs = Inputs(with_defaults(read_spec_file(file)), Path())
    assert build_run(inputs, Path("first"), is_kept=False).data.num_examples == num_chats + 40
    assert not inputs.warnings

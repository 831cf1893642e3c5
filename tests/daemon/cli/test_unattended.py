"""Without a terminal, a doubt about the data gives a warning and the reading of release 0.5.0."""

import json
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest
from command_lines import train_options
from PIL import Image
from transformers import Idefics3Model

from benchmarks.harness.released_code import is_in_history, unpack_release
from p2pdiloco.data.reader import read_records
from p2pdiloco.data.records import DataReport, Document
from p2pdiloco.data.tables.columns import Keys, completion_keys
from p2pdiloco.errors import UserError
from p2pdiloco.spec import DataSpec, RunSpec
from p2pdiloco.spec.toml import read_spec_file
from p2pdiloco_daemon.training.column_choice.columns import settled_columns
from p2pdiloco_daemon.workflows.train.spec import spec_file_for
from tests.integration.tiny_vlm import write_vlm


def lines(line: str, header: str = "") -> str:
    """Repeats a line, with its number in place of # and one of two classes in place of @."""
    rows = (line.replace("#", str(i)).replace("@", ("lost", "late")[i % 2]) for i in range(20))
    return "\n".join([header, *rows, ""]).lstrip()


CHAT = '"messages": [{"role": "user", "content": "Q#"}, {"role": "assistant", "content": "A"}]'
DOUBTS: dict[str, tuple[str, Keys, Keys]] = {
    "quotes.csv": (lines("#,It is day #.,@", "id,text,author"), {}, {}),
    "books.csv": (lines(f"Book #,{'It is day #. ' * 99},@", "title,text,genre"), {}, {}),
    "quiz.csv": (lines("What is #?,x or #,@", "question,choices,answer"), {}, {}),
    "verses.txt": (lines("Song 1:#\tIt is day #."), {}, {}),
    "play.txt": (lines("@|It is day #."), {}, {}),
    "named.txt": (lines("@|It is day #."), {"text_column": "text"}, {"text_column": "text"}),
    "chats.jsonl": (lines(f"{{{CHAT}}}"), {"text_column": "text"}, {"text_column": "text"}),
    "rare.jsonl": (lines('{"text": "Day #."}', '{"text": "A b", "label": "x"}'), {}, {}),
    "late.csv": (lines("It is day #.,@", "mail,late"), {}, completion_keys(["mail"], "late")),
    "added.csv": (lines("It is day #.,@", "mail,added"), {}, completion_keys(["mail"], "added")),
    "half.csv": (
        lines("Day #.,@", "mail,added"),
        {"prompt_column": "mail"},
        completion_keys(["mail"], "added"),
    ),
    "ids.csv": (
        lines("It is day #.,@,@", "mail,label,tag_id"),
        {},
        completion_keys(["mail"], "label"),
    ),
}
"""For each file: its content, the keys that the owner names, and the keys of the run."""

OLD_CHOICES = """
import json, pathlib, sys
from p2pdiloco.spec import DataSpec
from p2pdiloco_daemon.cli.drafting.columns import settled_columns
for name, named in json.load(sys.stdin).items():
    data = DataSpec(source="files", paths=(name,))
    print(json.dumps(settled_columns(data, pathlib.Path(), named, insists=True)[0]))
"""


@pytest.fixture(autouse=True)
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, data: Path) -> None:
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("is_train", [True, False])
@pytest.mark.parametrize("name", DOUBTS)
def test_a_doubt_gives_a_warning_and_the_fallback(name: str, is_train: bool) -> None:
    content, named, expected = DOUBTS[name]
    Path(name).write_text(content)
    data = DataSpec(source="files", paths=(name,))
    keys, [note] = settled_columns(data, Path(), named, wants_pairs=False, must_settle=is_train)
    assert keys == expected
    assert note.startswith("warning: ") and "--text-column" in note


@pytest.mark.slow
@pytest.mark.skipif(not is_in_history("0.5.0"), reason="needs the git history")
def test_the_fallbacks_are_what_the_release_chose(tmp_path: Path) -> None:
    release = unpack_release("0.5.0", tmp_path)
    for name, (content, _, _) in DOUBTS.items():
        Path(name).write_text(content)
    request = json.dumps({name: named for name, (_, named, _) in DOUBTS.items()})
    command = [*release.wrapper, sys.executable, "-c", OLD_CHOICES]
    said = subprocess.check_output(command, input=request, text=True)
    assert list(map(json.loads, said.splitlines())) == [keys for _, _, keys in DOUBTS.values()]


def test_a_text_file_that_only_begins_like_a_table_is_plain_text() -> None:
    text = lines('"Go #," he said|Anna', "text|speaker")
    Path("t.txt").write_text(text)
    report = DataReport()
    [record] = read_records(DataSpec(source="files", paths=("t.txt",)), Path(), report)
    assert isinstance(record, Document) and record.text == text
    assert "cannot be read as a table" in str(report.problems())


def drafted(options: str) -> RunSpec:
    words = ["train", "--model=base", *options.split()]
    return read_spec_file(spec_file_for(train_options(words)))


def write_scans(model_type: str = "idefics3") -> None:
    write_vlm(Path("base"), model_type)
    Image.new("RGB", (32, 32)).save("scan.png")
    Path("scans.jsonl").write_text(lines(f'{{{CHAT}, "source": "scan.png"}}'))


@pytest.mark.parametrize(
    "options",
    [
        "--data shop.csv --prompt-column name --completion-column about",
        "--data gone.jsonl",
        "--data scans.jsonl --adapter none",
        "--data scans.jsonl --gguf",
        "--data scans.jsonl --ollama scans",
    ],
)
def test_the_text_is_learnt_if_its_pictures_cannot_be(
    options: str, capsys: pytest.CaptureFixture[str]
) -> None:
    write_scans()
    Path("gone.jsonl").write_text(lines(f'{{{CHAT}, "source": "scan-#.png"}}'))
    Path("shop.csv").write_text(
        lines("Lamp #,A lamp.,https://shop.invalid/#.jpg", "name,about,icon")
    )
    draft = drafted(options)
    assert not draft.traits.takes_pictures
    assert "--task pictures" in capsys.readouterr().out
    assert drafted(options) == draft


@pytest.mark.skipif(bool(find_spec("torchvision")), reason="torchvision is installed")
def test_the_text_is_learnt_if_the_processor_needs_torchvision(
    capsys: pytest.CaptureFixture[str],
) -> None:
    write_scans("mistral3")
    assert not drafted("--data scans.jsonl").traits.takes_pictures
    assert "needs torchvision" in capsys.readouterr().out
    assert drafted("--data scans.jsonl --task pictures").traits.takes_pictures


def test_the_text_is_learnt_if_the_tower_is_not_supported(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    write_scans()
    monkeypatch.delattr(Idefics3Model, "get_image_features")
    assert not drafted("--data scans.jsonl").traits.takes_pictures
    assert "cannot be trained on pictures" in capsys.readouterr().out


def test_a_run_with_pictures_is_found_again_after_they_are_gone() -> None:
    write_scans()
    draft = drafted("--data scans.jsonl")
    assert draft.traits.takes_pictures
    Path("scan.png").unlink()
    assert drafted("--data scans.jsonl") == draft


def test_a_text_model_is_refused_only_if_it_would_learn_from_file_names() -> None:
    Path("base").mkdir()
    Path("base/config.json").write_text('{"architectures": ["LlamaForCausalLM"]}')
    Path("shop.csv").write_text(lines("Lamp #,@,#.jpg", "title,category,image_path"))
    assert drafted("--data shop.csv").data.prompt_column == "title"
    Path("photos.csv").write_text(lines("#.jpg,@", "photo,label"))
    with pytest.raises(UserError, match=r"reads only text.*--task chat"):
        drafted("--data photos.csv")

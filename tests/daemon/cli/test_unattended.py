"""Without a terminal, a doubt about the data stops a run, with the flags that settle it."""

import shlex
from importlib.util import find_spec
from pathlib import Path

import pytest
from command_lines import train_options
from PIL import Image
from tiny_checkpoint import write_checkpoint

from p2pdiloco.data.reader import read_records
from p2pdiloco.data.records import DataReport
from p2pdiloco.errors import UserError
from p2pdiloco.recipes import with_defaults
from p2pdiloco.spec import DataSpec, RunSpec
from p2pdiloco.spec.toml import read_spec_file
from p2pdiloco_daemon.cli.main import main
from p2pdiloco_daemon.member.own_columns import own_data_spec
from p2pdiloco_daemon.owner.preflight.build import build_run
from p2pdiloco_daemon.owner.preflight.inputs import Inputs, require_settled_reading
from p2pdiloco_daemon.workflows.train.spec import spec_file_for
from tests.integration.tiny_vlm import write_vlm


def lines(line: str, header: str = "") -> str:
    """Repeats a line, with its number in place of # and one of two classes in place of @."""
    rows = (line.replace("#", str(i)).replace("@", ("lost", "late")[i % 2]) for i in range(20))
    return "\n".join([header, *rows, ""]).lstrip()


CHAT = '"messages": [{"role": "user", "content": "Q#"}, {"role": "assistant", "content": "A"}]'
DOUBTS = {
    "quotes.csv": (lines("#,It is day #.,@", "id,text,author"), "--text-column text"),
    "books.csv": (lines(f"Book #,{'It is day #. ' * 99},@", "title,text,genre"), ""),
    "quiz.csv": (lines("What is #?,It is day #.,@", "question,sentence,answer"), ""),
    "verses.txt": (lines("Song 1:#\tIt is day #."), "--task text"),
    "play.txt": (lines("@|It is day #."), "--task text"),
    "rare.jsonl": (lines('{"text": "Day #."}', '{"text": "A b", "label": "x"}'), "--task text"),
    "late.csv": (lines("It is day #.,@", "mail,late"), ""),
    "added.csv": (lines("It is day #.,@", "mail,added"), ""),
    "ids.csv": (lines("It is day #.,@,@", "mail,label,tag_id"), ""),
}
"""For each file: its content, and the flags that settle it unless the suggested ones do."""


@pytest.fixture(autouse=True)
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, data: Path) -> None:
    monkeypatch.chdir(tmp_path)


def drafted(options: str) -> RunSpec:
    return read_spec_file(spec_file_for(train_options(["train", *shlex.split(options)])))


def refusal_of(options: str) -> str:
    """Returns the error with which `train` stops before it has written anything."""
    before = set(Path().iterdir())
    with pytest.raises(UserError) as stop:
        drafted(options)
    assert set(Path().iterdir()) == before
    return str(stop.value)


def require_settled(draft: RunSpec) -> None:
    require_settled_reading(Inputs(with_defaults(draft), Path()))


def refusal_to_build(file: str) -> str:
    with pytest.raises(UserError) as stop:
        build_run(Inputs(with_defaults(read_spec_file(Path(file))), Path()), Path(), is_kept=True)
    return str(stop.value)


@pytest.mark.parametrize("name", DOUBTS)
def test_a_doubt_stops_train_and_the_file_of_new_until_flags_settle_it(
    name: str, capsys: pytest.CaptureFixture[str]
) -> None:
    content, flags = DOUBTS[name]
    Path(name).write_text(content)
    refusal = refusal_of(f"--data {name}")
    assert "--text-column" in refusal and "--task text" in refusal
    require_settled(drafted(f"--data {name} {flags or refusal.split('example: ')[1]}"))
    assert main(["new", "run.toml", "--data", name]) == 0
    assert refusal_to_build("run.toml") in capsys.readouterr().out


@pytest.mark.parametrize("task", ["", 'task = "chat"'])
def test_a_file_that_omits_evident_columns_is_refused_with_the_keys_to_add(task: str) -> None:
    Path("t.csv").write_text(lines("It is day #.,@", "text,category"))
    text = f'name = "t"\n{task}\n[data]\npaths = ["t.csv"]\n'
    Path("t.toml").write_text(text)
    refusal = refusal_to_build("t.toml")
    by_flags = drafted(f"t.toml {refusal.split('example: ')[1]}")
    keys = refusal.partition("as follows:")[2].partition("For plain text")[0]
    Path("t.toml").write_text(text + keys)
    assert drafted("t.toml").data == by_flags.data and by_flags.data.completion_column == "category"
    require_settled(by_flags)


@pytest.mark.parametrize("options", ["", "--data quotes.csv --epochs 3"])
def test_naming_the_default_text_column_settles_the_file_of_new(options: str) -> None:
    Path("quotes.csv").write_text(DOUBTS["quotes.csv"][0])
    assert main(["new", "run.toml", "--data", "quotes.csv", "--epochs", "3"]) == 0
    for _ in range(2):
        require_settled(drafted(f"run.toml {options} --text-column text"))
    assert len(list(Path().glob("*.toml"))) == 2


@pytest.mark.parametrize("of_run", [{}, {"prompt_column": "mail", "completion_column": "team"}])
def test_a_member_s_doubt_is_refused_although_the_run_could_read_the_rows(
    of_run: dict[str, str],
) -> None:
    Path("quiz.csv").write_text(DOUBTS["quiz.csv"][0])
    data = DataSpec(source="own", paths=(str(Path("quiz.csv").absolute()),), **of_run)
    chat = RunSpec(name="a").model_copy(update={"task": "chat"}).task_definition
    with pytest.raises(UserError, match="--prompt-column question sentence --completion-column"):
        own_data_spec(data, chat, ())
    named = ["data.prompt_column=question", "data.completion_column=answer"]
    assert own_data_spec(data, chat, named)[0].prompt_column == "question"


def test_a_damaged_table_in_a_text_file_is_not_learnt_as_prose() -> None:
    Path("t.txt").write_text(lines('"Go #," he said|Anna', "text|speaker"))
    with pytest.raises(UserError, match=r"t\.txt: .*line 2: a quote is not closed"):
        list(read_records(DataSpec(source="files", paths=("t.txt",)), Path(), DataReport()))


QUIZ_COLUMNS = "--prompt-column question --completion-column answer"


def write_scans(model_type: str = "idefics3") -> None:
    write_vlm(Path("base"), model_type)
    Image.new("RGB", (32, 32)).save("scan.png")
    Path("scans.jsonl").write_text(lines(f'{{{CHAT}, "source": "scan.png"}}'))
    Path("gone.jsonl").write_text(lines(f'{{{CHAT}, "source": "scan-#.png"}}'))
    links = lines("Lamp #,A lamp.,https://shop.invalid/#.jpg", "question,answer,icon")
    Path("links.csv").write_text(links)
    Path("quiz.csv").write_text(lines("scan.png,Is it #?,@,@", "image,question,answer,kind"))


@pytest.mark.parametrize(
    ("options", "obstacle"),
    [
        ("--model base --data links.csv", "not clear what to learn about the pictures"),
        ("--model base --data gone.jsonl", "scan-0.png"),
        ("--model base --data scans.jsonl --adapter none", "--adapter none"),
        ("--model base --data scans.jsonl --gguf", "take no pictures"),
        ("--model base --data scans.jsonl --ollama scans", "take no pictures"),
        ("--model text --data scans.jsonl", "text reads only text"),
        ("--model text --data quiz.csv", "text reads only text"),
        (f"--model text --data quiz.csv {QUIZ_COLUMNS}", "text reads only text"),
        ("--data quiz.csv", "a new model reads only text"),
    ],
)
def test_pictures_that_cannot_be_learnt_are_left_out_only_by_a_flag(
    options: str, obstacle: str
) -> None:
    write_scans()
    write_checkpoint(Path("text"))
    refusal = refusal_of(options)
    assert obstacle in refusal and "--task chat or --task text" in refusal
    require_settled(draft := drafted(f"{options} --task text"))
    assert not draft.traits.takes_pictures


@pytest.mark.skipif(bool(find_spec("torchvision")), reason="torchvision is installed")
def test_a_processor_that_needs_torchvision_does_not_make_it_a_run_of_text() -> None:
    write_scans("mistral3")
    refusal = refusal_of("--model base --data scans.jsonl")
    assert "needs torchvision" in refusal and "--task chat" in refusal


def test_links_to_pictures_do_not_stop_a_text_model() -> None:
    write_scans()
    write_checkpoint(Path("text"))
    require_settled(drafted("--model text --data links.csv"))


@pytest.mark.parametrize("data", ["scans.jsonl", "quiz.csv"])
def test_a_file_that_overlooks_pictures_is_found_again_but_not_signed(data: str) -> None:
    write_scans()
    options = f"run.toml --model base --data {data} --gguf"
    drafted(f"{options} --task text")
    file = Path("run.toml")
    file.write_text(file.read_text().replace('task = "text"', ""))
    assert drafted(options) == read_spec_file(file)
    assert "pictures, which the model would not see" in refusal_to_build("run.toml")


def test_a_run_with_pictures_is_found_again_after_they_are_gone() -> None:
    write_scans()
    draft = drafted("--model base --data scans.jsonl")
    assert draft.traits.takes_pictures
    Path("scan.png").unlink()
    assert drafted("--model base --data scans.jsonl") == draft

"""The files that git ignores are left out of the data, unless they are the data."""

import os
import random
import shutil
import subprocess
from itertools import product
from pathlib import Path

import pytest

from p2pdiloco.data.classification.reader import open_images
from p2pdiloco.data.ignored import IGNORED
from p2pdiloco.data.image_chat.reader import list_picture_sources
from p2pdiloco.data.records import DataReport
from p2pdiloco.data.sources import list_sources
from p2pdiloco.errors import UserError
from p2pdiloco.spec import DataSpec

needs_git = pytest.mark.skipif(not shutil.which("git"), reason="needs git")

PATTERNS = [
    *("a", "a/", "/a", "b/", "a/b", "a/*", "a/**", "a/**/", "**/b", "a/**/x.txt", "*", "*/", "/*"),
    *("**", "*.txt", "x.txt", "/x.txt", "x.txt/", "*/x.txt", "x.txt  ", " x.txt", "?.py", "X.TXT"),
    *("[xy].*", "[!x].*", "[z-a]", "[", "é *", "\\#z", "#z", "", "/", "x.txt\\", "b/**/*.py"),
]


@pytest.fixture(autouse=True)
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def write(*names: str, text: str = "Some text.") -> None:
    for name in names:
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_bytes(text.encode())


def repository(rules: str, *names: str) -> None:
    write(".git/HEAD", *names)
    write(".gitignore", text="\n".join(rules.split()))


def found(*paths: str) -> tuple[list[str], DataReport]:
    report = DataReport()
    sources = list_sources(DataSpec(source="files", paths=paths), Path(), report)
    return [source.name for source in sources], report


def git(*words: str) -> str:
    settings = ["core.ignoreCase=false", "core.quotePath=false", "user.name=A", "user.email=a@b"]
    command = ["git", *(word for each in settings for word in ("-c", each)), *words]
    done = subprocess.run(command, env={"PATH": os.environ["PATH"]}, capture_output=True, text=True)
    assert done.returncode in (0, 1), done.stderr
    return done.stdout


@needs_git
def test_the_same_files_are_left_out_as_git_ignores() -> None:
    git("init")
    folders = ["", "a/", "b/", "a/a/", "a/b/", "b/a/", "a/b/a/"]
    files = list(map("".join, product(folders, ["x.txt", "y.py", "é 1.txt", "#z"])))
    write("kept.txt", *files)
    for seed in range(60):
        draw = random.Random(seed)
        for name in (".git/info/exclude", ".gitignore", "a/.gitignore", "a/b/.gitignore"):
            rules = [draw.choice(["", "!"]) + rule for rule in draw.sample(PATTERNS, 3)]
            text = draw.choice(["\n", "\r\n"]).join([*rules, "!kept.txt"])
            write(name, text=draw.choice(["", "\ufeff"]) + text)
        ignored = set(git("check-ignore", *files).splitlines())
        assert set(files) - set(found(".")[0]) == ignored, seed


@needs_git
def test_a_worktree_has_the_rules_of_its_repository_and_not_of_the_folder_above() -> None:
    git("init")
    git("commit", "--allow-empty", "-m", "Begin")
    git("worktree", "add", "tree")
    write("tree/a.txt", "tree/b.txt", "tree/c.txt")
    write(".git/info/exclude", text="a.txt")
    write(".gitignore", text="b.txt")
    assert found("tree")[0] == ["tree/b.txt", "tree/c.txt"]


@pytest.mark.parametrize("path", ["src", "src/*", "src/**", "**/*.txt", "s*/**/*"])
def test_folders_and_patterns_obey_the_rules_above_them(path: str) -> None:
    repository("/src/secret.txt venv/", "src/a.txt", "src/secret.txt", "src/venv/lib/b.txt")
    Path("src/link.txt").symlink_to("secret.txt")
    names, report = found(path)
    assert names == ["src/a.txt"]
    assert sorted(report.skipped[IGNORED].places) == ["src/link.txt", "src/secret.txt", "src/venv"]


def test_outside_a_repository_only_the_rules_within_the_folder_count() -> None:
    write("copy/src/a.txt", "copy/src/b.txt", "copy/src/c.txt")
    write("copy/.gitignore", text="a.txt")
    write(".gitignore", text="b.txt")
    assert found("copy")[0] == ["copy/src/b.txt", "copy/src/c.txt"]


def test_a_named_file_is_read_with_a_warning_if_a_shell_may_have_named_it() -> None:
    repository("b.txt", "a.txt", "b.txt")
    assert found("b.txt") == (["b.txt"], DataReport())
    names, report = found("a.txt", "b.txt")
    assert names == ["a.txt", "b.txt"]
    assert [note.places for note in report.warnings.values()] == [["b.txt"]]


@pytest.mark.parametrize(
    "rule", ["data/", "data/*", "*.jsonl", "*", "chats.jsonl", "*.jsonl data/**"]
)
def test_ignored_data_is_read_with_a_warning_and_without_the_secrets(rule: str) -> None:
    repository(f"secrets.yaml *.env {rule}", "data/chats.jsonl", "data/README.md", "data/run.toml")
    write("data/secrets.yaml", "data/local.env", text="password: " * 100)
    names, report = found("data")
    assert set(names) - {"data/run.toml"} == {"data/chats.jsonl"}
    assert any("git ignores" in warning for warning in report.warnings)


def test_a_secret_is_not_taken_for_the_data_if_there_is_none() -> None:
    repository("secrets.yaml", "secrets.yaml")
    with pytest.raises(UserError, match=r"ignored by git.*secrets\.yaml"):
        found(".")


@pytest.mark.parametrize("path", ["photos", "photos/*"])
@pytest.mark.parametrize("rules", ["", "photos/", "photos/*", "*.jpg *.png"])
def test_ignored_images_and_classes_are_left_out(path: str, rules: str) -> None:
    kept = ["photos/cats/1.jpg", "photos/dogs/2.png"]
    repository(f"family/ me.jpg {rules}", *kept, "photos/cats/me.jpg", "photos/family/3.jpg")
    source = open_images(DataSpec(source="files", paths=(path,)), Path(), DataReport())
    assert source.classes == ["cats", "dogs"]
    assert [record.origin for record in source.records] == kept


def test_the_owner_is_told_that_rows_may_name_ignored_pictures() -> None:
    repository("images/ private.csv", "labels.csv", "private.csv", "images/1.jpg")
    report = DataReport()
    [source] = list_picture_sources(DataSpec(source="files", paths=(".",)), Path(), report)
    assert source.name == "labels.csv"
    assert "even if git ignores it" in str(report.problems())


def test_a_local_dataset_obeys_the_rules() -> None:
    repository("b.txt", "set/a.txt", "set/b.txt")
    [source] = list_sources(DataSpec(source="datasets", dataset="./set"), Path(), DataReport())
    assert source.name.endswith("a.txt")


@pytest.mark.parametrize("rules", ["", "*.jsonl"])
@pytest.mark.parametrize(
    "paths", ["logs/chats.jsonl config", "config logs", "logs/* config/*", "*"]
)
def test_no_rule_is_waived_for_a_path_if_another_has_the_data(paths: str, rules: str) -> None:
    folder = "data" if paths == "*" else "logs"
    repository(f"*.env *.yaml *.csv {rules}", "config/prod.env", "config/a.yaml")
    write(f"{folder}/chats.jsonl", text="{}\n" * 100)
    write("config/users.csv")
    names, report = found(*paths.split())
    assert names == [f"{folder}/chats.jsonl"]
    assert ("nothing is read from this path" in str(report.warnings)) == (paths != "*")


@pytest.mark.parametrize("first", ["a", "a/1.jsonl"])
def test_the_rule_of_the_data_is_waived_in_all_paths(first: str) -> None:
    repository("*.jsonl", "a/1.jsonl", "b/2.jsonl")
    assert found(first, "b")[0] == ["a/1.jsonl", "b/2.jsonl"]


@pytest.mark.parametrize(
    ("rules", "data", "other", "other_bytes"),
    [
        ("*.txt users.csv", "book.txt", "users.csv", 100),
        ("*.txt *.csv", "book.txt", "passwords.csv", 50_000),
        ("*.rst local.json", "book.rst", "local.json", 20),
        ("data/ venv/", "data/book.txt", "venv/iris.csv", 50_000),
        ("data/ py/", "data/book.txt", "py/lib/site-packages/iris.csv", 50_000),
        ("data/ build/*", "data/book.txt", "build/app.js", 50_000),
        ("data/ wandb/", "data/book.txt", "wandb/history.jsonl", 50_000),
    ],
)
def test_only_the_rule_of_the_data_is_waived(
    rules: str, data: str, other: str, other_bytes: int
) -> None:
    repository(rules)
    write(data, text="x" * 10_000)
    write(other, text="x" * other_bytes)
    names, report = found(".")
    assert names == [data]
    assert len(report.warnings) == 1


@pytest.mark.parametrize("tracked", ["test.jsonl", "val/0.csv", "trainer_log.jsonl", "log.txt"])
def test_a_test_split_or_log_does_not_take_the_place_of_ignored_data(tracked: str) -> None:
    repository("train.jsonl *.yaml credentials.json", tracked, "local.yaml", "credentials.json")
    assert found(".")[0] == [tracked]
    write("train.jsonl")
    assert found(".")[0] == ["train.jsonl"]


def test_the_owner_is_warned_if_most_of_the_data_is_ignored() -> None:
    repository("all.jsonl", "sample.jsonl", "all.jsonl")
    assert not found(".")[1].warnings
    write("all.jsonl", text="{}\n" * 100)
    names, report = found(".")
    assert names == ["sample.jsonl"]
    assert [note.places for note in report.warnings.values()] == [["all.jsonl"]]


def test_a_link_into_an_ignored_folder_is_left_out_unless_the_walk_began_there() -> None:
    repository("mine/ data/", "data/set/a.txt", "data/raw/b.txt", "mine/old/diary.txt")
    Path("data/set/b.txt").symlink_to("../raw/b.txt")
    Path("data/set/c.txt").symlink_to("../../mine/old/diary.txt")
    Path("data/set/more").symlink_to("../../mine/old")
    assert found("data/set")[0] == ["data/set/a.txt", "data/set/b.txt"]


@pytest.mark.parametrize(
    ("rule", "table", "script", "is_read"),
    [
        ("*.jsonl", "data/chats.jsonl", "data/prepare.py", True),
        ("chats.jsonl", "chats.jsonl", "download.sh", True),
        ("*.csv", "data/answers.csv", "data/prepare.py", True),
        ("users.csv", "users.csv", "main.py", False),
        ("*.jsonl", "events.jsonl", "src/main.py", False),
        ("*.txt", "notes.txt", "main.py", False),
    ],
)
def test_a_script_does_not_take_the_place_of_the_ignored_data_set_beside_it(
    rule: str, table: str, script: str, is_read: bool
) -> None:
    repository(rule, script, table)
    assert found(".")[0] == [script]
    write(table, text="{}\n" * 100)
    names, report = found(".")
    assert (table in names) == is_read
    assert any("git ignores" in warning for warning in report.warnings)

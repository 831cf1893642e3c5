"""Files that git ignores or that are named like secrets are left out, unless they are named."""

import os
import random
import shutil
import subprocess
from itertools import product
from pathlib import Path

import pytest
from PIL import Image

from p2pdiloco.data.classification.reader import open_images
from p2pdiloco.data.ignored import PRIVATE
from p2pdiloco.data.image_chat.reader import list_picture_sources
from p2pdiloco.data.prompts import read_prompts
from p2pdiloco.data.reader import read_records
from p2pdiloco.data.records import DataReport
from p2pdiloco.data.sources import list_sources
from p2pdiloco.errors import UserError
from p2pdiloco.files.exclusions import is_named_like_secret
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
    assert sorted(report.skipped[PRIVATE].places) == ["src/link.txt", "src/secret.txt", "src/venv"]


def test_the_rules_also_count_outside_a_repository() -> None:
    write("copy/src/a.txt", "copy/src/b.txt", "copy/src/c.txt")
    write("copy/.gitignore", text="a.txt")
    write(".gitignore", text="b.txt")
    assert found("copy")[0] == ["copy/src/c.txt"]


def test_a_named_file_is_read_and_reported_if_a_shell_may_have_named_it() -> None:
    repository("b.txt", "a.txt", "b.txt")
    assert found("b.txt") == (["b.txt"], DataReport())
    names, report = found("a.txt", "b.txt")
    assert names == ["a.txt", "b.txt"]
    assert [note.places for note in report.changed.values()] == [["b.txt"]]


@pytest.mark.parametrize(
    "rule", ["data/", "data/*", "*.jsonl", "*", "chats.jsonl", "*.jsonl data/**"]
)
def test_ignored_data_is_read_without_the_secrets(rule: str) -> None:
    repository(f"secrets.yaml *.env {rule}", "data/chats.jsonl", "data/README.md", "data/run.toml")
    write("data/secrets.yaml", "data/local.env", text="password: " * 100)
    names, report = found("data")
    assert set(names) - {"data/run.toml"} == {"data/chats.jsonl"}
    assert report.skipped[PRIVATE].count == 2 and not report.warnings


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


def test_a_folder_of_pictures_without_rows_obeys_the_rules() -> None:
    kept = ["photos/cats/1.jpg", "photos/keys/2.png"]
    repository("me.jpg", *kept, "photos/cats/me.jpg", "photos/cats/passwords.png")
    write("photos/secrets/3.jpg")
    data = DataSpec(source="files", paths=("photos",))
    assert [each.origin for each in open_images(data, Path(), DataReport()).records] == kept
    assert found("photos")[0] == kept


def test_ignored_pictures_are_left_to_the_rows_that_name_them() -> None:
    repository("images/ private.csv", "labels.csv", "private.csv", "images/1.jpg")
    report = DataReport()
    [source] = list_picture_sources(DataSpec(source="files", paths=(".",)), Path(), report)
    assert source.name == "labels.csv" and not report.warnings


@pytest.mark.parametrize("split", ["train", "train[:100%]"])
def test_images_that_datasets_chooses_obey_the_rules(split: str) -> None:
    repository("me.png")
    for name in ("cats/1[a].png", "cats/me.png", "dogs/2.png", "secrets/3.png"):
        Path("set", name).parent.mkdir(parents=True, exist_ok=True)
        Image.new("RGB", (4, 4)).save(Path("set", name))
    data = DataSpec(source="datasets", dataset="./set", label_column="label", split=split)
    assert [each.label for each in open_images(data, Path(), DataReport()).records] == [
        "cats",
        "dogs",
    ]


@pytest.mark.parametrize("split", ["train", "train[:100%]"])
def test_a_local_dataset_obeys_the_rules(split: str) -> None:
    repository("b.txt", "set/a.txt")
    write("set/b.txt", "set/passwords.txt", text="Private.")
    report = DataReport()
    records = read_records(
        DataSpec(source="datasets", dataset="./set", split=split), Path(), report
    )
    assert [record.text for record in records] == ["Some text."]
    assert report.skipped[PRIVATE].count == 2


SECRETS = [
    *("passwords.txt", "Chrome Passwords.csv", "passwords (1).csv", "password.md", "prod.env"),
    *("credentials", "aws_credentials.json", "secrets.prod.yaml", "app.secrets.json", "secret.txt"),
    *("client_secret_12-ab.apps.googleusercontent.com.json", "apiKeys.txt", "OPENAI_API_KEY"),
    *(
        "token.json",
        "hf_token.txt",
        "keys.json",
        "vault.kdbx",
        "passwords.txt.gz",
        "Passwörter.txt",
    ),
    *("service-account.json", "passwords_backup_2024.xlsx", "credentials.jsonl"),
    *("pw.txt", "cookies.txt"),
]
ORDINARY = [
    *("tokens.jsonl", "tokens.txt", "secret_garden.txt", "The.Secret.Garden.txt", "key.jpg"),
    *("reset-password.md", "password_policy.txt", "chamber_of_secrets.txt", "answer_keys.json"),
    *("keys.csv", "monkeys.txt", "environment.txt", "secretary.txt", "keywords.json", "env.md"),
    *("cookies.md", "oatmeal_cookies.txt"),
]


def test_a_name_must_say_that_it_is_a_secret() -> None:
    assert list(filter(is_named_like_secret, SECRETS + ORDINARY)) == SECRETS


@pytest.mark.parametrize("path", ["data", "data/*", "data/**/*.txt", "d*/**"])
def test_secrets_stay_at_home_without_git_unless_they_are_named(path: str) -> None:
    write("data/a.txt", "data/passwords.txt", "data/secrets/bank.txt", "api_key.txt")
    Path("data/link.txt").symlink_to("../api_key.txt")
    names, report = found(path)
    assert names == ["data/a.txt"]
    assert report.skipped[PRIVATE].count == 3 and len(report.problems()) == 1
    assert len(list(read_prompts(path, DataSpec(), Path(), DataReport()))) == 1
    assert found("data/passwords.txt") == (["data/passwords.txt"], DataReport())
    assert found("data/secrets")[0] == ["data/secrets/bank.txt"]


@pytest.mark.parametrize("kind", ["zip", "tar"])
@pytest.mark.parametrize("rules", ["", "*.txt", "*"])
def test_an_archive_is_sifted_like_a_folder(kind: str, rules: str) -> None:
    write("data/a.txt")
    write("data/mine/b.txt", "data/c.txt", "data/passwords.txt", "data/secrets/d.txt", text="No.")
    write("data/.gitignore", text=f"mine/\r\n/c.txt\n{rules}")
    data = DataSpec(source="files", paths=(shutil.make_archive("all", kind, ".", "data"),))
    assert [record.text for record in read_records(data, Path(), DataReport())] == ["Some text."]


@pytest.mark.parametrize("first", ["a", "a/1.jsonl"])
def test_the_rule_of_the_data_is_waived_in_all_paths(first: str) -> None:
    repository("*.jsonl", "a/1.jsonl", "b/2.jsonl")
    assert found(first, "b")[0] == ["a/1.jsonl", "b/2.jsonl"]


@pytest.mark.parametrize(
    ("rules", "data", "other"),
    [
        ("*.txt users.csv", "book.txt", "users.csv"),
        ("diary.txt *.txt", "book.txt", "diary.txt"),
        ("*.txt *.csv", "book.txt", "passwords.csv"),
        ("*.jsonl *.yaml", "chats.jsonl", "local.yaml"),
        ("*.rst secrets.yaml", "book.rst", "secrets.yaml"),
        ("* mine/", "book.rst", "mine/diary.rst"),
        ("data/ local.yaml", "data/book.txt", "local.yaml"),
        ("data/ venv/", "data/book.txt", "venv/iris.csv"),
        ("data/ py/", "data/book.txt", "py/lib/site-packages/iris.csv"),
        ("data/ build/*", "data/book.txt", "build/app.js"),
        ("data/ wandb/", "data/book.txt", "wandb/history.jsonl"),
    ],
)
def test_rules_are_waived_only_for_the_data(rules: str, data: str, other: str) -> None:
    repository(rules, data, other, "py/pyvenv.cfg" if "py/" in rules else data)
    assert found(".")[0] == [data]


@pytest.mark.parametrize("tracked", ["test.jsonl", "val/0.csv", "trainer_log.jsonl", "log.txt"])
def test_a_test_split_or_log_does_not_take_the_place_of_ignored_data(tracked: str) -> None:
    repository("train.jsonl *.yaml credentials.json", tracked, "local.yaml", "credentials.json")
    assert found(".")[0] == [tracked]
    write("train.jsonl")
    assert found(".")[0] == ["train.jsonl"]


def test_nothing_is_waived_while_some_data_is_left() -> None:
    repository("all.jsonl", "sample.jsonl", "all.jsonl")
    names, report = found(".")
    assert names == ["sample.jsonl"] and report.skipped[PRIVATE].places == ["all.jsonl"]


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
    assert (table in found(".")[0]) == is_read

"""Pages and source refer only to what exists, and the generated references are current."""

import re
import runpy
import shlex
from pathlib import Path

import pytest
from command_lines import options_of

from docs import generate
from p2pdiloco_daemon.storage.directories import data_directory

ROOT = Path(__file__).parent.parent
PATTERNS = ("*.md", "docs/**/*.md", "changelogs/*.md", "benchmarks/**/*.md")
PAGES = sorted(page for pattern in PATTERNS for page in ROOT.glob(pattern))
SOURCE_ROOTS = (ROOT, ROOT / "daemon", ROOT / "bootstrap")
SOURCE_FOLDERS = ("p2pdiloco", "daemon", "bootstrap", "benchmarks", "examples", "tests")
SOURCE_SUFFIXES = (".py", ".html", ".js", ".css")

CODE_BLOCK = re.compile(r"^```.*?^```", re.MULTILINE | re.DOTALL)
HEADING = re.compile(r"^#+ (.+)", re.MULTILINE)
RELATIVE_LINK = re.compile(r"\]\((?!\w+:)([^)\s]+)\)")
REPO_PATH = re.compile(r"`((?:p2pdiloco|daemon|bootstrap|benchmarks|tests|docs|\.ci)/[\w./-]*)`")
MODULE = re.compile(r"python3?\s+-m\s+((?:p2pdiloco|benchmarks)\w*(?:\.\w+)*)")
CITED_PAGE = re.compile(r"(?<![\w/])docs/[\w/-]+\.md(?:#[\w-]+)?")
FLAG = re.compile(r"--[a-z][a-z-]*")

each_page = pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))


def prose(page: Path) -> str:
    return CODE_BLOCK.sub("", page.read_text("utf-8"))


def anchors(page: Path) -> set[str]:
    headings = HEADING.findall(prose(page))
    return {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}


def resolves(page: Path, link: str) -> bool:
    path, _, anchor = link.partition("#")
    target = page.parent / path if path else page
    return target.exists() and (not anchor or anchor in anchors(target))


def is_runnable(module: str) -> bool:
    paths = (root.joinpath(*module.split(".")) for root in SOURCE_ROOTS)
    return any(p.with_suffix(".py").exists() or (p / "__main__.py").exists() for p in paths)


@each_page
def test_relative_links_and_anchors_resolve(page: Path) -> None:
    assert [link for link in RELATIVE_LINK.findall(prose(page)) if not resolves(page, link)] == []


@each_page
def test_cited_paths_exist(page: Path) -> None:
    assert [path for path in REPO_PATH.findall(prose(page)) if not (ROOT / path).exists()] == []


@each_page
def test_modules_in_commands_exist(page: Path) -> None:
    assert [name for name in MODULE.findall(page.read_text("utf-8")) if not is_runnable(name)] == []


@pytest.mark.essential
def test_pages_that_the_source_cites_exist() -> None:
    files = (path for folder in SOURCE_FOLDERS for path in (ROOT / folder).rglob("*"))
    cited = {
        (link, str(path.relative_to(ROOT)))
        for path in files
        if path.suffix in SOURCE_SUFFIXES
        for link in CITED_PAGE.findall(path.read_text("utf-8"))
    }
    assert cited
    assert sorted(each for each in cited if not resolves(ROOT / "README.md", each[0])) == []


def test_the_index_links_to_every_page_of_the_manual() -> None:
    index = ROOT / "docs/README.md"
    links = RELATIVE_LINK.findall(prose(index))
    linked = {index.parent / link.partition("#")[0] for link in links}
    assert set(ROOT.glob("docs/**/*.md")) - linked == {index}
    assert "docs/README.md" in RELATIVE_LINK.findall(prose(ROOT / "README.md"))


def test_the_readme_s_command_can_be_pasted_in_a_clone() -> None:
    text = (ROOT / "README.md").read_text("utf-8").replace("\\\n", "")
    words, next_try = re.findall(r"p2pdiloco (train .*)", text)
    [data] = options_of(shlex.split(words, comments=True)).draft.data
    assert (ROOT / data).is_file()
    again = options_of(shlex.split(next_try, comments=True))
    assert again.file.stem == Path(data).stem


def test_the_example_s_commands_are_valid() -> None:
    example = runpy.run_path(str(ROOT / "examples/two_members.py"))
    assert options_of(example["TRAIN"]).peer.wait_for == 2
    num_chats = example["NUM_FACTS"] + example["NUM_EVERYDAY"]
    assert len(example["CHATS"].read_bytes().splitlines()) >= num_chats
    assert options_of(["join", *example["JOIN_OPTIONS"]]).serve_hours == 0


def test_the_example_keeps_away_from_the_user_s_runs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.delenv("XDG_DATA_HOME", raising=False)
    data_directory().mkdir(parents=True)
    example = runpy.run_path(str(ROOT / "examples/two_members.py"))
    for name, value in example["environment"]().items():
        monkeypatch.setenv(name, value)
    assert data_directory().is_relative_to(example["FOLDER"].absolute())


@pytest.mark.parametrize("name", generate.PAGES)
@pytest.mark.essential
def test_a_generated_page_is_current_on_any_terminal_and_account(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COLUMNS", "37")
    monkeypatch.setenv("HOME", str(tmp_path))
    stored = (generate.DOCS / name).read_text("utf-8")
    assert stored == generate.page_text(name), "run `make docs`"


def test_every_declared_metric_is_in_the_reference() -> None:
    source = "".join(path.read_text("utf-8") for path in (ROOT / "daemon").rglob("*.py"))
    declared = set(re.findall(r'\bMetric\(\s*"(\w+)"', source))
    page = (generate.DOCS / "reference/status.md").read_text("utf-8")
    fields, _, others = page.partition("## Metrics")
    beside_fields = re.findall(r"^- `\w+` \(`(\w+)", fields, re.MULTILINE)
    listed = re.findall(r"^- `(\w+)", others, re.MULTILINE)
    assert declared
    assert declared - {*beside_fields, *listed} == set()


def test_troubleshooting_quotes_only_what_the_program_says() -> None:
    files = (path for folder in SOURCE_FOLDERS[:3] for path in (ROOT / folder).rglob("*.py"))
    source = "".join(path.read_text("utf-8") for path in files)
    page = prose(ROOT / "docs/how-to/troubleshooting.md")
    parts = [part for quote in re.findall(r'"(.+?)"', page) for part in quote.split(" … ")]
    assert parts
    assert [part for part in parts if part not in source] == []
    commands = (generate.DOCS / "reference/cli.md").read_text("utf-8")
    assert set(FLAG.findall(page)) - set(FLAG.findall(commands)) == set()

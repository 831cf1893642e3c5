"""The Markdown files refer only to pages, headings, files and modules that exist."""

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parent.parent
PATTERNS = ("*.md", "docs/*.md", "benchmarks/**/*.md")
PAGES = sorted(page for pattern in PATTERNS for page in ROOT.glob(pattern))
SOURCE_ROOTS = (ROOT, ROOT / "daemon", ROOT / "bootstrap")

CODE_BLOCK = re.compile(r"^```.*?^```", re.MULTILINE | re.DOTALL)
HEADING = re.compile(r"^#+ (.+)", re.MULTILINE)
RELATIVE_LINK = re.compile(r"\]\((?!\w+:)([^)\s]+)\)")
REPO_PATH = re.compile(r"`((?:p2pdiloco|daemon|bootstrap|benchmarks|tests|docs|\.ci)/[\w./-]*)`")
MODULE = re.compile(r"python3?\s+-m\s+((?:p2pdiloco|benchmarks)\w*(?:\.\w+)*)")

pytestmark = pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))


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


def test_relative_links_and_anchors_resolve(page: Path) -> None:
    assert [link for link in RELATIVE_LINK.findall(prose(page)) if not resolves(page, link)] == []


def test_cited_paths_exist(page: Path) -> None:
    assert [path for path in REPO_PATH.findall(prose(page)) if not (ROOT / path).exists()] == []


def test_modules_in_commands_exist(page: Path) -> None:
    assert [name for name in MODULE.findall(page.read_text("utf-8")) if not is_runnable(name)] == []

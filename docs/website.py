"""Builds the manual as a site with navigation and search, and fails on any warning.

`make site` runs it. The pages are written to be read in the repository, so their links leave
`docs/`. The site therefore has the repository's layout, and holds every file that a link leads
to: a source file or a folder becomes a page. It needs no address of the repository.
Zensical skips hidden folders, so no page can link into one.
"""

import os
import re
import shutil
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
CONFIG = ROOT / "docs" / "zensical.toml"
BUILD = ROOT / "_build"

IMAGE_SUFFIXES = (".png", ".svg")
UNSEARCHED = "---\nsearch:\n  exclude: true\n---\n\n"
"""Front matter of what is not in the navigation, so that a search finds the manual only."""

_CODE_OR_LINK = re.compile(
    r"^(`{3,}).*?^\1|(?:(?<=\]\()|(?<=<img src=\"))(?!\w+:)(?P<path>[^)\s#\"]+)",
    re.MULTILINE | re.DOTALL,
)
_TABLE_ROW = re.compile(r"^\|.*", re.MULTILINE)
_CODE_SPAN = re.compile(r"`[^`]+`")


def main() -> int:
    shutil.rmtree(BUILD / "pages", ignore_errors=True)
    stage(ROOT, navigated_pages(), BUILD / "pages")
    shutil.copy(CONFIG, BUILD)
    command = [sys.executable, "-m", "zensical", "build", "--strict", "--clean"]
    return subprocess.run(command, cwd=BUILD, check=False).returncode


def navigated_pages() -> list[Path]:
    return list(_leaves(tomllib.loads(CONFIG.read_text("utf-8"))["project"]["nav"]))


def stage(root: Path, pages: list[Path], destination: Path) -> None:
    """Writes the pages, and all that their links lead to, below `destination`.

    A link to nothing, or to something outside `root`, stays as it is, for the build to report.
    """
    waiting, done = [root / page for page in pages], set[Path]()
    while waiting:
        if (source := waiting.pop()) in done:
            continue
        done.add(source)
        target = destination / _staged(source).relative_to(root)
        target.parent.mkdir(parents=True, exist_ok=True)
        if source.suffix in IMAGE_SUFFIXES:
            shutil.copy(source, target)
            continue
        text, linked = _relinked(_markdown(source, root), _staged(source).parent, root)
        target.write_text(text if source.relative_to(root) in pages else UNSEARCHED + text, "utf-8")
        waiting += linked


def _leaves(entry: object) -> Iterator[Path]:
    if isinstance(entry, dict | list):
        for child in entry.values() if isinstance(entry, dict) else entry:
            yield from _leaves(child)
    else:
        yield Path(str(entry))


def _staged(source: Path) -> Path:
    """Returns the file that stands for `source` on the site."""
    if source.is_dir():
        return source / "README.md"
    if source.suffix in (".md", *IMAGE_SUFFIXES):
        return source
    return source.with_name(f"{source.name}.md")


def _markdown(source: Path, root: Path) -> str:
    title = f"# `{source.relative_to(root)}`\n\n"
    if source.is_dir():
        pages = sorted(page.relative_to(source) for page in source.rglob("*.md"))
        return title + "".join(f"- [`{page}`]({page})\n" for page in pages)
    text = source.read_text("utf-8")
    if source.suffix == ".md":
        return _TABLE_ROW.sub(lambda row: _CODE_SPAN.sub(_unescaped, row[0]), text)
    fence = "`" * max(3, 1 + max(map(len, re.findall("`+", text)), default=0))
    return f"{title}{fence}{source.suffix.removeprefix('.')}\n{text}\n{fence}\n"


def _unescaped(code: re.Match[str]) -> str:
    """In a table's code, GitHub needs a backslash before `|`, and the site would show it."""
    return code[0].replace(r"\|", "|")


def _relinked(text: str, folder: Path, root: Path) -> tuple[str, list[Path]]:
    """Returns the text with its links turned to the staged files, and the sources of those."""
    linked: list[Path] = []

    def replace(match: re.Match[str]) -> str:
        if not match["path"]:
            return match[0]
        source = (folder / match["path"]).resolve()
        if not (source.exists() and source.is_relative_to(root)):
            return match[0]
        linked.append(_staged(source) if _staged(source).exists() else source)
        return os.path.relpath(_staged(source), folder)

    return _CODE_OR_LINK.sub(replace, text), linked


if __name__ == "__main__":
    sys.exit(main())

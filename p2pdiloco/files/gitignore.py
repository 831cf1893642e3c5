"""Tells whether a `.gitignore` excludes a file or folder. Git itself is not needed.

pathspec matches the patterns. This module finds the files that hold them, and applies git's order:
a later line outranks an earlier one, and a folder's file outranks those above it. Unlike
git, it also reads them outside a repository, as in a project that was copied or unpacked.
"""

import os
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cache
from pathlib import Path, PurePath

from pathspec import GitIgnoreSpec, Pattern

from p2pdiloco.errors import UserError

IGNORE_FILE = ".gitignore"

_END = "/\0"
"""A last component that is added to both a pattern and a path. Without it, pathspec also matches
all that is below a matching folder, so that `!keep/` would bring back `keep/secrets.yaml`."""


@dataclass(frozen=True, slots=True)
class Rule:
    """One line of a file of ignore rules."""

    text: str
    prefix: str
    """The path of the folder to which the rule applies, with a final slash."""
    pattern: Pattern

    def matches(self, path: PurePath, is_folder: bool) -> bool:
        name = str(path)
        if not name.startswith(self.prefix) or (self.text.endswith("/") and not is_folder):
            return False
        return self.pattern.match_file(name.removeprefix(self.prefix) + _END) is not None


Waiver = Callable[[Rule, PurePath, bool], bool]
"""Says whether a rule is passed over for a path. The last argument is whether that is a folder."""


def no_waiver(_rule: Rule, _path: PurePath, _is_folder: bool) -> bool:
    return False


class IgnoreRules:
    """The rules for one walk through folders, which must not enter a folder that is excluded."""

    def __init__(self) -> None:
        self._towards_roots: set[Path] = set()
        self._rules: dict[Path, tuple[Rule, ...]] = {}
        self._real_folder = cache(_real)

    def add_root(self, folder: Path) -> None:
        """Notes where the walk begins. That folder's own exclusion does not cover links into it."""
        root = _real(folder)
        self._towards_roots.update([root, *root.parents])

    def excludes(self, path: Path, waiver: Waiver) -> bool:
        """Returns whether the rules exclude this very entry or, for a link, cover its target."""
        folder = self._real_folder(path.parent)
        is_link = os.path.islink(path)
        if not (is_link or self._rules_in(folder)):
            return False
        entries = [folder / path.name]
        if is_link:
            entries += [_real(path), *self._folders_above(_real(path))]
        return any(
            _is_excluded(each, os.path.isdir(each), self._rules_in(each.parent), waiver)
            for each in entries
        )

    def _folders_above(self, path: Path) -> Iterable[Path]:
        """Yields the folders above a path in its repository, until one that the walk is within."""
        for each in path.parents:
            if each in self._towards_roots or _is_repository(each):
                return
            yield each

    def _rules_in(self, folder: Path) -> tuple[Rule, ...]:
        """Returns the rules for the entries of a folder, the weakest first."""
        if folder not in self._rules:
            outer: tuple[Rule, ...] = ()
            if _is_repository(folder):
                outer = _read(_git_directory(folder) / "info" / "exclude", folder)
            elif folder != folder.parent:
                outer = self._rules_in(folder.parent)
            self._rules[folder] = outer + _read(folder / IGNORE_FILE, folder)
        return self._rules[folder]


def excluded_among(
    files: Iterable[PurePath], ignore_files: Mapping[PurePath, str], waiver: Waiver
) -> set[PurePath]:
    """Returns the excluded ones of files that are not on disk, given the text of each `.gitignore`.

    All paths begin with a slash.
    """
    by_folder = {file.parent: _rules_of(text, file.parent) for file, text in ignore_files.items()}

    @cache
    def is_covered(path: PurePath, is_folder: bool) -> bool:
        if path == path.parent:
            return False
        rules = [rule for folder in reversed(path.parents) for rule in by_folder.get(folder, ())]
        return _is_excluded(path, is_folder, rules, waiver)

    return {
        file
        for file in files
        if any(is_covered(each, each != file) for each in (file, *file.parents))
    }


def _is_excluded(path: PurePath, is_folder: bool, rules: Sequence[Rule], waiver: Waiver) -> bool:
    """Returns what the last rule says that matches the path and is not waived."""
    for rule in reversed(rules):
        if rule.matches(path, is_folder):
            if rule.text.startswith("!"):
                return False
            if not waiver(rule, path, is_folder):
                return True
    return False


def _read(file: Path, folder: Path) -> tuple[Rule, ...]:
    try:
        return _rules_of(_text_of(file), folder)
    except OSError as error:
        raise UserError(
            f"{file} cannot be read ({error.strerror}), so it is unknown which files are private; "
            "make it readable"
        ) from error


def _rules_of(text: str, folder: PurePath) -> tuple[Rule, ...]:
    rules = (_parsed(line, folder) for line in re.split("\r?\n", text))
    return tuple(rule for rule in rules if rule)


def _parsed(line: str, folder: PurePath) -> Rule | None:
    """Returns the rule of a line. Like git, it passes over an invalid pattern."""
    text = line if line.endswith("\\ ") else line.rstrip(" ")
    glob = text.removeprefix("!").removesuffix("/")
    if not glob or text.startswith("#"):
        return None
    # The slash in `_END` would change where the pattern may begin, so that is spelt out.
    glob = f"/{glob.removeprefix('/')}" if "/" in glob else f"**/{glob}"
    if glob.endswith("/**"):
        glob += "/*"
    try:
        [pattern] = GitIgnoreSpec.from_lines([glob + _END]).patterns
    except (ValueError, re.error):
        return None
    return Rule(text, os.path.join(folder, ""), pattern)


def _is_repository(folder: Path) -> bool:
    return os.path.exists(folder / ".git")


def _git_directory(repository: Path) -> Path:
    """Returns the folder of git's own files. In a worktree or submodule, `.git` points to it."""
    directory = repository / ".git"
    with suppress(OSError):
        if directory.is_file():
            directory = repository / _text_of(directory).removeprefix("gitdir:").strip()
            directory /= _text_of(directory / "commondir").strip()
    return directory


def _text_of(file: Path) -> str:
    """Returns a file's text without a byte order mark, or "" if it is no regular file."""
    return file.read_text("utf-8-sig", "surrogateescape") if os.path.isfile(file) else ""


def _real(path: PurePath) -> Path:
    return Path(os.path.realpath(path))

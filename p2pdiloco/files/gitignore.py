"""Finds the rule of a `.gitignore` that excludes a file or folder. Git itself is not needed.

pathspec matches the patterns. This module finds the files that hold them, and applies git's order:
a later line outranks an earlier one, and a folder's file outranks those above it.
"""

import os
import re
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path, PurePath

from pathspec import GitIgnoreSpec, Pattern

_END = "/\0"
"""A last component that is added to both a pattern and a path. Without it, pathspec also matches
all that is below a matching folder, so that `!keep/` would bring back `keep/secrets.yaml`."""


@dataclass(frozen=True, slots=True)
class Rule:
    """One line of a file of ignore rules."""

    text: str
    file: Path
    prefix: str
    """The path of the folder to which the rule applies, with a final slash."""
    pattern: Pattern = field(compare=False)

    def matches(self, path: str, *, is_folder: bool) -> bool:
        if self.text.endswith("/") and not is_folder:
            return False
        return self.pattern.match_file(path.removeprefix(self.prefix) + _END) is not None


class IgnoreRules:
    """The rules for one walk through folders, which must not enter a folder that is excluded."""

    def __init__(self) -> None:
        self.waived: set[Rule] = set()
        """The rules that are treated as if they were not there."""
        self.unreadable: list[Path] = []
        """The files of rules that exist, but could not be read."""
        self._roots: set[Path] = set()
        self._towards_roots: set[Path] = set()
        self._rules: dict[Path, tuple[Rule, ...]] = {}

    def add_root(self, folder: Path) -> None:
        """Lets the rules in and below `folder` apply to subfolders even outside a repository."""
        root = _real(folder)
        if root not in self._roots:
            self._roots.add(root)
            self._towards_roots.update([root, *root.parents])
            self._rules.clear()

    def leads_to_root(self, path: PurePath) -> bool:
        """Returns whether the path is a root, or a folder above one."""
        return _real(path) in self._towards_roots

    def excluding(self, path: Path) -> Rule | None:
        """Returns the rule that excludes this very entry or, for a link, covers its target."""
        is_folder = os.path.isdir(path)
        rule = self._deciding(_real(path.parent) / path.name, is_folder)
        if rule is None and os.path.islink(path):
            return self._deciding(_real(path), is_folder) or self.covering(_real(path).parent)
        return rule

    def covering(self, path: Path) -> Rule | None:
        """Returns the rule that excludes the path, or a folder above it in its repository.

        The roots and the folders above them do not count, because the walk is already within them.
        """
        real = _real(path)
        for each in (real, *real.parents):
            if each in self._towards_roots or _is_repository(each) or not self._inherits(each):
                break
            if rule := self._deciding(each, os.path.isdir(each)):
                return rule
        return None

    def _deciding(self, path: Path, is_folder: bool) -> Rule | None:
        name = str(path)
        for rule in reversed(self._rules_in(path.parent)):
            if rule.matches(name, is_folder=is_folder) and rule not in self.waived:
                return None if rule.text.startswith("!") else rule
        return None

    def _rules_in(self, folder: Path) -> tuple[Rule, ...]:
        """Returns the rules for the entries of a folder, the weakest first."""
        if folder not in self._rules:
            outer: tuple[Rule, ...] = ()
            if _is_repository(folder):
                outer = self._read(_git_directory(folder) / "info" / "exclude", folder)
            elif self._inherits(folder):
                outer = self._rules_in(folder.parent)
            self._rules[folder] = outer + self._read(folder / ".gitignore", folder)
        return self._rules[folder]

    def _inherits(self, path: Path) -> bool:
        return any(each in self._roots or _is_repository(each) for each in path.parents)

    def _read(self, file: Path, folder: Path) -> tuple[Rule, ...]:
        try:
            lines = _text_of(file).split("\n")
        except OSError:
            self.unreadable.append(file)
            return ()
        rules = (_parsed(line, file, folder) for line in lines)
        return tuple(rule for rule in rules if rule)


def _parsed(line: str, file: Path, folder: Path) -> Rule | None:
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
    return Rule(text, file, os.path.join(folder, ""), pattern)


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

"""Tells which lines of `.gitignore` files exclude a file or folder. Git itself is not needed.

pathspec matches the patterns. This module finds the files that hold them, and applies git's order:
a later line outranks an earlier one, and a folder's file outranks those above it. Unlike
git, it also reads them outside a repository, as in a project that was copied or unpacked.
"""

import os
import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cache
from itertools import takewhile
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
    pattern: Pattern = field(compare=False)

    def matches(self, path: PurePath, is_folder: bool) -> bool:
        name = str(path)
        if not name.startswith(self.prefix) or (self.text.endswith("/") and not is_folder):
            return False
        return self.pattern.match_file(name.removeprefix(self.prefix) + _END) is not None


def excluding(path: PurePath, is_folder: bool, rules: Sequence[Rule]) -> set[Rule]:
    """Returns the rules that match this very entry, after the last one that brings it back."""
    matching = (rule for rule in reversed(rules) if rule.matches(path, is_folder))
    return set(takewhile(lambda rule: not rule.text.startswith("!"), matching))


def parse_rules(content: bytes, folder: PurePath) -> Iterator[Rule]:
    """Yields the rules of a folder's file. Like git, it passes over an invalid pattern."""
    for line in re.split("\r?\n", content.decode("utf-8-sig", "surrogateescape")):
        text = line if line.endswith("\\ ") else line.rstrip(" ")
        glob = text.removeprefix("!").removesuffix("/")
        if not glob or text.startswith("#"):
            continue
        # The slash in `_END` would change where the pattern may begin, so that is spelt out.
        glob = f"/{glob.removeprefix('/')}" if "/" in glob else f"**/{glob}"
        if glob.endswith("/**"):
            glob += "/*"
        with suppress(ValueError, re.error):
            [pattern] = GitIgnoreSpec.from_lines([glob + _END]).patterns
            yield Rule(text, os.path.join(folder, ""), pattern)


class RulesOnDisk:
    """The rules for walks through folders. Each file of rules is read once."""

    def __init__(self) -> None:
        self._towards_roots: set[Path] = set()
        self._rules: dict[Path, tuple[Rule, ...]] = {}
        self._real_folder = cache(_real)

    def add_root(self, folder: Path) -> None:
        """Notes where a walk begins. That folder's own exclusion does not cover links into it."""
        root = _real(folder)
        self._towards_roots.update([root, *root.parents])

    def excluding(self, path: Path) -> set[Rule]:
        """Returns the rules that exclude this very entry or, for a link, cover its target."""
        entries = [path]
        if os.path.islink(path):
            target = _real(path)
            entries += [target, *takewhile(self._is_aside, target.parents)]
        found: set[Rule] = set()
        for entry in entries:
            folder = self._real_folder(entry.parent)
            if rules := self._rules_in(folder):
                found |= excluding(folder / entry.name, os.path.isdir(entry), rules)
        return found

    def _is_aside(self, folder: Path) -> bool:
        return folder not in self._towards_roots and not _is_repository(folder)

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


def _read(file: Path, folder: Path) -> tuple[Rule, ...]:
    try:
        return tuple(parse_rules(file.read_bytes(), folder)) if os.path.isfile(file) else ()
    except OSError as error:
        raise UserError(
            f"{file} cannot be read ({error.strerror}), so it is unknown which files are private; "
            "make it readable"
        ) from error


def _is_repository(folder: Path) -> bool:
    return os.path.exists(folder / ".git")


def _git_directory(repository: Path) -> Path:
    """Returns the folder of git's own files. In a worktree or submodule, `.git` points to it."""
    directory = repository / ".git"
    with suppress(OSError):  # Only a worktree has both files.
        directory = repository / os.fsdecode(directory.read_bytes()).removeprefix("gitdir:").strip()
        directory /= os.fsdecode((directory / "commondir").read_bytes()).strip()
    return directory


def _real(path: PurePath) -> Path:
    return Path(os.path.realpath(path))

"""Keeps private files out of the data: those that git ignores, and those named like secrets.

This applies to the files within a folder, a pattern or an archive. A path that the user names is
always taken.

People also ignore data for its size. So if the rules leave a folder no data, the broadest of those
that hide its data are *waived*: they do not count. For example, if `*.jsonl` and `customers.csv`
hide all data, the first rule is waived, and `customers.csv` stays private.

Git itself is not needed: pathspec matches the patterns. This module finds the files that hold them,
and applies git's order: a later line outranks an earlier one, and a folder's file outranks those
above it. Unlike git, it also reads them outside a repository, as in a project that was copied or
unpacked.
"""

import os
import re
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cache
from itertools import takewhile
from pathlib import Path, PurePath

from pathspec import GitIgnoreSpec, Pattern

from p2pdiloco.data.records import Change, DataReport
from p2pdiloco.display import escaped
from p2pdiloco.errors import UserError
from p2pdiloco.files.by_products import WORKBOOK, by_products
from p2pdiloco.files.exclusions import IMAGE_ENDINGS, TABLE_ENDINGS, is_named_like_secret
from p2pdiloco.files.splits import without_evaluation_files

PRIVATE = "ignored by git or named like a secret, so it is read only if --data or a row names it"

_NAMED = Change("this is ignored by git or named like a secret, but is read because it is named")

_TEXT_ENDINGS = TABLE_ENDINGS | {".xlsx", ".txt", ".md", ".rst", ".tex", ".tar", ".tgz"}
_DATA_ENDINGS = _TEXT_ENDINGS | IMAGE_ENDINGS
_PROJECT_ENDINGS = {".toml", ".dvc"}
"""The endings of a run's spec and of DVC's pointers, which lie beside ignored data."""
_PACKAGES = ("venv", "node_modules")
_MARKS_AN_ENVIRONMENT = ("pyvenv.cfg", "conda-meta")


_IGNORE_FILE = ".gitignore"

_LAST_COMPONENT = "/\0"
"""A last component that is added to both a pattern and a path. Without it, pathspec also matches
all that is below a matching folder, so that `!keep/` would bring back `keep/secrets.yaml`."""


@dataclass(frozen=True, slots=True)
class _Rule:
    """One line of a file of ignore rules."""

    text: str
    prefix: str
    """The path of the folder to which the rule applies, with a final slash."""
    pattern: Pattern = field(compare=False)

    def matches(self, path: PurePath, is_folder: bool) -> bool:
        name = str(path)
        if not name.startswith(self.prefix) or (self.text.endswith("/") and not is_folder):
            return False
        return self.pattern.match_file(name.removeprefix(self.prefix) + _LAST_COMPONENT) is not None


_Waives = Callable[[PurePath, set[_Rule]], bool]
"""Says whether an entry is taken although these rules exclude it."""


class PrivateFiles:
    """The filter of walks through the data's folders. It never leaves out a `named` path."""

    def __init__(self, named: Collection[Path] = ()) -> None:
        self._named = named
        self._rules = _RulesOnDisk()
        self._waives: dict[Path, _Waives] = {}

    def add_root(self, root: Path, walk: Callable[[], Iterable[Path]]) -> None:
        """Registers a folder at which a walk begins. Call this before that walk.

        `walk` must list the data there, using this filter. When a rule first matches something,
        `walk` is called to find out which rules are waived.
        """
        self._rules.add_root(root)

        def walk_with(waives: _Waives) -> list[PurePath]:
            self._waives[root] = waives
            return list(walk())

        def settle(path: PurePath, rules: set[_Rule]) -> bool:
            # This runs at the first match only, and then replaces itself by its result.
            waived = _waived_rules(root, walk_with)
            self._waives[root] = lambda _, rules: rules <= waived
            return rules <= waived

        self._waives[root] = settle

    def leaves_out(self, path: Path) -> bool:
        """Returns whether a walk must pass over this entry. A link's target is checked too."""
        if path in self._named:
            return False
        is_folder = os.path.isdir(path)
        is_alias = os.path.islink(path) or path.name in ("", "..")
        names = {path.name, os.path.basename(os.path.realpath(path)) if is_alias else path.name}
        if any(is_named_like_secret(name, is_folder=is_folder) for name in names):
            return True
        rules = self._rules.excluding(path)
        if not rules:
            return False
        root = next((folder for folder in path.parents if folder in self._waives), None)
        return root is None or _holds_packages(path) or not self._waives[root](path, rules)

    def covers(self, path: Path, root: Path) -> bool:
        """Returns whether a walk from `root` would pass over the path, or a folder on the way."""
        return any(self.leaves_out(Path(each)) for each in _way_to(path, root))


def private_in_archive(
    files: Collection[PurePath], read: Callable[[PurePath], bytes]
) -> set[PurePath]:
    """Returns the private ones of an archive's files. A folder that holds all counts as named.

    `read` returns the content of a file, or nothing if the archive has no such file.
    """
    root = PurePath(os.path.commonpath([file.parent for file in files] or [PurePath()]))

    @cache
    def rules_of(folder: PurePath) -> list[_Rule]:
        return list(_parse_rules(read(folder / _IGNORE_FILE), "/" / folder))

    def walk_with(waives: _Waives) -> list[PurePath]:
        @cache
        def is_taken(path: PurePath, is_folder: bool) -> bool:
            if is_named_like_secret(path.name, is_folder=is_folder):
                return False
            above = [rule for folder in reversed(path.parents) for rule in rules_of(folder)]
            rules = _matching_rules("/" / path, is_folder, above)
            return not rules or (path.name not in _PACKAGES and waives(path, rules))

        return [f for f in files if all(is_taken(each, each != f) for each in _way_to(f, root))]

    waived = _waived_rules(root, walk_with)
    return set(files).difference(walk_with(lambda _, rules: rules <= waived))


def note_named(paths: Collection[Path], report: DataReport) -> None:
    """Reports private paths among others, since a shell's `*` may have named them."""
    private = sorted(filter(PrivateFiles().leaves_out, paths))
    if len(private) < len(paths):
        for path in private:
            report.note([_NAMED], escaped(str(path)))


def _waived_rules(root: PurePath, walk_with: Callable[[_Waives], list[PurePath]]) -> set[_Rule]:
    """Returns the broadest of the rules that hide a folder's data, or none if some data is left.

    `walk_with` lists the folder's files, and asks its argument about each entry that rules exclude.
    """
    hidden: dict[PurePath, set[_Rule]] = {}  # The walks below fill this with what rules exclude.

    def data(takes_hidden: bool) -> list[PurePath]:
        def waives(path: PurePath, rules: set[_Rule]) -> bool:
            hidden[path] = rules
            return takes_hidden

        return _without_by_products(walk_with(waives), root)

    left = data(takes_hidden=False)
    # Any text file that is left counts as data. Scripts and pictures count too, unless they lie
    # beside a table that a broad rule hides.
    tables = (path for path in hidden if _has_ending(path, TABLE_ENDINGS))
    with_tables = {table.parent for table in tables if _are_broad(hidden[table])}
    if any(_has_ending(file, _TEXT_ENDINGS) or file.parent not in with_tables for file in left):
        return set()
    files = [file for file in data(takes_hidden=True) if _has_ending(file, _DATA_ENDINGS)]
    hiding = list(filter(None, (_rules_above(file, root, hidden) for file in files)))
    broad = list(filter(_are_broad, hiding))
    return set().union(*(broad or hiding))


def _rules_above(
    file: PurePath, root: PurePath, hidden: Mapping[PurePath, set[_Rule]]
) -> set[_Rule]:
    """Returns the rules that hide the file, or a folder between it and `root`."""
    return set().union(*(hidden.get(each, ()) for each in _way_to(file, root)))


def _are_broad(rules: set[_Rule]) -> bool:
    """Returns whether the rules hide files whatever their names are, as `data/*` and `*.csv` do."""
    return all(rule.text.rstrip("/").rpartition("/")[2].startswith("*") for rule in rules)


def _without_by_products(files: list[PurePath], root: PurePath) -> list[PurePath]:
    """Returns the files that are not specs, test splits, logs or parts of a model."""
    files = [file for file in files if file.suffix not in _PROJECT_ENDINGS]
    # Both filters keep their files if no other data is left, so an imaginary table is added.
    *files, table = without_evaluation_files([*files, root / "data.jsonl"])
    found = by_products([*files, table], lambda _: ())
    return [file for file in files if file not in found or found[file][0] == WORKBOOK]


def _way_to(path: PurePath, root: PurePath) -> list[PurePath]:
    """Returns the entries that a walk from `root` passes up to a path, the outermost first."""
    depth = len(path.parts) - len(root.parts) if path.is_relative_to(root) else 0
    return [path, *path.parents][:depth][::-1]


def _holds_packages(path: Path) -> bool:
    return path.name in _PACKAGES or any(os.path.exists(path / n) for n in _MARKS_AN_ENVIRONMENT)


def _has_ending(file: PurePath, endings: Collection[str]) -> bool:
    return any(ending.lower() in endings for ending in file.suffixes)


def _matching_rules(path: PurePath, is_folder: bool, rules: Sequence[_Rule]) -> set[_Rule]:
    """Returns the rules that match this very entry, after the last one that brings it back."""
    matching = (rule for rule in reversed(rules) if rule.matches(path, is_folder))
    return set(takewhile(lambda rule: not rule.text.startswith("!"), matching))


def _parse_rules(content: bytes, folder: PurePath) -> Iterator[_Rule]:
    """Yields the rules of a folder's file. Like git, it passes over an invalid pattern."""
    for line in re.split("\r?\n", content.decode("utf-8-sig", "surrogateescape")):
        text = line if line.endswith("\\ ") else line.rstrip(" ")
        glob = text.removeprefix("!").removesuffix("/")
        if not glob or text.startswith("#"):
            continue
        # The added slash would change where the pattern may begin, so that is spelt out.
        glob = f"/{glob.removeprefix('/')}" if "/" in glob else f"**/{glob}"
        if glob.endswith("/**"):
            glob += "/*"
        with suppress(ValueError, re.error):
            [pattern] = GitIgnoreSpec.from_lines([glob + _LAST_COMPONENT]).patterns
            yield _Rule(text, os.path.join(folder, ""), pattern)


class _RulesOnDisk:
    """The rules for walks through folders. Each file of rules is read once."""

    def __init__(self) -> None:
        self._towards_roots: set[Path] = set()
        self._rules: dict[Path, tuple[_Rule, ...]] = {}
        self._real_folder = cache(_real)

    def add_root(self, folder: Path) -> None:
        """Notes where a walk begins. That folder's own exclusion does not cover links into it."""
        root = _real(folder)
        self._towards_roots.update([root, *root.parents])

    def excluding(self, path: Path) -> set[_Rule]:
        """Returns the rules that exclude this very entry or, for a link, cover its target."""
        entries = [path]
        if os.path.islink(path):
            target = _real(path)
            entries += [target, *takewhile(self._is_off_the_walk, target.parents)]
        found: set[_Rule] = set()
        for entry in entries:
            folder = self._real_folder(entry.parent)
            if rules := self._rules_in(folder):
                found |= _matching_rules(folder / entry.name, os.path.isdir(entry), rules)
        return found

    def _is_off_the_walk(self, folder: Path) -> bool:
        """Returns whether a folder is no root of a walk, none above one, and no repository."""
        return folder not in self._towards_roots and not _is_repository(folder)

    def _rules_in(self, folder: Path) -> tuple[_Rule, ...]:
        """Returns the rules for the entries of a folder, the weakest first."""
        if folder not in self._rules:
            outer: tuple[_Rule, ...] = ()
            if _is_repository(folder):
                outer = _read_rules(_git_directory(folder) / "info" / "exclude", folder)
            elif folder != folder.parent:
                outer = self._rules_in(folder.parent)
            self._rules[folder] = outer + _read_rules(folder / _IGNORE_FILE, folder)
        return self._rules[folder]


def _read_rules(file: Path, folder: Path) -> tuple[_Rule, ...]:
    try:
        return tuple(_parse_rules(file.read_bytes(), folder)) if os.path.isfile(file) else ()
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

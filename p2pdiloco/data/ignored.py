"""Keeps private files out of the data: those that git ignores, and those named like secrets.

The rule holds within a folder, a pattern or an archive. What the user names is taken, and so is a
folder whose data is all ignored, since people also ignore data for its size. The ignore rules are
then waived for that data, but secrets are still left out.
"""

import os
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from functools import partial
from pathlib import Path, PurePath

from p2pdiloco.data.records import DataReport
from p2pdiloco.display import escaped
from p2pdiloco.files.by_products import WORKBOOK, by_products
from p2pdiloco.files.exclusions import IMAGE_ENDINGS, TABLE_ENDINGS
from p2pdiloco.files.gitignore import IgnoreRules, Rule, Waiver, excluded_among, no_waiver
from p2pdiloco.files.secret_names import is_named_like_secret
from p2pdiloco.files.splits import without_evaluation_files

PRIVATE = "ignored by git or named like a secret, so it is read only if --data or a row names it"

_NAMED = "this is ignored by git or named like a secret, but is trained on because it is named"

_TEXT_ENDINGS = TABLE_ENDINGS | {".xlsx", ".txt", ".md", ".tar", ".tgz"}
_DATA_ENDINGS = _TEXT_ENDINGS | IMAGE_ENDINGS
_PROJECT_ENDINGS = {".toml", ".dvc"}
"""The endings of a run's spec and of DVC's pointers, which lie beside ignored data."""
_PACKAGES = ("venv", "node_modules")
"""The folders of installed packages, for which no rule is waived."""
_MARKS_AN_ENVIRONMENT = ("pyvenv.cfg", "conda-meta")


class PrivateFiles:
    """The filter of walks through the data's folders. It never leaves out a `named` path."""

    def __init__(self, named: Collection[Path] = ()) -> None:
        self._named = named
        self._rules = IgnoreRules()
        self._waivers: dict[Path, Waiver] = {}

    def add_root(self, root: Path, walk: Callable[[], Iterable[Path]]) -> None:
        """Notes where a walk begins. `walk` lists the data there with this filter.

        Trial walks settle which rules are waived, but only once a rule matches something.
        """
        self._rules.add_root(root)

        def walk_with(waiver: Waiver) -> Sequence[PurePath]:
            self._waivers[root] = waiver
            return list(walk())

        def settle(rule: Rule, path: PurePath, is_folder: bool) -> bool:
            self._waivers[root] = _waiver_for(root, Path(os.path.realpath(root)), walk_with)
            return self._waivers[root](rule, path, is_folder)

        self._waivers[root] = settle

    def leaves_out(self, path: Path) -> bool:
        """Returns whether a walk must pass over this file or folder. A link is as its target."""
        if path in self._named:
            return False
        is_folder = os.path.isdir(path)
        is_alias = os.path.islink(path) or path.name in ("", "..")
        names = {path.name, os.path.basename(os.path.realpath(path)) if is_alias else path.name}
        if any(is_named_like_secret(name, is_folder=is_folder) for name in names):
            return True
        if is_folder and any(os.path.exists(path / name) for name in _MARKS_AN_ENVIRONMENT):
            return self._rules.excludes(path, no_waiver)
        return self._rules.excludes(path, partial(self._is_waived, path))

    def _is_waived(self, walked: Path, rule: Rule, path: PurePath, is_folder: bool) -> bool:
        """Asks the waiver of the nearest root above `walked`, which may be a link to `path`."""
        waivers = (self._waivers[each] for each in walked.parents if each in self._waivers)
        return next(waivers, no_waiver)(rule, path, is_folder)

    def covers(self, path: Path, root: Path) -> bool:
        """Returns whether a walk from `root` would pass over the path, or a folder on the way."""
        on_the_way = (each for each in (path, *path.parents) if root in each.parents)
        return any(map(self.leaves_out, on_the_way))


def private_in_archive(
    files: Collection[PurePath], ignore_files: Mapping[PurePath, str]
) -> set[PurePath]:
    """Returns the private ones of an archive's files, given the text of each `.gitignore` in it.

    All paths begin with a slash. A folder that holds all the files counts as named.
    """
    root = PurePath(os.path.commonpath([file.parent for file in files] or [PurePath("/")]))

    def is_secret(file: PurePath) -> bool:
        *folders, name = file.relative_to(root).parts
        in_secret_folder = any(is_named_like_secret(each, is_folder=True) for each in folders)
        return in_secret_folder or is_named_like_secret(name)

    others = {file for file in files if not is_secret(file)}

    def walk_with(waiver: Waiver) -> Sequence[PurePath]:
        return sorted(others - excluded_among(others, ignore_files, waiver))

    return set(files).difference(walk_with(_waiver_for(root, root, walk_with)))


def warn_of_named(paths: Collection[Path], report: DataReport) -> None:
    """Warns of private paths among others, since a shell's `*` may have named them."""
    private = sorted(filter(PrivateFiles().leaves_out, paths))
    if len(private) < len(paths):
        for path in private:
            report.warn(_NAMED, escaped(str(path)))


def _waiver_for(
    root: PurePath, real_root: PurePath, walk_with: Callable[[Waiver], Sequence[PurePath]]
) -> Waiver:
    """Returns the narrowest waiver that leaves some data in a folder.

    Logs, test splits and the scripts beside an ignored table do not take the data's place.
    """

    def left_by(waiver: Waiver) -> list[PurePath]:
        files = [file for file in walk_with(waiver) if file.suffix not in _PROJECT_ENDINGS]
        *files, table = without_evaluation_files([*files, root / "data.jsonl"])
        beside_data = by_products([*files, table], lambda _: ())
        return [f for f in files if f not in beside_data or beside_data[f][0] == WORKBOOK]

    left = left_by(no_waiver)
    if any(_has_ending(file, _TEXT_ENDINGS) for file in left):
        return no_waiver
    blanket = partial(_is_blanket, real_root)
    uncovered = left_by(blanket)
    if left:
        with_tables = {file.parent for file in uncovered if _has_ending(file, TABLE_ENDINGS)}
        return blanket if all(file.parent in with_tables for file in left) else no_waiver
    if uncovered:
        return blanket
    is_empty = all(file.suffix in _PROJECT_ENDINGS for file in walk_with(_hides_data))
    return _hides_anything if is_empty else _hides_data


def _is_blanket(root: PurePath, rule: Rule, path: PurePath, is_folder: bool) -> bool:
    """Waives a rule that hides data whatever its name is, as `data/*` and `*.jsonl` do."""
    ending = "".join(path.suffixes) if _has_ending(path, _DATA_ENDINGS) else ""
    return path.name not in _PACKAGES and rule.matches(root / f"any name{ending}", is_folder)


def _hides_data(_rule: Rule, path: PurePath, is_folder: bool) -> bool:
    """Waives every rule for data files, and for the folders that may hold them."""
    return path.name not in _PACKAGES if is_folder else _has_ending(path, _DATA_ENDINGS)


def _hides_anything(_rule: Rule, path: PurePath, _is_folder: bool) -> bool:
    """Waives every rule, in a folder whose data has none of the usual endings."""
    return path.name not in _PACKAGES


def _has_ending(file: PurePath, endings: Collection[str]) -> bool:
    return any(ending.lower() in endings for ending in file.suffixes)

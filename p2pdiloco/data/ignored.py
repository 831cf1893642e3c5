"""Decides which of the files that git ignores are left out of the data, and tells the owner.

People ignore secrets and installed packages, but also the data itself, because it is large. So an
ignored file is left out, with two exceptions. What the owner names is read. And if no data would be
left, the rule that hides the data is waived, while all other rules still hold.
"""

import os
import re
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Sequence
from pathlib import Path

from p2pdiloco.data.records import DataReport
from p2pdiloco.display import escaped
from p2pdiloco.files.exclusions import TABLE_ENDINGS
from p2pdiloco.files.gitignore import IgnoreRules, Rule

IGNORED = "ignored by git (.gitignore); name it in --data (data.paths) to train on it"

_NAMED = "git ignores this (.gitignore), but it is trained on because it is named"
_UNREADABLE = "these ignore rules cannot be read, so the files that they name are not left out"

_ROW_ENDINGS = (TABLE_ENDINGS - {".json", ".zip"}) | {".xlsx"}
"""The endings that nearly always mean data. JSON is as often a program's settings."""
_DATA_ENDINGS = TABLE_ENDINGS | {".xlsx", ".txt", ".md", ".tar", ".tgz", ".gz", ".xz", ".zst"}
_NO_DATA_ENDINGS = {".toml", ".dvc", ".log", ".pdf"}
"""The endings of files that lie beside data, such as a run's spec, and that may begin like text."""
_FOR_AN_ENDING = re.compile(r"(\*\*/)?\*\.\w+")

Walk = Callable[[], Iterable[Path]]


class IgnoredFiles:
    """The filter of one walk through the data's folders."""

    def __init__(self, named: Collection[Path] = ()) -> None:
        self.rules = IgnoreRules()
        self._named = named
        self._left_out: dict[Path, tuple[Rule, Walk]] = {}

    @property
    def has_left_out(self) -> bool:
        return bool(self._left_out)

    def leaves_out(self, path: Path, report: DataReport, contents: Walk) -> bool:
        """Returns whether the walk must pass over `path`, and reports that once.

        `contents` lists the files that the walk would have found there.
        """
        rule = None if path in self._named else self.rules.excluding(path)
        if rule and path not in self._left_out:
            self._left_out[path] = (rule, contents)
            report.skip(IGNORED, escaped(str(path)))
        return rule is not None

    def keep_data(
        self, walk: Walk, report: DataReport, is_image: Callable[[str], bool] | None = None
    ) -> None:
        """Waives rules, with a warning, until a trial `walk` with this filter finds some data.

        The data is text, unless `is_image` is given, which tells images by their names.
        """

        def is_data(file: Path) -> bool:
            return is_image(file.name) if is_image else _may_hold_text(file)

        while not any(map(is_data, walk())):
            hidden = defaultdict[Rule, list[Path]](list)
            for rule, contents in self._left_out.values():
                for file in filter(is_data, contents()):
                    # A rule such as `secrets.yaml` is not waived even if there is nothing else.
                    if is_image or "*" in rule.text or _has_ending(file, _DATA_ENDINGS):
                        hidden[rule].append(file)
            if not hidden:
                break
            waived = [max(hidden, key=lambda rule: _rank_as_data(hidden[rule]))]
            if is_image:  # One set of images often has several endings.
                waived = [rule for rule in hidden if _FOR_AN_ENDING.fullmatch(rule.text)] or waived
            for rule in waived:
                what = f"git ignores all of the data, so the rule {rule.text} is not applied"
                report.warn(escaped(what), escaped(str(rule.file)))
            self.rules.waived.update(waived)
            self._left_out.clear()
        self._left_out.clear()
        for file in self.rules.unreadable:
            report.warn(_UNREADABLE, escaped(str(file)))


def warn_of_named(paths: Sequence[Path], report: DataReport) -> None:
    """Warns of named paths that git ignores, where the owner may not know all that they name.

    That is so for a folder, and for ignored files among others, as a shell's `*` gives them.
    """
    rules = IgnoreRules()
    ignored = [path for path in paths if rules.covers(path)]
    for path in ignored:
        if len(ignored) < len(paths) or os.path.isdir(path):
            report.warn(_NAMED, escaped(str(path)))


def _rank_as_data(files: Sequence[Path]) -> tuple[bool, int]:
    """Prefers files that are mostly tables, and then the larger ones."""
    num_bytes = sum(map(os.path.getsize, files))
    table_bytes = sum(os.path.getsize(file) for file in files if _has_ending(file, _ROW_ENDINGS))
    return 2 * table_bytes > num_bytes, num_bytes


def _may_hold_text(file: Path) -> bool:
    if file.suffix.lower() in _NO_DATA_ENDINGS:
        return False
    try:
        with file.open("rb") as stream:
            start = stream.read(512)
    except OSError:
        return True  # The reader reports it.
    return bool(start) and (b"\0" not in start or _has_ending(file, _DATA_ENDINGS))


def _has_ending(file: Path, endings: Collection[str]) -> bool:
    return any(ending.lower() in endings for ending in file.suffixes)

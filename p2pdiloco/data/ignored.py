"""Decides which of the files that git ignores are left out of the data, and tells the owner.

People ignore secrets and installed packages, but also the data itself, because it is large. So an
ignored file is left out, with two exceptions. What the owner names is read. And if no data would be
left in any of the paths, the rule that hides the data is waived, while all other rules still hold.
"""

import os
import re
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Sequence
from pathlib import Path

from p2pdiloco.data.records import DataReport
from p2pdiloco.display import escaped
from p2pdiloco.files.by_products import WORKBOOK, by_products
from p2pdiloco.files.exclusions import TABLE_ENDINGS
from p2pdiloco.files.gitignore import IgnoreRules, Rule

IGNORED = "ignored by git (.gitignore); name it in --data (data.paths) to train on it"

_NAMED = "git ignores this (.gitignore), but it is trained on because it is named"
_UNREADABLE = "these ignore rules cannot be read, so the files that they name are not left out"
_MOSTLY_IGNORED = (
    "git ignores most of what looks like data (.gitignore), so that is not trained on; to train on "
    "it, name its files in --data (data.paths)"
)

_OTHER_TEXT_WEIGHT = 0.01
"""What a byte counts in a file without a data ending. A build's output then weighs less than the
data, and a corpus of source code still weighs more than a JSON file of settings."""
_NEVER_DATA = re.compile(
    r"venv|node_modules|site-packages|.*\.env"
    r"|(.*[-_. ])?(secret|password|credential|api[-_]?key)s?(\.\w+)*",
    re.IGNORECASE,
)
"""The names of installed packages and of secrets, for whose sake no rule is waived."""
_MARKS_AN_ENVIRONMENT = ("pyvenv.cfg", "conda-meta")
_DATA_ENDINGS = TABLE_ENDINGS | {".xlsx", ".txt", ".md", ".tar", ".tgz", ".gz", ".xz", ".zst"}
_DATA_SET_ENDINGS = {".jsonl", ".ndjson", ".parquet", ".arrow"}
_NO_DATA_ENDINGS = {".toml", ".dvc", ".log", ".pdf"}
"""The endings of files that lie beside data, such as a run's spec, and that may begin like text."""
_FOR_AN_ENDING = re.compile(r"(\*\*/)?\*\.\w+")

Walk = Callable[[], Iterable[Path]]


class IgnoredFiles:
    """The filter of one walk through the data's folders."""

    def __init__(self, named: Collection[Path] = (), split: str = "train") -> None:
        self.rules = IgnoreRules()
        self._named = named
        self._split = split
        self._left_out: dict[Path, tuple[Rule, Walk]] = {}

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
        while True:  # Each turn waives a rule.
            kept, hidden = self._kept_and_hidden(list(walk()), is_image)
            candidates = self._waivable(kept, hidden)
            if not candidates:
                break
            waived = [max(candidates, key=lambda rule: _weight(hidden[rule]))]
            if is_image:  # One set of images often has several endings.
                waived = [r for r in candidates if _FOR_AN_ENDING.fullmatch(r.text)] or waived
            for rule in waived:
                what = f"git ignores all of the data, so the rule {rule.text} is not applied"
                report.warn(escaped(what), escaped(str(rule.file)))
            self.rules.waived.update(waived)
            self._left_out.clear()
        self._left_out.clear()
        lost = [file for files in hidden.values() for file in files]
        if _weight(lost) > _weight(kept):
            report.warn(_MOSTLY_IGNORED, escaped(str(max(lost, key=os.path.getsize))))
        for file in dict.fromkeys(self.rules.unreadable):
            report.warn(_UNREADABLE, escaped(str(file)))

    def _kept_and_hidden(
        self, found: list[Path], is_image: Callable[[str], bool] | None
    ) -> tuple[list[Path], dict[Rule, list[Path]]]:
        """Returns the data that a walk has found, and the data that each rule has hidden from it.

        Both are empty if nothing that is hidden could be data.
        """
        rule_of = self._hidden_files()
        for file in found:  # One path may name what another leaves out.
            rule_of.pop(file, None)
        if not rule_of:
            return [], {}
        if is_image:
            data = [file for file in (*found, *rule_of) if is_image(file.name)]
        else:
            data = self._text_data(found, rule_of)
        hidden = defaultdict[Rule, list[Path]](list)
        for file in data:
            if file in rule_of:
                hidden[rule_of[file]].append(file)
        return [file for file in data if file not in rule_of], hidden

    def _hidden_files(self) -> dict[Path, Rule]:
        """Maps the files that were left out to their rules, except for packages and secrets."""
        rule_of = {}
        for path, (rule, contents) in self._left_out.items():
            is_environment = any(os.path.exists(path / name) for name in _MARKS_AN_ENVIRONMENT)
            if is_environment or _NEVER_DATA.fullmatch(path.name):
                continue
            for file in contents():
                if not any(map(_NEVER_DATA.fullmatch, file.relative_to(path).parts)):
                    rule_of[file] = rule
        return rule_of

    def _text_data(self, found: list[Path], rule_of: dict[Path, Rule]) -> list[Path]:
        """Returns the found and hidden files that look like data, unlike logs and test splits."""
        texts = list(filter(_may_hold_text, found))
        files = texts + [f for f in rule_of if _has_data_ending(f) and _may_hold_text(f)]
        no_data = {
            file
            for file, (cause, place) in by_products(files, os.listdir, self._split).items()
            if not (cause == WORKBOOK or file in self._named or self.rules.leads_to_root(place))
        }
        if not texts:
            # A rule such as `local.yaml` is not waived even if there is nothing else.
            others = (f for f in rule_of if "*" in rule_of[f].text and not _has_data_ending(f))
            files += filter(_may_hold_text, others)
        return [file for file in files if file not in no_data]

    def _waivable(self, kept: list[Path], hidden: dict[Rule, list[Path]]) -> list[Rule]:
        """Returns the rules that may be waived, which is none if git leaves in some of the data.

        If the data so far is only read because it is named, its own rules are those of the data.
        The scripts that lie beside a data set are not data.
        """
        if not kept:
            return list(hidden)
        own = {self.rules.excluding(file) if file in self._named else None for file in kept}
        if None not in own:
            return [rule for rule in hidden if rule in own]
        return [rule for rule in hidden if _are_scripts_of(kept, _data_set(rule, hidden[rule]))]


def warn_of_named(paths: Sequence[Path], report: DataReport) -> None:
    """Warns of named paths that git ignores, where the owner may not know all that they name.

    That is so for a folder, and for ignored files among others, as a shell's `*` gives them.
    """
    rules = IgnoreRules()
    ignored = [path for path in paths if rules.covering(path)]
    for path in ignored:
        if len(ignored) < len(paths) or os.path.isdir(path):
            report.warn(_NAMED, escaped(str(path)))


def _data_set(rule: Rule, hidden: list[Path]) -> list[Path]:
    """Returns the tables that a rule hides, unless it singles one out, as `users.csv` does."""
    endings = TABLE_ENDINGS if "*" in rule.text else _DATA_SET_ENDINGS
    return [file for file in hidden if file.suffix.lower() in endings]


def _are_scripts_of(files: list[Path], tables: list[Path]) -> bool:
    """Returns whether the files are only some source code in the folders of larger tables."""
    folders = {table.parent for table in tables}
    if any(_has_data_ending(file) or file.parent not in folders for file in files):
        return False
    return sum(map(os.path.getsize, files)) < sum(map(os.path.getsize, tables))


def _weight(files: Iterable[Path]) -> float:
    """Returns the size of the files, in which those without a data ending count for little."""
    return sum(
        os.path.getsize(file) * (1 if _has_data_ending(file) else _OTHER_TEXT_WEIGHT)
        for file in files
    )


def _may_hold_text(file: Path) -> bool:
    if file.suffix.lower() in _NO_DATA_ENDINGS:
        return False
    try:
        with file.open("rb") as stream:
            start = stream.read(512)
    except OSError:
        return True  # The reader reports it.
    return bool(start) and (b"\0" not in start or _has_data_ending(file))


def _has_data_ending(file: Path) -> bool:
    return any(ending.lower() in _DATA_ENDINGS for ending in file.suffixes)

"""The names of a dataset's splits, as files, folders, sheets, keys of JSON and cells have them.

A split is known by its word in `SPLITS`. Data that names no split has the split None.
"""

import os
import re
from collections.abc import Collection, Mapping, Sequence
from functools import lru_cache
from pathlib import PurePath

from p2pdiloco.files.exclusions import IMAGE_ENDINGS, TABLE_ENDINGS

TRAIN = "train"

EVALUATION_SPLITS = ("validation", "val", "valid", "dev", "eval", "test", "holdout")
"""The splits that are not trained on. Of those that the data has, the first is held out."""

SPLITS = (TRAIN, *EVALUATION_SPLITS)

_SPELLINGS = {
    TRAIN: "train(ing)?(val)?",
    "validation": "validat(ion|e)",
    "dev": "dev(el)?",
    "eval": "eval(uation)?",
    "test": "((public|private) ?)?test(ing)?",
    "holdout": "h[eo]ld ?out",
}
_PATTERNS = {
    split: re.compile(
        rf"\b{_SPELLINGS.get(split, split)}( ?(data)?(sets?)?| ?(split|images|imgs|dir))\b"
    )
    for split in SPLITS
}
_WORD = re.compile("[A-Z]?[a-z]+|[A-Z]+(?![a-z])")
"""Matches one word of a name, also in CamelCase."""
_WITH_DIGITS = re.compile(r"(?<![^\W_])[^\W\d_]*+\d[^\W_]*")
"""Matches a word with a digit, such as a version or the hash in the name of a shard."""
_FILLERS = {"all", "data", "dataset", "main", "of", "part", "rows", "sheet"}
"""The words that say nothing about the subject of a file or sheet."""
_TABLE_ENDINGS = {*TABLE_ENDINGS, ".xlsx", ".xlsm"}
_ENDINGS = re.compile(r"(\.[A-Za-z]\w*){1,2}$")
_NO_ROWS = {*IMAGE_ENDINGS, ".toml", ".pdf"}


@lru_cache(1024)
def split_named(name: str) -> str | None:
    """Returns the split that the whole name stands for, as "Test", "dev_set" and "val2" do."""
    spellings = _spellings(name)
    return next((s for s in SPLITS if any(map(_PATTERNS[s].fullmatch, spellings))), None)


@lru_cache(1024)
def split_in(name: str) -> str | None:
    """Returns the split that a word of the name stands for, as in `gsm8k_test` or `myDevSet`."""
    spellings = _spellings(name)
    return next((s for s in SPLITS if any(map(_PATTERNS[s].search, spellings))), None)


def selected_splits(selection: str) -> frozenset[str]:
    """Returns the splits that a value of `data.split`, such as "train+test" or "all-dev", names."""
    first, *excepted = selection.split("-")
    if first == "all":
        return frozenset(SPLITS).difference(map(split_in, excepted))
    return frozenset(split_in(name) or TRAIN for name in selection.split("+") if name)


def preferred_first(splits: Collection[str | None]) -> list[str]:
    """Returns the evaluation splits among these, beginning with the one to hold out."""
    return [split for split in EVALUATION_SPLITS if split in splits]


def ambiguous_names(splits: Mapping[str, str | None]) -> list[str]:
    """Returns the names that have the word of an evaluation split, but may as well be topics.

    `splits` maps names that stand side by side, such as a workbook's sheets, to their splits. A
    name's *subject* is its words without those of splits and without fillers such as "data", so it
    may be "". A name is evidently a split if another is just train, or if only the split's word
    sets it apart: `gsm8k_test` from `gsm8k` or `gsm8k_train`, `test` from `data`. So
    `train_schedules` does not make `dev_tools` a split.
    """
    training = {_subject_of_split(name) for name, split in splits.items() if split == TRAIN}
    if "" in training:  # One name is just train.
        return []
    if training:  # Beside `gsm8k_train`, a plain `test` is a split too.
        training.add("")
    subjects = {_subject(name) for name, split in splits.items() if not split}
    if len(subjects) > 1:  # Beside `sales` and `data`, `dev` may be a third subject.
        subjects.discard("")
    subjects = subjects or {""}
    return [
        name
        for name, split in splits.items()
        if split and _subject_of_split(name) not in training and _subject(name) not in subjects
    ]


def ambiguous_files(splits: Mapping[str, str | None]) -> list[str]:
    """Returns the `ambiguous_names` among paths. Without a file called train, only tables count."""
    if not any(splits.values()):
        return []
    has_training = TRAIN in splits.values()
    paths = {f: os.path.abspath(f) for f in splits if has_training or _is_table(PurePath(f))}
    shared = os.path.commonpath([*map(os.path.dirname, paths.values())] or ["/"])
    names = {file: _ENDINGS.sub("", os.path.relpath(path, shared)) for file, path in paths.items()}
    ambiguous = set(ambiguous_names({name: splits[file] for file, name in names.items()}))
    return [file for file, name in names.items() if name in ambiguous]


def splits_of_files(files: Sequence[PurePath]) -> dict[PurePath, str]:
    """Returns the split of each file that its name or folder sets apart from the other files.

    The innermost name decides. No file has a split if that would leave nothing to train on. Prose
    such as "blood test.txt" is a split only beside one for training.
    """
    paths = {file: PurePath(os.path.abspath(file)) for file in files}
    shared = os.path.commonpath([path.parent for path in paths.values()]) if files else ""
    named = {file: _split_of_path(path.relative_to(shared)) for file, path in paths.items()}
    has_training = TRAIN in named.values()
    splits = {
        file: split for file, split in named.items() if split and (has_training or _is_table(file))
    }
    training = [file for file in files if splits.get(file) not in EVALUATION_SPLITS]
    if any(map(_is_table, splits)):  # Beside a table, pictures are only what its rows name.
        training = [file for file in training if file.suffix.lower() not in _NO_ROWS]
    return splits if training else {}


def without_evaluation_files(files: Sequence[PurePath]) -> list[PurePath]:
    """Returns the files that `splits_of_files` does not set aside."""
    splits = splits_of_files(files)
    return [file for file in files if splits.get(file) not in EVALUATION_SPLITS]


def _is_table(file: PurePath) -> bool:
    return not _TABLE_ENDINGS.isdisjoint(map(str.lower, file.suffixes))


def _split_of_path(path: PurePath) -> str | None:
    if path.suffix.lower() in IMAGE_ENDINGS:
        # A picture's own name is arbitrary, and its folder may be a class, such as "test tube".
        splits = [*map(split_in, path.parts[:-2]), split_named(path.parent.name)]
    else:
        splits = [split_in(name) for name in path.parts if not name.endswith(".py")]
    return next(filter(None, reversed(splits)), None)


def _subject(name: str) -> str:
    """Returns the words of a name without those of splits."""
    undivided, divided = _spellings(name)
    words = divided if name.isascii() else undivided  # Dividing drops the letters outside ASCII.
    for pattern in _PATTERNS.values():
        words = pattern.sub("", words)
    return " ".join(word for word in words.split() if word not in _FILLERS)


def _subject_of_split(path: str) -> str:
    """Returns the subject of the innermost name that has a split, without versions and hashes."""
    name = next(filter(split_in, reversed(path.split("/"))), path)
    return _subject(_WITH_DIGITS.sub("", name))


def _spellings(name: str) -> tuple[str, str]:
    """Returns the name's words in lower case, without and with a division at capital letters."""
    return " ".join(re.findall(r"[^\W\d_]+", name.lower())), " ".join(_WORD.findall(name)).lower()

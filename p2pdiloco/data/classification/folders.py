"""Finds images in class folders, with or without folders for the splits.

The usual layouts are `photos/cats/1.jpg`, where each folder is a class, and
`photos/train/cats/1.jpg` beside `photos/val/cats/2.jpg`. The training split is learnt, and one
other split is held out for evaluation. Folders that merely wrap another folder are skipped. `known`
holds the classes that the spec or the run already names.

The module also guesses from a `glance` at the first files whether data consists of images at all.
It decodes nothing. Memory grows only with the names in the largest folder.
"""

import glob
import os
import re
import unicodedata
from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import islice
from pathlib import Path

from p2pdiloco.data.ignored import PRIVATE, PrivateFiles, note_named
from p2pdiloco.data.paths import Search, glob_root, locate, shown, skipped_lines
from p2pdiloco.data.records import Change, DataReport, ImageRecord, ImageSource, Omission
from p2pdiloco.errors import UserError
from p2pdiloco.files import exclusions
from p2pdiloco.files import splits as split_names
from p2pdiloco.files.splits import TRAIN, preferred_first, split_in

LAYOUT = "one folder per class, such as photos/cats/1.jpg and photos/dogs/2.jpg"

GLANCE_FILES = 200
"""The number of files in each named folder from whose endings its content is guessed."""

IMAGES_SHARE_MIN = 0.6
"""The share of images above which files count as a set of images. It is more than half, so that
texts with one picture each do not count."""

WRAPPERS_MAX = 3
"""The most nested wrappers that are skipped. A wrapper is a folder that holds only one other
folder, as unpacking an archive often leaves."""

_UNLABELLED = ("pred", "predict", "prediction", "predictions", "unlabeled", "unlabelled")


@dataclass(frozen=True, slots=True)
class _ClassFolder:
    path: Path
    split: str

    @property
    def label(self) -> str:
        return class_name(Path(os.path.abspath(self.path)).name)


def folder_images(
    paths: Sequence[Path],
    report: DataReport,
    known: Collection[str],
    private: PrivateFiles | None = None,
) -> ImageSource:
    """Finds the images under `paths`, and their classes.

    Each path is a folder of classes, a folder of splits, a single class or a single split. A folder
    with the name of a `known` class is never taken for anything else.
    """
    search = Search(report, "train", private)
    folders = _FolderLayout(search, report, known).class_folders(paths)
    _require_clear_classes(folders, known)
    splits = {folder.split for folder in folders}
    held_out = next(iter(preferred_first(splits)), None)
    if TRAIN not in splits:
        held_out = None
        folders = [_ClassFolder(folder.path, "train") for folder in folders]
    used = [folder for folder in folders if folder.split in (TRAIN, held_out)]
    for unused in sorted({folder.path.parent for folder in set(folders) - set(used)}):
        report.skip(Omission(f"not needed, since the folder {held_out} is held out"), shown(unused))
    records = (
        ImageRecord(path, folder.label, shown(path), folder.split == held_out)
        for folder in used
        for path in search.below(folder.path, ())
    )
    return ImageSource(in_order({folder.label for folder in used}), records)


def expand(patterns: Sequence[str], base: Path) -> list[Path]:
    """Returns the files and folders that the patterns name. It does not look inside the folders."""
    paths = []
    for pattern in patterns:
        named = locate(pattern, base)
        if named:
            paths.append(named)
            continue
        found = _matches(pattern, base) or _matches(pattern, Path())
        if not found:
            raise UserError(
                f"{shown(pattern)}: no such file or folder in {base.absolute()} or the working "
                "directory; correct the path"
            )
        paths += found
    return paths


def sifted(
    patterns: Sequence[str], base: Path, report: DataReport
) -> tuple[list[Path], PrivateFiles]:
    """Returns the patterns' paths that are not private, and the filter for what is in them."""
    located = (locate(pattern, base) for pattern in patterns)
    named = {path for path in located if path}
    note_named(named, report)
    private = PrivateFiles(named)
    kept = []
    for pattern in patterns:
        paths = expand([pattern], base)
        start = base if _matches(pattern, base) else Path()
        root = locate(pattern, base) or glob_root(pattern, start)[0]
        private.add_root(root, partial(_first_images, paths, root, private))
        for path in paths:
            if private.covers(path, root):
                report.skip(PRIVATE, shown(path))
            else:
                kept.append(path)
    if not kept:
        raise UserError(f"{shown(', '.join(patterns))}: no path is left{skipped_lines(report)}")
    return kept, private


def glance(paths: Sequence[Path]) -> Counter[str]:
    """Counts the lower-case endings of the first visible files.

    Images count under the empty string.
    """
    search = Search(DataReport(), "train")
    files = (
        file
        for path in paths[:GLANCE_FILES]
        for file in islice(search.below(path, ()), GLANCE_FILES)
    )
    return Counter(map(_ending, files))


def has_metadata(path: Path) -> bool:
    """Returns whether a metadata table beside the images names their classes, as in `datasets`."""
    for folder in (path, path / "train"):
        _, has_folders = _content(folder)
        tables = (folder / "metadata.csv", folder / "metadata.jsonl")
        if not has_folders and any(table.is_file() for table in tables):
            return True
    return False


def look_like_images(patterns: Sequence[str], base: Path) -> bool:
    """Returns whether most of the first files are named like images.

    Returns False if there are no files.
    """
    try:
        endings = glance(expand(patterns, base))
    except UserError:
        return False
    num_images = endings[""]
    return num_images > IMAGES_SHARE_MIN * endings.total()


def is_named_like_image(name: str) -> bool:
    return os.path.splitext(name)[1].lower() in exclusions.IMAGE_ENDINGS


def split_named(name: str) -> str | None:
    """Returns the split that a word of the name stands for, as in seg_train or "Test Images"."""
    words = re.findall("[a-z]+", name.lower())
    return split_in(name) or next((word for word in words if word in _UNLABELLED), None)


def class_name(text: str) -> str:
    """Normalizes a name, since macOS spells accents in other code points than other systems."""
    if any("\ud800" <= character <= "\udfff" for character in text):
        raise UserError(f"the name of the class {shown(text)} is not UTF-8; rename it")
    return unicodedata.normalize("NFC", text)


def in_order(classes: Collection[str]) -> list[str]:
    """Sorts by name, or by value if all names are numbers."""
    if all(name.isascii() and name.isdigit() for name in classes):
        return sorted(classes, key=lambda name: (len(name.lstrip("0")), name.lstrip("0"), name))
    return sorted(classes)


class _FolderLayout:
    """Tells classes from splits. A class may be called `train`, so names alone do not decide."""

    def __init__(self, search: Search, report: DataReport, known: Collection[str]) -> None:
        self._search = search
        self._report = report
        self._known = known

    def class_folders(self, paths: Sequence[Path]) -> list[_ClassFolder]:
        """Returns the class folders among and below `paths`, each with its split.

        A named folder is itself a class if it has no subfolders. With subfolders, it is one only if
        it also holds images, and either is `known` or was named beside other folders.
        """
        folders = self._folders_among(paths)
        if self._are_splits(folders):
            return self._in_splits(folders)
        found = []
        for folder in folders:
            has_images, has_folders = _content(folder)
            is_class = not has_folders or (has_images and len(folders) > 1)
            if is_class or (has_images and _ClassFolder(folder, "").label in self._known):
                found.append(_ClassFolder(folder, "train"))
            else:
                found += self._in_root(folder)
        return found

    def _in_root(self, root: Path) -> list[_ClassFolder]:
        """Returns the class folders inside a folder of classes or of splits."""
        folders = self._unwrapped(root)
        if self._are_splits(folders):
            return self._in_splits(folders)
        return [_ClassFolder(folder, "train") for folder in folders]

    def _unwrapped(self, root: Path) -> list[Path]:
        """Returns the subfolders of `root`, after descending through any wrapper folders."""
        folders = self._subfolders(root)
        for _ in range(WRAPPERS_MAX):
            if len(folders) == 1 and self._holds_only_folders(folders[0]):
                folders = self._subfolders(folders[0])
        return folders

    def _are_splits(self, folders: Sequence[Path]) -> bool:
        """Returns whether sibling folders are splits, such as `train` and `val`, not classes.

        That takes a training split that holds class folders, and a second split. Two exact names
        are then enough. Names that only contain such a word need a class in common, or no other
        sibling. Raises UserError if all folders are named like splits, but the training split has
        no classes.
        """
        splits = [folder for folder in folders if split_named(folder.name)]
        training = next((f for f in splits if split_named(f.name) == TRAIN), None)
        if training is None or len(splits) < 2:
            return False
        is_known = class_name(training.name) in self._known
        classes = _inner_names(training)
        if not classes:
            if len(splits) == len(folders) and not is_known:
                raise UserError(f"{shown(training)} has no class folders; expected {LAYOUT}")
            return False
        if sum(map(_is_only_a_split, splits)) > 1:
            return True
        # Classes such as "toy train" and "test tube" have no subfolders in common.
        are_alike = any(classes & _inner_names(f) for f in splits if f != training)
        return not is_known and (are_alike or len(splits) == len(folders))

    def _in_splits(self, folders: Sequence[Path]) -> list[_ClassFolder]:
        """Returns the class folders inside the folders of the splits.

        If there is a folder `train`, a sibling such as `train_masks` does not count as a split.
        """
        found: list[_ClassFolder] = []
        names = {folder.name.lower() for folder in folders}
        for folder in folders:
            split = split_named(folder.name)
            other_names = names - {folder.name.lower()}
            if not split or split in _UNLABELLED or split in other_names:
                self._report.skip("a folder beside those of the splits", shown(folder))
                continue
            if split == TRAIN and any(each.split == TRAIN for each in found):
                self._report.note([Change("folders of training images are joined")], shown(folder))
            found += [_ClassFolder(each, split) for each in self._unwrapped(folder)]
        return found

    def _holds_only_folders(self, folder: Path) -> bool:
        if class_name(folder.name) in self._known:
            return False
        has_images, has_folders = _content(folder)
        return has_folders and not has_images

    def _subfolders(self, folder: Path) -> list[Path]:
        visible = []
        for name in self._search.names(folder, ()):
            if exclusions.is_hidden(name):
                self._report.skip(Omission(exclusions.HIDDEN), shown(folder / name))
            elif not self._search.leaves_out(folder / name):
                visible.append(folder / name)
        return self._folders_among(visible)

    def _folders_among(self, paths: Sequence[Path]) -> list[Path]:
        for path in paths:
            if not os.path.isdir(path):
                self._report.skip("a file that is in no class folder", shown(path))
        return [path for path in paths if os.path.isdir(path)]


def _first_images(paths: Sequence[Path], root: Path, private: PrivateFiles) -> Iterator[Path]:
    """Yields the first images and Parquet files in the paths that the filter leaves in."""
    search = Search(DataReport(), "train", private)
    kept = (path for path in paths if not private.covers(path, root))
    files = (file for path in kept for file in search.below(path, ()))
    return islice((file for file in files if _ending(file) in ("", ".parquet")), GLANCE_FILES)


def _is_only_a_split(folder: Path) -> bool:
    return bool(split_names.split_named(folder.name)) or folder.name.lower() in _UNLABELLED


def _ending(file: Path) -> str:
    """Returns the key under which `glance` counts a file. That is "." if it has no ending."""
    if is_named_like_image(file.name):
        return ""
    return file.suffix.lower() or "."


def _require_clear_classes(folders: Sequence[_ClassFolder], known: Collection[str]) -> None:
    """Raises UserError for a class folder that looks like a split, or like a folder of classes."""
    inner = {each: _inner_names(each.path) for each in folders if each.split == TRAIN}
    labels = {folder.label for folder in inner}
    counts = Counter(name for names in (labels, *inner.values()) for name in names)
    splits = set(map(split_named, labels))
    has_both_splits = bool(TRAIN in splits and preferred_first(splits))
    for folder, names in inner.items():
        if folder.label in known:
            continue
        # Names that recur in several folders suggest that those subfolders are the real classes.
        if sum(counts[name] > 1 for name in names) > 1:
            why = "the names of its subfolders also occur outside it"
        elif any(split_named(name) == TRAIN for name in names):
            why = "it holds a folder that is named like a split"
        elif split_named(folder.label) and (names or has_both_splits):
            why = "it is named like a split"
        else:
            continue
        raise UserError(
            f"{shown(folder.path)} may be no class, since {why}; name the folders that hold the "
            "classes in data.paths, or confirm the classes in data.classes"
        )


def _inner_names(folder: Path) -> set[str]:
    """Returns the first names of a folder's visible subfolders, looking through wrapper folders."""
    names: list[str] = []
    for _ in range(1 + WRAPPERS_MAX):
        try:
            with os.scandir(folder) as entries:
                found = [e.name for e in entries if e.is_dir() and not exclusions.is_hidden(e.name)]
        except OSError:
            break  # `Search` reports the folder that cannot be read.
        names = found or names
        if len(found) != 1:
            break
        folder /= found[0]
    return set(sorted(names)[:GLANCE_FILES])


def _content(folder: Path) -> tuple[bool, bool]:
    """Returns whether a folder directly holds visible images, and whether it holds folders."""
    has_images = False
    has_folders = False
    try:
        with os.scandir(folder) as entries:
            for entry in entries:
                if not exclusions.is_hidden(entry.name):
                    has_folders |= os.path.isdir(entry)
                    has_images |= is_named_like_image(entry.name)
    except OSError:
        pass  # `Search` reports the folder that cannot be read.
    return has_images, has_folders


def _matches(pattern: str, root: Path) -> list[Path]:
    names = glob.glob(os.path.expanduser(pattern), root_dir=root)
    return [root / name for name in sorted(names) if not exclusions.is_hidden(Path(name).name)]

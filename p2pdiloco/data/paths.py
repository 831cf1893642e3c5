"""Finds the files that a spec's paths, folders and glob patterns name."""

import os
from collections.abc import Iterator, Sequence
from contextlib import suppress
from fnmatch import fnmatchcase
from operator import attrgetter
from pathlib import Path, PurePath

from p2pdiloco.data.chat_exports import BESIDE_CONVERSATIONS, beside_conversations
from p2pdiloco.data.ignored import PRIVATE, PrivateFiles, note_named
from p2pdiloco.data.limits import FILES_MAX, TooManyError
from p2pdiloco.data.records import DataReport, Omission
from p2pdiloco.display import escaped
from p2pdiloco.errors import UserError
from p2pdiloco.files import exclusions
from p2pdiloco.files.by_products import MAY_BE_DATA, by_products
from p2pdiloco.files.splits import EVALUATION_SPLITS, TRAIN, split_named

FOLDER_DEPTH_MAX = 100
"""The most levels in a folder's path. This is well below what would exhaust the stack."""

_ANY_FILE = ((), ("**",))
"""The remaining parts of a glob that every file matches."""


def locate(name: str, base: Path) -> Path | None:
    """Returns the existing path `name`, relative to `base` or else the working directory, or
    None."""
    paths = (root / os.path.expanduser(name) for root in (base, Path()))
    return next((path for path in paths if name and os.path.exists(path)), None)


def find_files(
    patterns: Sequence[str],
    base: Path,
    report: DataReport,
    split: str = "train",
    *,
    sifts: bool = False,
) -> list[Path]:
    """Returns each matching file once, in the order of the patterns and then of the names.

    From a folder that `DatasetDict.save_to_disk` wrote, only `split` and the splits for evaluation
    are taken. With `sifts`, the models and logs that a folder or pattern includes are left out, and
    so are its private files: those that git ignores, and those named like secrets.
    """
    located = (locate(pattern, base) for pattern in patterns)
    named = {path for path in located if path}
    if sifts:
        note_named(named, report)
    found = (
        path
        for pattern in patterns
        for path in _expand(pattern, base, report, split, PrivateFiles(named) if sifts else None)
    )
    files: dict[tuple[int, int], Path] = {}
    for path in found:
        identity = _identity(path)
        if identity in files:
            report.skip(Omission("the same file a second time"), shown(path))
        else:
            files[identity] = path
    return list(files.values())


def without_private(names: Sequence[str], folder: Path, report: DataReport) -> list[str]:
    """Returns those of some files in a folder that are not private, and reports the others."""
    private = PrivateFiles()
    root = Path(os.path.abspath(folder))
    paths = {name: Path(os.path.abspath(name)) for name in names}

    def kept() -> dict[str, Path]:
        return {name: path for name, path in paths.items() if not private.covers(path, root)}

    private.add_root(root, lambda: kept().values())
    taken = kept()
    for name in names:
        if name not in taken:
            report.skip(PRIVATE, shown(name))
    return list(taken)


def glob_root(pattern: str, base: Path) -> tuple[Path, tuple[str, ...]]:
    """Splits a pattern into the folder at which it begins, and the components below that."""
    whole = base / os.path.expanduser(pattern)
    root = next(parent for parent in whole.parents if os.path.isdir(parent))
    return root, whole.relative_to(root).parts


def shown(path: PurePath | str) -> str:
    """Returns a path as messages name it, with control characters and stray bytes escaped."""
    return escaped(str(path))


def first_bytes(file: Path, size: int) -> bytes:
    """Returns the start of a regular file, or nothing if there is no such file to read."""
    with suppress(OSError):
        if file.is_file():
            with file.open("rb") as stream:
                return stream.read(size)
    return b""


def skipped_lines(report: DataReport) -> str:
    """Returns lines that list what was skipped, to append to an error that says no data is left."""
    return "".join(f"\n  {line}" for line in DataReport(skipped=report.skipped).lines())


def _expand(
    pattern: str, base: Path, report: DataReport, split: str, private: PrivateFiles | None
) -> list[Path]:
    """Returns the data files of one path, folder or glob pattern.

    Without the filter `private`, nothing is sifted out. Raises UserError if there are no files, or
    too many.
    """
    path = locate(pattern, base)
    if path is not None and not path.is_dir():
        cause = _why_unusable(path)
        if cause:
            raise UserError(f"{shown(path)}: {cause}; name another file")
        return [path]
    root, parts = (path, ()) if path else _start_of(pattern, base)

    def walk(notes: DataReport) -> list[Path]:
        below = Search(notes, split, private).all_below(root, parts)
        found = sorted(set(below)) if parts else below
        return _data_files_among(found, pattern, notes, sifts=private is not None)

    if private:
        private.add_root(root, lambda: walk(DataReport()))
    files = walk(report)
    if not files:
        raise _not_found(pattern, base, report)
    return files


def _start_of(pattern: str, base: Path) -> tuple[Path, tuple[str, ...]]:
    """Splits a pattern that matches relative to `base`, or else to the working directory."""
    if not _is_glob(pattern):
        raise _not_found(pattern, base, DataReport())
    root, parts = glob_root(pattern, base)
    if next(Search(DataReport(), "train").below(root, parts), None):
        return root, parts
    return glob_root(pattern, Path())


def _data_files_among(
    found: list[Path], pattern: str, report: DataReport, sifts: bool
) -> list[Path]:
    """Returns the files that are not metadata or, with `sifts`, by-products such as logs.

    The other files are noted in `report`.
    """
    metadata = exclusions.metadata_names(file.name for file in found)
    metadata.pop(Path(pattern).name, None)
    left_out: dict[PurePath, tuple[str, PurePath]] = {
        file: (Omission(metadata[file.name]), file) for file in found if file.name in metadata
    }
    for file in sorted(beside_conversations(found, first_bytes)):
        left_out[file] = (BESIDE_CONVERSATIONS, file)
    if sifts:
        remaining = [file for file in found if file not in left_out]
        left_out |= by_products(remaining, os.listdir)
    for cause, place in dict.fromkeys(left_out.values()):
        report.skip(cause, shown(place))
    for path, (cause, _) in left_out.items():
        if cause in MAY_BE_DATA:
            report.files.add_lost(cause, os.path.getsize(path))
    return [file for file in found if file not in left_out]


def _not_found(pattern: str, base: Path, report: DataReport) -> UserError:
    """Returns the error for a path that does not exist, or a folder or pattern without data."""
    folder = locate(pattern, base)
    if folder:
        return UserError(f"{shown(folder)}: the folder has no data files{skipped_lines(report)}")
    what = "no file matches" if _is_glob(pattern) else "no such file or folder"
    is_absolute = os.path.isabs(os.path.expanduser(pattern))
    where = "" if is_absolute else f" in {base.absolute()} or the working directory"
    advice = "write / in place of backslashes" if "\\" in pattern else "correct the path"
    return UserError(f"{shown(pattern)}: {what}{where}; {advice}{skipped_lines(report)}")


class Search:
    """One walk through folders. Unlike `glob`, it follows links without running in circles.

    In its methods, `parts` are the components of a glob that remain to be matched, such as ("**",
    "*.csv"). Of a dataset that `datasets` has saved, it takes `split` and those for evaluation.
    `private` filters out private files. Whatever is skipped is noted in `report`.
    """

    def __init__(self, report: DataReport, split: str, private: PrivateFiles | None = None) -> None:
        self._report = report
        self._split = split
        self._private = private
        self._left_out: set[Path] = set()
        self._visited: set[tuple[tuple[int, int], tuple[str, ...]]] = set()

    def glob(self, pattern: str, base: Path) -> list[Path]:
        """Returns the files that match, relative to `base` or else to the working directory."""
        return sorted(set(self.below(*_start_of(pattern, base)))) if _is_glob(pattern) else []

    def below(self, path: Path, parts: tuple[str, ...]) -> Iterator[Path]:
        """Yields the files below `path` that match the glob's `parts`, or all files without
        `parts`."""
        return filter(self._takes, self._files(path, parts))

    def all_below(self, path: Path, parts: tuple[str, ...]) -> list[Path]:
        """Is like `below`, but raises UserError for too many files before it looks at any."""
        files = []
        num_counted = 0
        for file in self._files(path, parts):
            files.append(file)
            if file.suffix.lower() not in exclusions.IMAGE_ENDINGS:
                num_counted += 1
            if num_counted > FILES_MAX:
                raise TooManyError(
                    f"{shown(path.joinpath(*parts))}: there are more than {FILES_MAX:,} files, not "
                    "counting pictures; join them, for example as the rows of JSON Lines"
                )
        return list(filter(self._takes, files))

    def _files(self, path: Path, parts: tuple[str, ...]) -> Iterator[Path]:
        """Yields the matching files from the lists of folders alone, without looking at them."""
        if os.path.isdir(path):
            yield from self._in_folder(path, parts)
        elif parts in _ANY_FILE:
            yield path

    def _in_folder(self, folder: Path, parts: tuple[str, ...]) -> Iterator[Path]:
        if parts in _ANY_FILE:
            parts = ()
        entries = self._entries(folder, parts)
        part = parts[0] if parts else "*"
        if part == "**" and entries:
            yield from self._in_folder(folder, parts[1:])
        remaining_parts = parts if part == "**" else parts[1:]
        has_splits = part in ("*", "**") and any(e.name == "dataset_dict.json" for e in entries)
        for entry in entries:
            name = entry.name
            if not fnmatchcase(name.lower(), part.lower()):
                continue
            path = folder / name
            if exclusions.is_hidden(name) and not part.startswith("."):
                self._report.skip(Omission(exclusions.HIDDEN), shown(path))
            elif has_splits and not self._reads_split(name):
                self._report.skip(Omission(f'not part of data.split "{self._split}"'), shown(path))
            elif _is_folder(entry):
                if not self.leaves_out(path):
                    yield from self._in_folder(path, remaining_parts)
            elif remaining_parts in _ANY_FILE:
                yield path

    def _takes(self, file: Path) -> bool:
        """Returns whether a file may be read, and reports why not."""
        if self.leaves_out(file):
            return False
        cause = _why_unusable(file) or _linked_into_peer(file)
        if cause:
            self._report.skip(cause, shown(file))
        return not cause

    def _reads_split(self, name: str) -> bool:
        """Returns whether this split of a saved dataset may be trained on or held out."""
        if self._split == name or self._split.partition("-")[0] == "all":
            return True
        return self._split == TRAIN and split_named(name) in EVALUATION_SPLITS

    def leaves_out(self, path: Path) -> bool:
        """Returns whether a path is left out as private, and reports it once."""
        if not (self._private and self._private.leaves_out(path)):
            return False
        if path not in self._left_out:
            self._left_out.add(path)
            self._report.skip(PRIVATE, shown(path))
        return True

    def names(self, folder: Path, parts: tuple[str, ...]) -> list[str]:
        """Returns the sorted names in a folder, or reports why it is skipped and returns none."""
        return [entry.name for entry in self._entries(folder, parts)]

    def _entries(self, folder: Path, parts: tuple[str, ...]) -> list[os.DirEntry[str]]:
        visit = (_identity(folder), parts)
        cause: str
        if visit in self._visited:
            cause = Omission("the same folder a second time")
        elif _is_peer_directory(folder):
            cause = exclusions.PEER_DIRECTORY
        elif len(folder.parts) > FOLDER_DEPTH_MAX:
            cause = f"a folder more than {FOLDER_DEPTH_MAX} levels deep"
        else:
            self._visited.add(visit)
            try:
                with os.scandir(folder) as entries:
                    return sorted(entries, key=attrgetter("name"))
            except OSError as error:
                cause = f"a folder that cannot be read ({error.strerror})"
        self._report.skip(cause, shown(folder))
        return []


def _why_unusable(path: Path) -> str | None:
    """Returns the reason why a file must not be read as data, or None."""
    is_link = os.path.islink(path)
    if os.path.isfile(path):
        target = path.resolve() if is_link else path
        return exclusions.private_name(path.name) or exclusions.private_name(target.name)
    if os.path.exists(path):
        return "a pipe, socket or device, not a regular file"
    return "a link to nothing" if is_link else "a file that cannot be reached"


def _linked_into_peer(path: Path) -> str | None:
    is_inside = path.is_symlink() and any(map(_is_peer_directory, path.resolve().parents))
    return f"a link into {exclusions.PEER_DIRECTORY}" if is_inside else None


def _is_peer_directory(folder: Path) -> bool:
    """Returns whether a folder is the directory of a p2pdiloco peer."""
    return any(os.path.exists(folder / name) for name in exclusions.PEER_FILES)


def _is_folder(entry: os.DirEntry[str]) -> bool:
    # For a faulty link, such as one in a loop, `is_dir` raises an error and `isdir` does not.
    return os.path.isdir(entry) if entry.is_symlink() else entry.is_dir()


def _is_glob(pattern: str) -> bool:
    return any(character in pattern for character in "*?[")


def _identity(path: Path) -> tuple[int, int]:
    status = path.stat()
    return status.st_dev, status.st_ino

"""Finds the files that a spec's paths, folders and glob patterns name."""

import os
from collections.abc import Iterator, Sequence
from fnmatch import fnmatchcase
from pathlib import Path, PurePath

from p2pdiloco.data.ignored import IGNORED, IgnoredFiles, warn_of_named
from p2pdiloco.data.records import DataReport
from p2pdiloco.display import escaped
from p2pdiloco.errors import UserError
from p2pdiloco.files import exclusions
from p2pdiloco.files.by_products import MAY_BE_DATA, by_products

FOLDER_DEPTH_MAX = 100
"""The most levels in a folder's path. This is well below what would exhaust the stack."""

_MOSTLY_LEFT_OUT = (
    "the files that are left out as logs, test data or workbooks are larger than all that is read; "
    "to train on them, name them in --data (data.paths)"
)
_ALL_IGNORED = (
    "nothing is read from this path, because git ignores its files (.gitignore); to train on them, "
    "name them in --data (data.paths)"
)
_UNFILTERED = (
    "the folder is read as a dataset, which may include what git ignores (.gitignore); move out "
    "what must not be trained on"
)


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

    From a folder that `DatasetDict.save_to_disk` wrote, only `split` is taken. With `sifts`, the
    models, logs and test splits that a folder or pattern includes are left out, and so are the
    files that git ignores.
    """
    located = (locate(pattern, base) for pattern in patterns)
    named = {path for path in located if path}
    ignored = IgnoredFiles(named, split) if sifts else None

    def walk(notes: DataReport) -> Iterator[Path]:
        for pattern in patterns:
            yield from _expand(pattern, base, notes, split, ignored)

    if ignored:
        warn_of_named(sorted(named), report)
        for folder in filter(os.path.isdir, named):
            ignored.rules.add_root(folder)
        ignored.keep_data(lambda: walk(DataReport()), report)
    files: dict[tuple[int, int], Path] = {}
    for path in walk(report):
        identity = _identity(path)
        if identity in files:
            report.skip("the same file a second time", shown(path))
        else:
            files[identity] = path
    if patterns and not files:
        raise _not_found(patterns[0], base, report)
    return list(files.values())


def warn_if_unfiltered(folder: Path, report: DataReport) -> None:
    """Warns of the ignored files in a folder whose files the library `datasets` chooses."""
    ignored = IgnoredFiles()
    ignored.rules.add_root(folder)
    notes = DataReport()
    list(Search(notes, "train", ignored).below(folder, ()))
    if IGNORED in notes.skipped:
        report.warnings[_UNFILTERED] = notes.skipped[IGNORED]


def shown(path: PurePath | str) -> str:
    """Returns a path as messages name it, with control characters and stray bytes escaped."""
    return escaped(str(path))


def skipped_lines(report: DataReport) -> str:
    """Returns lines that list what was skipped, to append to an error that says no data is left."""
    return "".join(f"\n  {line}" for line in DataReport(skipped=report.skipped).lines())


def _expand(
    pattern: str, base: Path, report: DataReport, split: str, ignored: IgnoredFiles | None
) -> list[Path]:
    """Returns the data files of one path, folder or glob pattern.

    Without the filter `ignored`, nothing is sifted out. Raises UserError if there are no files,
    unless the filter has left some out.
    """
    path = locate(pattern, base)
    if path is not None and not path.is_dir():
        cause = _why_unusable(path)
        if cause:
            raise UserError(f"{shown(path)}: {cause}; name another file")
        return [path]
    search = Search(report, split, ignored)
    found = list(search.below(path, ())) if path else search.glob(pattern, base)
    files = _data_files_among(found, pattern, report, split, sifts=ignored is not None)
    if not files:
        if not search.has_ignored:
            raise _not_found(pattern, base, report)
        report.warn(_ALL_IGNORED, shown(pattern))
    return files


def _data_files_among(
    found: list[Path], pattern: str, report: DataReport, split: str, sifts: bool
) -> list[Path]:
    """Returns the files that are not metadata or, with `sifts`, by-products such as logs.

    The other files are noted in `report`.
    """
    metadata = exclusions.metadata_names(file.name for file in found)
    metadata.pop(Path(pattern).name, None)
    left_out: dict[PurePath, tuple[str, PurePath]] = {
        file: (metadata[file.name], file) for file in found if file.name in metadata
    }
    if sifts:
        remaining = [file for file in found if file not in left_out]
        left_out |= by_products(remaining, os.listdir, split)
    for cause, place in dict.fromkeys(left_out.values()):
        report.skip(cause, shown(place))
    files = [file for file in found if file not in left_out]
    doubtful = [file for file, (cause, _) in left_out.items() if cause in MAY_BE_DATA]
    if files and doubtful and _total_bytes(doubtful) > _total_bytes(files):
        _, place_of_largest = left_out[max(doubtful, key=os.path.getsize)]
        report.warn(_MOSTLY_LEFT_OUT, shown(place_of_largest))
    return files


def _total_bytes(files: Sequence[PurePath]) -> int:
    return sum(os.path.getsize(file) for file in files)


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
    """One walk through folders. Unlike `glob`, it follows links without running in circles."""

    def __init__(self, report: DataReport, split: str, ignored: IgnoredFiles | None = None) -> None:
        self._report = report
        self._split = split
        self._ignored = ignored
        self.has_ignored = False
        """Whether the walk has left out anything because git ignores it."""
        self._visited: set[tuple[tuple[int, int], tuple[str, ...]]] = set()

    def glob(self, pattern: str, base: Path) -> list[Path]:
        """Returns the files that match, relative to `base` or else to the working directory."""
        if not _is_glob(pattern):
            return []
        for root in (base, Path()):
            whole = root / os.path.expanduser(pattern)
            start = next(parent for parent in whole.parents if os.path.isdir(parent))
            if self._ignored:
                self._ignored.rules.add_root(start)
            found = set(self.below(start, whole.relative_to(start).parts))
            if found or self.has_ignored:
                return sorted(found)
        return []

    def below(self, path: Path, parts: tuple[str, ...]) -> Iterator[Path]:
        """Yields the files below `path` that match the glob's `parts`, or all files without
        `parts`."""
        if parts == ("**",):
            parts = ()
        if os.path.isdir(path):
            yield from self._in_folder(path, parts)
        elif not parts:
            cause = _why_unusable(path) or _linked_into_peer(path)
            if cause:
                self._report.skip(cause, shown(path))
            else:
                yield path

    def _in_folder(self, folder: Path, parts: tuple[str, ...]) -> Iterator[Path]:
        names = self.names(folder, parts)
        part = parts[0] if parts else "*"
        if part == "**" and names:
            yield from self.below(folder, parts[1:])
        has_splits = part in ("*", "**") and "dataset_dict.json" in names
        for name in names:
            if not fnmatchcase(name.lower(), part.lower()):
                continue
            if exclusions.is_hidden(name) and not part.startswith("."):
                self._report.skip(exclusions.HIDDEN, shown(folder / name))
            elif has_splits and name != self._split:
                self._report.skip(f'not part of data.split "{self._split}"', shown(folder / name))
            else:
                remaining_parts = parts if part == "**" else parts[1:]
                if not self.ignores(folder / name, remaining_parts):
                    yield from self.below(folder / name, remaining_parts)

    def ignores(self, path: Path, parts: tuple[str, ...] = ()) -> bool:
        """Returns whether a path that could match is left out because git ignores it."""
        if self._ignored is None or (parts and parts != ("**",) and not os.path.isdir(path)):
            return False
        is_ignored = self._ignored.leaves_out(
            path, self._report, lambda: Search(DataReport(), self._split).below(path, parts)
        )
        self.has_ignored |= is_ignored
        return is_ignored

    def names(self, folder: Path, parts: tuple[str, ...]) -> list[str]:
        """Returns the sorted names in a folder, or reports why it is skipped and returns none."""
        visit = (_identity(folder), parts)
        if visit in self._visited:
            cause = "the same folder a second time"
        elif _is_peer_directory(folder):
            cause = exclusions.PEER_DIRECTORY
        elif len(folder.parts) > FOLDER_DEPTH_MAX:
            cause = f"a folder more than {FOLDER_DEPTH_MAX} levels deep"
        else:
            self._visited.add(visit)
            try:
                return sorted(os.listdir(folder))
            except OSError as error:
                cause = f"a folder that cannot be read ({error.strerror})"
        self._report.skip(cause, shown(folder))
        return []


def _why_unusable(path: Path) -> str | None:
    """Returns the reason why a file must not be read as data, or None."""
    if not os.path.exists(path):
        return "a link to nothing" if os.path.islink(path) else "a file that cannot be reached"
    if not path.is_file():
        return "a pipe, socket or device, not a regular file"
    return exclusions.private_name(path.name) or exclusions.private_name(path.resolve().name)


def _linked_into_peer(path: Path) -> str | None:
    is_inside = path.is_symlink() and any(map(_is_peer_directory, path.resolve().parents))
    return f"a link into {exclusions.PEER_DIRECTORY}" if is_inside else None


def _is_peer_directory(folder: Path) -> bool:
    """Returns whether a folder is the directory of a p2pdiloco peer."""
    return any(os.path.exists(folder / name) for name in exclusions.PEER_FILES)


def _is_glob(pattern: str) -> bool:
    return any(character in pattern for character in "*?[")


def _identity(path: Path) -> tuple[int, int]:
    status = path.stat()
    return status.st_dev, status.st_ino

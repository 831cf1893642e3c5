"""Lists the files of a spec's data with their sizes, and refuses data that is too large.

No content is read here, so a dataset of any size takes only as long as listing its files.
"""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Literal

from p2pdiloco.data.formats.excerpts import Quota
from p2pdiloco.data.formats.reservoir import evenly_spaced
from p2pdiloco.data.hub import (
    dataset_files,
    evaluation_files,
    is_selection,
    local_files,
    remote_size,
)
from p2pdiloco.data.paths import find_files, locate, shown, without_private
from p2pdiloco.data.records import DataReport
from p2pdiloco.data.row_splits import require_clear_files
from p2pdiloco.errors import UserError
from p2pdiloco.files.splits import EVALUATION_SPLITS, TRAIN, selected_splits, splits_of_files
from p2pdiloco.spec import DataSpec
from p2pdiloco.spec.data import TOKENS_MAX

PACKED_ENDINGS = (".gz", ".gzip", ".bz2", ".xz", ".zst", ".zstd")

BYTES_PER_TOKEN = 4
"""The bytes per token of English text, with the usual tokenizers."""

PACKED_RATIO = 2
"""The least factor by which text is compressed, also in Parquet."""

LARGE_FILE_BYTES = 1 << 20
LARGE_FILES_MAX = 128
SMALL_FILES_MAX = 256
"""The most files above and below that size that a sample opens, which takes a few seconds."""

EQUAL_SHARE = 0.25
"""The part of a sample that is divided equally among the files."""


@dataclass(frozen=True, slots=True)
class Source:
    """A file, or rows that come without one: the built-in text, or a slice of a split."""

    kind: Literal["file", "hub", "slice", "kjv"]
    name: str
    """A path, a URL with its revision, or a dataset's name."""
    num_bytes: int = 0
    stamp: int | str = 0
    """A value that changes with the content, for sources whose name stays the same."""
    is_named: bool = True
    """False if the file was found by a folder or pattern. It is then skipped if it holds no
    data."""
    quota: Quota | None = field(default=None, kw_only=True, repr=False)
    """If only a sample of the data is read: this file's share of that sample."""
    split: str | None = field(default=None, kw_only=True)
    """The split to which the file belongs. With None, it is part of whichever split is read."""


def list_sources(data: DataSpec, base: Path, report: DataReport) -> list[Source]:
    """Returns the sources of `data.split` in the order of reading.

    Relative paths begin at `base`.
    """
    return training_sources(_all_sources(data, base, report), data, base, report)


def training_sources(
    sources: Sequence[Source], data: DataSpec, base: Path, report: DataReport
) -> list[Source]:
    """Returns the sources of `data.split`. Raises UserError if a file's name leaves a doubt."""
    splits = {source.name: source.split for source in sources}
    if data.eval_paths and any(splits.values()):
        with suppress(UserError):  # `Validation` reports the faults of these files.
            named = file_sources(data.eval_paths, base, DataReport(), TRAIN)
            held_out = {Path(source.name).resolve() for source in named}
            splits = {name: splits[name] for name in splits if Path(name).resolve() not in held_out}
    require_clear_files(data, splits)
    return of_split(sources, data.split, report)


def of_split(sources: Sequence[Source], selection: str, report: DataReport) -> list[Source]:
    """Returns the sources that may have rows of the selected splits, and reports the others."""
    kept = []
    for source in sources:
        if source.split in EVALUATION_SPLITS and source.split not in selected_splits(selection):
            report.note_split(source.split, shown(source.name))
        else:
            kept.append(source)
    return kept


def evaluation_sources(data: DataSpec, base: Path) -> list[Source]:
    """Returns the files that their names, or their dataset, assign to an evaluation split."""
    name = data.dataset
    if data.source == "kjv" or (name and is_selection(data.split)):
        return []
    if name and locate(name, base) is None:
        files = evaluation_files(name, data)
        return [Source("hub", url, remote_size(url), split=split) for url, split in files.items()]
    sources = file_sources([name] if name else data.paths, base, DataReport(), data.split)
    return [source for source in sources if source.split in EVALUATION_SPLITS]


def _all_sources(data: DataSpec, base: Path, report: DataReport) -> list[Source]:
    if data.source == "kjv":
        return [Source("kjv", "the King James Bible")]
    name = data.dataset
    if name is None:
        return file_sources(data.paths, base, report, data.split)
    path = locate(name, base)
    if path is None and name.startswith(("/", ".", "~")):
        raise UserError(f"data.dataset: {shown(name)}: no such folder; correct the path")
    if is_selection(data.split):
        if path:
            local_files(path, data, report)  # This reports the private files.
        return [_slice_source(name, path, data)]
    if path is None:
        return [Source("hub", url, remote_size(url)) for url in dataset_files(name, data)]
    is_saved = any((path / file).exists() for file in ("state.json", "dataset_dict.json"))
    if is_saved or not path.is_dir():
        return file_sources([name], base, report, data.split)
    names = dataset_files(str(path.absolute()), data)
    return file_sources(without_private(names, path, report), base, report, data.split)


def file_sources(
    patterns: Sequence[str], base: Path, report: DataReport, split: str
) -> list[Source]:
    """Returns the files that paths, folders and glob patterns name, each with its split."""
    named = {locate(pattern, base) for pattern in patterns}
    try:
        paths = find_files(patterns, base, report, split, sifts=True)
        statuses = {path: path.stat() for path in paths}
    except OSError as error:
        raise unreadable(error.filename or ", ".join(patterns), error) from error
    splits = splits_of_files(paths)
    return [
        Source(
            "file", str(path), stat.st_size, stat.st_mtime_ns, path in named, split=splits.get(path)
        )
        for path, stat in statuses.items()
    ]


def as_sample(sources: Sequence[Source]) -> list[Source]:
    """Returns the sources with their shares of a sample. Of very many, it takes some of all sizes.

    Most of the sample is divided by size, and the rest equally, so that small files show too.
    """
    by_size = sorted(sources, key=lambda source: -source.num_bytes)
    num_large = sum(source.num_bytes > LARGE_FILE_BYTES for source in sources)
    taken = [by_size[index] for index in evenly_spaced(num_large, LARGE_FILES_MAX)]
    small = by_size[num_large:]
    taken += [small[index] for index in evenly_spaced(len(small), SMALL_FILES_MAX)]
    share_per_byte = (1 - EQUAL_SHARE) / max(1, sum(source.num_bytes for source in taken))
    return [
        replace(source, quota=Quota(EQUAL_SHARE / len(taken) + share_per_byte * source.num_bytes))
        for source in taken
    ]


def require_within_limit(sources: Sequence[Source], data: DataSpec, *, are_bytes: bool) -> None:
    """Raises UserError if the file sizes suggest more tokens than a run can have.

    `are_bytes` says that each byte is one token, as with the byte tokenizer.
    """
    bytes_per_token = 1 if are_bytes else BYTES_PER_TOKEN
    num_tokens = _text_bytes(sources) // bytes_per_token
    if data.max_tokens is None and num_tokens > TOKENS_MAX:
        raise UserError(
            f"the data's {_formatted_size(sources)} hold about {num_tokens / 1e9:,.0f} billion "
            f"tokens, and a run has room for {TOKENS_MAX / 1e9:.0f} billion; take their start with "
            "data.max_tokens, for example max_tokens = 1_000_000_000"
        )


def unreadable(name: str, error: OSError) -> UserError:
    return UserError(f"{shown(name)}: cannot be read: {error.strerror}")


def _slice_source(name: str, path: Path | None, data: DataSpec) -> Source:
    """Returns the source for a slice of a split, and refuses one that would download too much.

    `datasets` fetches and parses every split before it slices one, whatever `max_tokens` is.
    """
    if path:
        files = file_sources([str(path.absolute())], Path(), DataReport(), data.split)
        return Source("slice", str(path), stamp=max(file.stamp for file in files))
    urls = [url for url in dataset_files(name, data) if url.startswith("hf://")]
    files = [Source("hub", url, remote_size(url)) for url in urls]
    if data.max_tokens or _text_bytes(files) > BYTES_PER_TOKEN * TOKENS_MAX:
        raise UserError(
            f'data.split "{data.split}" would download all of {name}, {_formatted_size(files)}; '
            'name a whole split, such as "train", and take its start with data.max_tokens'
        )
    return Source("slice", name, stamp="".join(urls[:1]))


def _text_bytes(sources: Sequence[Source]) -> int:
    """Estimates the size of the sources after decompression."""
    packed = (*PACKED_ENDINGS, ".parquet", ".zip", ".tgz")
    total = 0
    for source in sources:
        ratio = PACKED_RATIO if source.name.endswith(packed) else 1
        total += ratio * source.num_bytes
    return total


def _formatted_size(sources: Sequence[Source]) -> str:
    return f"{sum(source.num_bytes for source in sources) / 1e9:,.1f} GB"

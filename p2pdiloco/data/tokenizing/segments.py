"""Saves examples as they are made, so that tokenizing can resume after an interruption.

A segment is one file. It holds the examples of a few million characters, the position in the data
after them, and the report up to there. Its name begins with a digest of everything that the
examples depend on.
"""

import os
import shutil
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import count, pairwise
from pathlib import Path
from zipfile import BadZipFile

import numpy as np
import numpy.typing as npt
from pydantic import TypeAdapter

from p2pdiloco.data.records import ChatPiece, DataReport, Example, Fork
from p2pdiloco.data.sharding.row_formats import Continued


@dataclass(frozen=True, slots=True)
class Position:
    """A place in the data: after `num_pieces` rows or chunks of the source with index `source`."""

    source: int = 0
    num_pieces: int = 0


_STATE = TypeAdapter(tuple[Position, DataReport])


class SegmentLog:
    """The segments of one preparation in `folder`, which holds nothing else."""

    def __init__(self, folder: Path, key: str) -> None:
        self._folder = folder
        self._key = key
        self._num_segments = 0

    def read(self) -> Iterator[tuple[Position, DataReport, list[Example]]]:
        """Yields the saved segments until one is missing or damaged.

        If there is no first segment for this key, the folder is removed with any stale segments.
        """
        if not self._path(0).exists():
            shutil.rmtree(self._folder, ignore_errors=True)
        with suppress(OSError, ValueError, KeyError, EOFError, BadZipFile):
            for index in count():
                segment = _load(self._path(index))
                self._num_segments = index + 1
                yield segment

    def append(self, position: Position, report: DataReport, examples: Sequence[Example]) -> None:
        """Saves the next segment. If it cannot be written, `report` gets a warning."""
        path = self._path(self._num_segments)
        self._num_segments += 1
        tokens = np.concatenate([np.empty(0, np.int64), *(each.tokens for each in examples)])
        targets = np.concatenate([np.empty(0, np.bool_), *(each.is_target for each in examples)])
        pieces = [each for each in examples if isinstance(each, ChatPiece)]
        openings = [tokens[:0] if each.opening is None else each.opening for each in pieces]
        state = _STATE.dump_json((position, report))
        try:
            self._folder.mkdir(parents=True, exist_ok=True)
            with path.with_suffix(".tmp").open("wb") as file:
                np.savez(
                    file,
                    state=np.frombuffer(state, np.uint8),
                    tokens=tokens.astype(np.min_scalar_type(tokens.max(initial=0))),
                    targets=np.packbits(targets),
                    lengths=np.array([len(each.tokens) for each in examples], np.uint32),
                    continued=np.array([isinstance(each, Continued) for each in examples]),
                    is_piece=np.array([isinstance(each, ChatPiece) for each in examples]),
                    openings=np.concatenate([tokens[:0], *openings]).astype(np.uint32),
                    keys=np.frombuffer(b"".join(each.group_keys for each in examples), np.uint8),
                    key_lengths=np.array([len(each.group_keys) for each in examples], np.uint32),
                    opening_lengths=np.array([len(each) for each in openings], np.uint32),
                    forks=np.array([fork for each in examples for fork in each.forks], np.uint32),
                    fork_counts=np.array([len(each.forks) for each in examples], np.uint32),
                )
            os.replace(file.name, path)  # The zip's checksums reveal damage from a power cut.
        except OSError as error:
            what = (
                f"the tokenized data cannot be saved ({error.strerror}), so it has to be tokenized "
                "again after an interruption"
            )
            report.warn(what, str(self._folder))

    def _path(self, index: int) -> Path:
        return self._folder / f"{self._key}-{index:06d}.npz"


def _load(path: Path) -> tuple[Position, DataReport, list[Example]]:
    with path.open("rb") as file, np.load(file, allow_pickle=False) as saved:
        position, report = _STATE.validate_json(saved["state"].tobytes())
        tokens = saved["tokens"].astype(np.int64)
        targets = np.unpackbits(saved["targets"], count=len(tokens)).astype(np.bool_)
        spans = _spans(saved["lengths"])
        kinds = [Continued if goes_on else Example for goes_on in saved["continued"]]
        piece_indexes = np.flatnonzero(saved["is_piece"]).tolist()
        openings = saved["openings"].astype(np.int64)
        opening_spans = _spans(saved["opening_lengths"])
        keys = saved["keys"].tobytes()
        key_spans = _spans(saved["key_lengths"])
        forks = tuple(Fork(*each) for each in saved["forks"].tolist())
        fork_spans = _spans(saved["fork_counts"])
    examples = [
        kind(tokens[start:end], targets[start:end])
        for kind, (start, end) in zip(kinds, spans, strict=True)
    ]
    for index, (start, end) in zip(piece_indexes, opening_spans, strict=True):
        opening = openings[start:end] if end > start else None
        examples[index] = ChatPiece(examples[index].tokens, examples[index].is_target, opening)
    for index, (start, end) in enumerate(key_spans):
        if end > start:
            examples[index] = replace(examples[index], group_keys=keys[start:end])
    for index, (start, end) in enumerate(fork_spans):
        if end > start:
            examples[index] = replace(examples[index], forks=forks[start:end])
    return position, report, examples


def _spans(lengths: npt.NDArray[np.uint32]) -> Iterator[tuple[int, int]]:
    return pairwise([0, *np.cumsum(lengths).tolist()])

"""Reads and writes the files that accompany a task's code. The owner writes them for members.

    task/contents.json                 what the code offers
    task/training.jsonl, .index        the rows, and where each begins
    task/held-out.jsonl, .index        the rows that training never draws, if there are any

Members thus parse no table formats, and agree on the tools' schemas whatever their libraries.
"""

import json
import struct
from collections.abc import Iterable
from contextlib import ExitStack, closing
from hashlib import blake2b
from itertools import islice
from pathlib import Path

from pydantic import JsonValue

from p2pdiloco.data.records import MODEL_PROMPT, MODEL_TOOLS, PromptRow
from p2pdiloco.errors import UserError
from p2pdiloco_daemon.training.code_facts import Contents

CONTENTS_FILE = "contents.json"
TRAINING = "training"
HELD_OUT = "held-out"

HELD_OUT_ONE_IN = 10
HELD_OUT_MAX = 1000
"""The most distinct held-out tasks. They give the mean of rewards in [0, 1] to within 0.016."""

_OFFSET = struct.Struct("<Q")


def reward_names(folder: Path) -> list[str]:
    """Returns a distinct name for each of an episode's scores; none for a task without code."""
    try:
        names = Contents.model_validate_json((folder / CONTENTS_FILE).read_bytes()).rewards
    except OSError, ValueError:  # the task itself reports a damaged file
        return []
    return [f"{name} {i + 1}" if names.count(name) > 1 else name for i, name in enumerate(names)]


def read_row(folder: Path, part: str, index: int) -> PromptRow:
    """Reads one row. Raises OSError or ValueError if the files are damaged."""
    with (folder / f"{part}.index").open("rb") as offsets:
        offsets.seek(index * _OFFSET.size)
        offset = int.from_bytes(offsets.read(_OFFSET.size), "little")
    with (folder / f"{part}.jsonl").open("rb") as rows:
        rows.seek(offset)
        return dict(json.loads(rows.readline()))


def model_prompt(row: PromptRow) -> JsonValue:
    """Returns what a stored row asks the model."""
    return row.get(MODEL_PROMPT, row.get("prompt"))


def columns_of(row: PromptRow) -> PromptRow:
    """Returns the part of a stored row that the task's code gets."""
    return {name: cell for name, cell in row.items() if name not in (MODEL_PROMPT, MODEL_TOOLS)}


def write_rows(
    rows: Iterable[PromptRow], folder: Path, contents: Contents, test_rows: Iterable[PromptRow] = ()
) -> Contents:
    """Writes the rows, and returns `contents` with their columns and counts.

    Up to `HELD_OUT_MAX` of the `test_rows` are held out. If there are none, about a tenth of `rows`
    is held out instead. A task is never in both the training and the held-out part. Without an
    environment, the prompt identifies a task. With one, the whole row does.
    """

    def key_of(row: PromptRow) -> int:
        task = row if contents.has_environment else model_prompt(row)
        text = json.dumps(task, sort_keys=True).encode()
        return int.from_bytes(blake2b(text, digest_size=8).digest(), "little")

    columns: dict[str, None] = {}
    split = _Split()
    test_keys = set()
    with ExitStack() as stack:
        training, held_out = (
            stack.enter_context(closing(_Writer(folder, part))) for part in (TRAINING, HELD_OUT)
        )
        for row in islice(test_rows, HELD_OUT_MAX):
            columns |= dict.fromkeys(columns_of(row))
            test_keys.add(key_of(row))
            held_out.add(row)
        for row in rows:
            columns |= dict.fromkeys(columns_of(row))
            key = key_of(row)
            if not test_keys and split.holds_out(key):
                held_out.add(row)
            elif key not in test_keys:
                training.add(row)
    if test_keys and not training.num_rows:
        raise UserError(
            "rl.prompts: each prompt is also among the test rows; add others to train on"
        )
    counts = {"num_training_rows": training.num_rows, "num_held_out_rows": held_out.num_rows}
    return contents.model_copy(update={"columns": list(columns), **counts})


class _Split:
    """Decides which tasks are held out. The first never is, so that training has a task."""

    def __init__(self) -> None:
        self._first: int | None = None
        self._held: set[int] = set()

    def holds_out(self, key: int) -> bool:
        if self._first is None:
            self._first = key
        if key != self._first and key % HELD_OUT_ONE_IN == 0 and len(self._held) < HELD_OUT_MAX:
            self._held.add(key)
        return key in self._held


class _Writer:
    """Writes rows and their index. It leaves no empty files, which a manifest cannot list."""

    def __init__(self, folder: Path, part: str) -> None:
        self.num_rows = 0
        self._rows = (folder / f"{part}.jsonl").open("wb")
        self._offsets = (folder / f"{part}.index").open("wb")

    def add(self, row: PromptRow) -> None:
        self._offsets.write(_OFFSET.pack(self._rows.tell()))
        self._rows.write(json.dumps(row, ensure_ascii=False).encode() + b"\n")
        self.num_rows += 1

    def close(self) -> None:
        for file in (self._rows, self._offsets):
            file.close()
            if not self.num_rows:
                Path(file.name).unlink()

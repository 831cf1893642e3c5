"""Reads the data of a spec as documents and conversations."""

import json
from collections.abc import Iterator
from pathlib import Path

from p2pdiloco.data.paths import find_files
from p2pdiloco.data.records import Conversation, DataReport, Document, Progress, Record
from p2pdiloco.spec import DataSpec


def read_records(
    data: DataSpec, base: Path, report: DataReport, progress: Progress | None = None
) -> Iterator[Record]:
    """Yields the records lazily, in file order."""
    if data.source == "kjv":
        from p2pdiloco.learn.text import _read_king_james

        yield Document(_read_king_james().decode(), "the King James Bible")
    for path in find_files(data.paths, base, report):
        if path.suffix != ".jsonl":
            yield Document(path.read_text(), str(path))
            continue
        for number, row in enumerate(map(json.loads, path.read_bytes().splitlines()), 1):
            origin = f"{path}, line {number}"
            if "text" in row:
                yield Document(row["text"], origin)
                continue
            messages = row.get("messages") or [
                {"role": "user", "content": row.get("question") or row["prompt"]},
                {"role": "assistant", "content": row.get("answer") or row["completion"]},
            ]
            yield Conversation(messages, origin, row.get("tools"))

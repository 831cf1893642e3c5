"""Reads and writes the small files in which a member keeps its scores on its own data."""

import asyncio
from contextlib import suppress
from pathlib import Path
from typing import TypeVar

from pydantic import BaseModel, ValidationError

from p2pdiloco_daemon.storage.files import logging_store_errors, write_whole

_M = TypeVar("_M", bound=BaseModel)


async def read_scores(path: Path, kind: type[_M]) -> _M | None:
    """Returns the file's content, or None if it is missing or damaged."""
    with suppress(OSError, ValidationError):
        return kind.model_validate_json(await asyncio.to_thread(path.read_bytes))
    return None


async def store_scores(path: Path, scores: BaseModel) -> None:
    """Replaces the file, or logs why that has failed."""
    body = scores.model_dump_json().encode()
    with logging_store_errors():
        await asyncio.to_thread(write_whole, path, body, ())

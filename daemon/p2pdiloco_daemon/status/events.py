"""Turns a node's status into the events of `--json`; see `system/terminal.py`."""

import asyncio
from collections.abc import Callable, Mapping
from pathlib import Path

from p2pdiloco_daemon.status.view import JsonObject, Status
from p2pdiloco_daemon.system.terminal import is_printing_events, print_event

POLL_S = 2.0
"""A night then has at most 15,000 events of progress."""


def _progress_of(status: Status) -> JsonObject:
    """Returns the fields of a `progress` event, by their names in the status's JSON."""
    document = status.to_json()
    completion = document["completion"] or {}
    evaluation = document["overview"]["evaluation"] if document["overview"] else {}
    return {
        **{name: document[name] for name in ("state", "sentence", "remaining")},
        **{
            name: completion.get(name)
            for name in ("tokens_merged", "end_tokens", "percent", "left_s")
        },
        "held_out_loss": evaluation.get("loss"),
        "held_out_reward": evaluation.get("reward"),
    }


def print_result(status: Status, paths: Mapping[str, Path]) -> None:
    """Prints the `result` event of a finished node, with the folders that it has exported."""
    if not is_printing_events():
        return
    document = status.to_json()
    print_event(
        "result",
        run={"id": status.run.id, "name": status.run.name},
        is_final=bool(status.completion and status.completion.is_final),
        result=document["result"],
        results=document["results"],
        directory=status.directory,
        paths={name: str(path.absolute()) for name, path in paths.items()},
    )


async def print_progress(read_status: Callable[[], Status]) -> None:
    """Prints each change of the progress, until cancelled. It returns if no events are wanted."""
    printed = None
    while is_printing_events():
        progress = _progress_of(read_status())
        if progress != printed:
            print_event("progress", **progress)
            printed = progress
        await asyncio.sleep(POLL_S)

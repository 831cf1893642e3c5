"""Decides what `remove` deletes of a run, what it keeps, and whether a model would be lost."""

import asyncio
import os
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Self

from rich.filesize import decimal

from p2pdiloco.display import printable
from p2pdiloco.errors import P2PDilocoError, hf_command
from p2pdiloco.spec.files import base_files
from p2pdiloco_daemon.storage.exports import (
    Export,
    export_command,
    exports_of,
    known_exports,
    shown_path,
)
from p2pdiloco_daemon.storage.followed_runs import FollowedRuns
from p2pdiloco_daemon.storage.layout import is_undelivered
from p2pdiloco_daemon.storage.local_runs import LocalRun, local_peers
from p2pdiloco_daemon.storage.ownership import files_in, own_bytes, run_paths
from p2pdiloco_daemon.storage.removal import linked_files
from p2pdiloco_daemon.storage.replay import saved_heads
from p2pdiloco_daemon.storage.succession import earlier_folders
from p2pdiloco_daemon.workflows.export import ollama
from p2pdiloco_daemon.workflows.export.freshness import (
    newest_peer,
    result_merges,
    saved_progress,
    signed_spec_of,
)

_PARTS = {
    "base": "its copy of the base model",
    "data": "its copy of the data",
    "states": "the trained weights, their earlier states and the optimizer's",
    "rest": "the tokenizer, curves, logs and notes",
}
_STATES = ("fragments", "genesis", "inner.safetensors", "kept", "best.model")


@dataclass(frozen=True, slots=True)
class RemovalPlan:
    run: LocalRun
    exports: list[Export]
    """The run's exports that are there now."""
    spared: frozenset[Path]
    """What stays even within the run's folders: exports, and files that other runs link to."""

    @classmethod
    def of(cls, run: LocalRun) -> Self:
        """Makes the plan for a run, which the caller has locked."""
        known = known_exports(*(peer.directory for peer in run.peers))
        folders = filter(None, (each.folder for each in known))
        spared = frozenset({*linked_files(_other_directories(run)), *folders})
        return cls(run, _confirmed_by_ollama(exports_of(run, known)), spared)

    def sizes(self, directory: Path) -> dict[str, int]:
        """Returns the bytes that are freed in one of the run's directories, for each part."""
        by_part: dict[str, list[tuple[str, os.stat_result]]] = {part: [] for part in _PARTS}
        for path in run_paths(directory):
            for file in files_in(path):
                if not self._is_spared(Path(file[0])):
                    by_part[_part_of(Path(file[0]).relative_to(directory))].append(file)
        return {_PARTS[part]: own_bytes(files) for part, files in by_part.items()}

    def lines(self) -> Iterator[str]:
        """Yields the description for the user."""
        for peer in self.run.peers:
            sizes = self.sizes(peer.directory)
            where = printable(shown_path(peer.directory))
            yield f"removing {self.run.label} frees {decimal(sum(sizes.values()))} in {where}:"
            yield from (f"  {decimal(size):>10}  {part}" for part, size in sizes.items() if size)
        yield "these stay:"
        yield from (f"  {printable(line)}" for line in self._staying())

    def loss(self) -> str | None:
        """Returns why the removal would lose a model and what to do about that, or None."""
        run = self.run
        if run.is_partly_removed or run.is_removed:
            return None
        if any(is_undelivered(peer.directory) for peer in run.peers):
            return f"the owner of {run.label} may lack its final model; `p2pdiloco join` serves it"
        source = newest_peer(run)
        try:
            saved = saved_progress(source, run)
            if not (saved.num_merges or earlier_folders(source.directory)):
                return None
            # The model is safe if an export has the newest state or the run's result.
            safe_merges = {saved.num_merges, result_merges(source, run)}
        except P2PDilocoError:  # The model may be intact although its spec is not.
            if not any(saved_heads(source.directory)):
                return None
            safe_merges = set()
        if any(each.num_merges in safe_merges for each in self.exports):
            return None
        command = export_command(source.directory, run.id, is_owner=not source.is_node)
        others = "; its exports are of other states" if self.exports else ""
        return f"{run.label} has the only copy of its model{others}. To keep it: {command}"

    def _staying(self) -> Iterator[str]:
        for export in self.exports:
            files = files_in(export.folder) if export.folder else ()
            size = sum(status.st_size for _, status in files)
            yield f"the model {export.words}" + (f" ({decimal(size)})" if size else "")
        own = [peer.directory for peer in self.run.peers]
        for path in sorted(self.spared):
            if path.is_file() and any(map(path.is_relative_to, own)):
                yield f"{shown_path(path)}, which another run uses"
        with suppress(P2PDilocoError):
            signed = signed_spec_of(self.run.peers[0])
            hub = base_files(signed.spec).hub if signed else None
            if hub and _is_cached(hub.repository, hub.revision):
                command = hf_command("cache", "rm", f"model/{hub.repository}")
                yield f"the base model in the hub's cache, which this frees: {command}"
        yield "your own files, the keys, and the record of who is a member"

    def _is_spared(self, path: Path) -> bool:
        return path in self.spared or not self.spared.isdisjoint(path.parents)


def _other_directories(run: LocalRun) -> set[Path]:
    """Returns the directories of the other runs, with those to which a node of `run` has moved."""
    own = {peer.directory for peer in run.peers}
    found = {peer.directory for peer in local_peers()}
    for directory in own:
        seen = set()
        while (later := FollowedRuns.read(directory).next) and later not in seen:
            seen.add(later)
            directory = Path(later)
            found.add(directory)
    return found - own


def _confirmed_by_ollama(exports: list[Export]) -> list[Export]:
    """Leaves out the models that Ollama does not list now, and gives the others today's names."""
    names = {}
    if any(each.ollama_id for each in exports):
        with suppress(ollama.OllamaFailed):
            names = asyncio.run(ollama.names_by_id())
    by_id = {each.ollama_id: each for each in exports if each.ollama_id and each.ollama_id in names}
    in_ollama = (replace(each, place=names[ollama_id]) for ollama_id, each in by_id.items())
    return [*(each for each in exports if each.folder), *in_ollama]


def _is_cached(repository: str, revision: str) -> bool:
    from huggingface_hub import try_to_load_from_cache  # imported late: most runs do without

    return isinstance(try_to_load_from_cache(repository, "config.json", revision=revision), str)


def _part_of(path: Path) -> str:
    match path.parts:
        case ("run-files", "base" | "partial", *_):
            return "base"
        case ("run-files", "data" | "task", *_):
            return "data"
    return "rest" if set(_STATES).isdisjoint(path.parts[:2]) else "states"

"""Records where a run's model was exported to, and writes the `export` commands of hints.

DIR/.p2pdiloco-exports   a line of JSON for each export, the oldest first

`runs`, `remove` and the names in Ollama go by that file. Lines are only appended, so an export
needs no lock. The file outlasts the removal of its run. `runs` imports this module, so it uses no
library that is slow to import. All calls block.
"""

import json
import logging
import os
import shlex
import time
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from functools import cache
from pathlib import Path

from p2pdiloco.errors import UserError
from p2pdiloco_daemon.storage.directories import data_directory, known_directories
from p2pdiloco_daemon.storage.local_runs import DAMAGE, ID_DIGITS, LocalPeer, LocalRun, run_of

EXPORTS_FILE = ".p2pdiloco-exports"
EXPORTED_FILE = "first-peer/exported.json"
"""The note in which `train` keeps track of the folder that it is writing."""

_WEIGHT_SUFFIXES = (".safetensors", ".gguf")


logger = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True, kw_only=True)
class Export:
    """A model of a run in a folder or in Ollama. `peer` is the directory that it came from."""

    peer: Path
    run_id: str
    run_name: str
    num_merges: int
    place: str
    """The folder's real path, or the model's name in Ollama."""
    ollama_id: str | None = None
    stamps: Mapping[str, list[int]] = field(default_factory=dict)
    """The size and the modification time of each file of weights in the folder."""
    noted_at: float = 0.0

    @property
    def folder(self) -> Path | None:
        return None if self.ollama_id else Path(self.place)

    @property
    def run_names(self) -> tuple[str, str]:
        return self.run_name, f"{self.run_name}-{self.run_id[:ID_DIGITS]}"

    @property
    def words(self) -> str:
        return f"{self.place} in Ollama" if self.ollama_id else shown_path(self.place)


def note_folder(peer: Path, folder: Path, num_merges: int) -> None:
    """Notes that the folder has just got a model of the run in the directory `peer`."""
    run = run_of(peer)
    export = Export(
        peer=peer,
        run_id=run.id,
        run_name=run.local_name,
        num_merges=num_merges,
        place=os.path.realpath(folder),
        stamps=_stamps(folder),
    )
    note_export(export)


def note_export(export: Export) -> None:
    """Appends the export to its peer's log. A failure is only logged, since the model is safe."""
    fields = asdict(export) | {"noted_at": time.time()}
    del fields["peer"]
    try:
        with (export.peer / EXPORTS_FILE).open("ab", buffering=0) as file:
            file.write(f"\n{json.dumps(fields)}".encode())  # This also ends a line that was cut.
    except OSError as error:
        logger.warning("`p2pdiloco runs` will not list this export: %s", error)


def known_exports(*peers: Path) -> list[Export]:
    """Returns the exports of these and all known peers that are still there, the newest first.

    Ollama is not asked. A model there has the name that our imports have last given it.
    """
    directories = [peer.resolve() for peer in peers]
    with suppress(UserError):  # This user has no data directory.
        directories += known_directories()
    logged = [each for directory in dict.fromkeys(directories) for each in _logged(directory)]
    by_place: dict[str, Export] = {}
    for export in sorted(logged, key=lambda each: each.noted_at, reverse=True):
        by_place.setdefault(export.ollama_id or export.place, export)
    return [each for each in by_place.values() if not each.folder or _has(each.folder, each.stamps)]


def exports_of(run: LocalRun, known: list[Export]) -> list[Export]:
    """Returns those of the `known` exports that are of this run, the oldest first.

    The folder that `train` has written counts even if the log lacks it.
    """
    own = [each for each in reversed(known) if each.run_id == run.id]
    places = {each.place for each in known}
    of_train = filter(None, (_of_train(peer, run) for peer in run.peers))
    return [*(each for each in of_train if each.place not in places), *own]


def shown_path(path: str | Path) -> str:
    """Returns an absolute path in its short form, from the working directory or else from home."""
    for start, prefix in ((os.getcwd(), ""), (os.path.expanduser("~"), "~/")):
        if str(path).startswith(f"{start}/"):
            return prefix + str(path).removeprefix(f"{start}/")
    return str(path)


def export_command(directory: Path, run_id: str = "", *, is_owner: bool = False) -> str:
    """Returns the command that writes the model of the peer in `directory` to a folder."""
    return shlex.join(["p2pdiloco", "export", "model", *_source(directory, run_id, is_owner)])


def ollama_command(directory: Path, run_id: str, name: str, *, is_owner: bool = False) -> list[str]:
    """Returns the command that puts that model into Ollama under this name."""
    return ["p2pdiloco", "export", *_source(directory, run_id, is_owner), "--ollama", name]


@cache
def run_label(directory: Path, run_id: str) -> str:
    """Returns the name under which `runs` lists the run. The first call for a run blocks."""
    run = run_of(directory)
    return run.label if run.id == run_id else run_id[:ID_DIGITS]


def _logged(peer: Path) -> Iterator[Export]:
    lines = []
    with suppress(OSError):
        lines = (peer / EXPORTS_FILE).read_bytes().splitlines()
    for line in filter(None, lines):
        with suppress(*DAMAGE):
            match json.loads(line):
                case {"place": str(), "noted_at": float(), "stamps": dict()} as fields:
                    yield Export(peer=peer, **fields)


def _of_train(peer: LocalPeer, run: LocalRun) -> Export | None:
    """Returns the export in the note of `train`, unless the folder has got other weights since."""
    with suppress(*DAMAGE, IndexError):
        path = peer.directory / EXPORTED_FILE
        note = json.loads(path.read_bytes())
        stamps = _stamps(Path(note["path"]))
        written_ns = max(modified_ns for _, modified_ns in stamps.values())
        if note.get("is_written", True) and written_ns <= path.stat().st_mtime_ns:
            return Export(
                peer=peer.directory,
                run_id=run.id,
                run_name=run.local_name,
                num_merges=note["merges"][1],  # The first of the pair numbers the last rollback.
                place=os.path.realpath(note["path"]),
                stamps=stamps,
            )
    return None


def _has(folder: Path, stamps: Mapping[str, list[int]]) -> bool:
    """Returns whether the folder still has the files of weights that were written to it."""
    found = _stamps(folder)
    return bool(stamps) and all(found.get(name) == stamp for name, stamp in stamps.items())


def _stamps(folder: Path) -> dict[str, list[int]]:
    with suppress(OSError), os.scandir(folder) as entries:
        weights = (each for each in entries if each.name.endswith(_WEIGHT_SUFFIXES))
        return {each.name: [each.stat().st_size, each.stat().st_mtime_ns] for each in weights}
    return {}


def _source(directory: Path, run_id: str, is_owner: bool) -> list[str]:
    """Names the run, unless `--run` would not find the peer, as after `join --dir`."""
    with suppress(UserError):  # This user has no data directory.
        if run_id and (is_owner or directory.absolute().parent == data_directory() / "nodes"):
            return ["--run", run_label(directory, run_id)]
    return ["--from", str(directory.absolute())]

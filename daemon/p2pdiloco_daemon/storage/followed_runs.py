"""Links the node directories of `join --follow`, of which each run has its own.

DIR/follow.json   the directories of the earlier runs, and that of the next

The service's supervisor imports this module, so it needs only the standard library.
"""

import json
import os
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path

from p2pdiloco_daemon.storage.layout import JOIN_FILE

FOLLOW_FILE = "follow.json"
FOLLOW_FLAG = "--follow"


@dataclass(frozen=True, slots=True)
class FollowedRuns:
    """The content of a node's `follow.json`. The paths are absolute."""

    earlier: tuple[str, ...] = ()
    """The oldest comes first."""
    next: str | None = None
    in_ollama: str | None = None
    """What `--ollama` has delivered of this run: "final model", or the owner's "result"."""

    @classmethod
    def read(cls, directory: Path) -> FollowedRuns:
        """Reads the file. One that is missing or damaged links nothing."""
        with suppress(OSError, ValueError, RecursionError):
            match json.loads((directory / FOLLOW_FILE).read_bytes()):
                case {"earlier": [*earlier], "next": str() | None as later, "in_ollama": model}:
                    return cls(tuple(map(str, earlier)), later, str(model) if model else None)
        return cls()

    def encoded(self) -> bytes:
        return json.dumps(asdict(self)).encode()


def newest_node(directory: Path) -> Path:
    """Returns the directory to which the node has moved on, or its own if it has not."""
    seen = set()
    while (later := FollowedRuns.read(directory).next) and later not in seen:
        if not os.path.exists(Path(later, JOIN_FILE)):
            break
        seen.add(later)
        directory = Path(later)
    return directory

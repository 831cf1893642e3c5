"""Finds this process's cgroups, v2 or v1, and reads the kernel's files. All calls block."""

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path


def cgroups(controller: str, root: Path) -> Iterator[Path]:
    """Yields the folder of this process's cgroup for a controller, and then those of its ancestors.

    In a container, only the last folder may exist.
    """
    for line in text_of(root / "proc/self/cgroup").splitlines():
        _, controllers, name = line.split(":", 2)
        if not controllers or controller in controllers.split(","):
            group = Path(name.lstrip("/"))
            for each in (group, *group.parents):
                yield root / "sys/fs/cgroup" / controllers / each


def text_of(path: Path) -> str:
    """Returns a file's text, or "" if this kernel does not offer the file."""
    with suppress(OSError):
        return path.read_text(errors="replace")
    return ""

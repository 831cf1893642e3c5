"""Checks whether this machine's Python, system, memory and disk suit a node.

The system's check looks for settings of WSL and macOS that cut a node off from its local network.
The free memory is compared with the estimates that `join` uses. The disk's check covers the free
space in the node's directory, and the features of its file system.
"""

import fcntl
import os
import platform
import stat
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import chdir, suppress
from dataclasses import dataclass
from importlib.metadata import version
from pathlib import Path
from typing import Self

from rich.filesize import decimal

from p2pdiloco.errors import UserError
from p2pdiloco.models.memory.capacity import MemoryEstimate
from p2pdiloco_bootstrap.libp2p.p2pd.control_sockets import holds_sockets
from p2pdiloco_daemon.service.job import ROLES
from p2pdiloco_daemon.service.launchd import Launchd
from p2pdiloco_daemon.storage.ownership import RESERVED_NAMES, is_ours, require_absent
from p2pdiloco_daemon.system import wsl
from p2pdiloco_daemon.system.disk import advice_for_space, free_disk_bytes
from p2pdiloco_daemon.system.sensors import system_makes_room
from p2pdiloco_daemon.training.memory.estimates import DAEMON_FIXED_BYTES, LEARNER_FIXED_BYTES
from p2pdiloco_daemon.workflows.doctor.finding import Finding, Level

LOCAL_NETWORK_PRIVACY_MACOS = 15
"""From this macOS release on, LAN access is granted by a program's UUID (Apple's TN3179)."""

_BEHIND_NAT = Finding(
    "system",
    Level.WARNING,
    "WSL is behind a NAT of its own: a node does not see a VPN of Windows, and cannot be dialed",
    "a member works through a relay; to be dialed, run the VPN inside WSL, or on Windows 11 set "
    "`networkingMode=mirrored` under `[wsl2]` in %UserProfile%\\.wslconfig, run `wsl --shutdown`, "
    "and open the port with New-NetFirewallHyperVRule",
)
_UNDER_LAUNCHD = Finding(
    "system",
    Level.WARNING,
    "macOS may keep the service from the LAN, because its network process p2pd has no LC_UUID",
    "if the service finds no peers there, `p2pdiloco service remove` it and use Terminal",
)

LEAST_MEMORY_BYTES = DAEMON_FIXED_BYTES + LEARNER_FIXED_BYTES
"""The memory that a node needs with the smallest model."""

LOW_DISK_BYTES = 200_000_000
"""With less free space than this, even the checkpoints of a small run may not fit."""

SOCKETS = "unix sockets"
LOCKS = "locks"
MODES = "private files"
SYMBOLIC_LINKS = "symbolic links"
HARD_LINKS = "hard links"
NAMES = "names with : or ?"


@dataclass(frozen=True, slots=True, kw_only=True)
class Interpreter:
    description: str
    is_translated: bool = False
    """Whether this is an Intel build that runs on Apple silicon."""
    path_encoding: str = "utf-8"

    @classmethod
    def this(cls) -> Self:
        """Describes the running interpreter."""
        system = platform.uname()
        return cls(
            description=f"{platform.python_version()} on {system.system} {system.machine} with "
            f"p2pdiloco {version('p2pdiloco')} ({sys.executable})",
            is_translated=system.machine == "x86_64" and "RELEASE_ARM64" in system.version,
            path_encoding=sys.getfilesystemencoding(),
        )


def python_finding(python: Interpreter) -> Finding:
    if python.is_translated:
        text = f"{python.description} is an Intel build, which is slow here and cannot use the GPU"
        return Finding("python", Level.WARNING, text, "install p2pdiloco with a Python for arm64")
    if python.path_encoding != "utf-8":
        text = f"{python.description} reads paths as {python.path_encoding}, not as UTF-8"
        advice = "set PYTHONUTF8=1 or LANG=C.UTF-8, or keep to ASCII in paths"
        return Finding("python", Level.WARNING, text, advice)
    return Finding("python", Level.OK, python.description)


def system_findings() -> Iterator[Finding]:
    """Yields a warning for each such setting, and nothing if all is well."""
    if wsl.is_wsl() and wsl.ask("wslinfo", "--networking-mode") == "nat":
        yield _BEHIND_NAT
    macos = int(platform.mac_ver()[0].partition(".")[0] or 0)
    if macos >= LOCAL_NETWORK_PRIVACY_MACOS and any(Launchd(r).path.exists() for r in ROLES):
        yield _UNDER_LAUNCHD


@dataclass(frozen=True, slots=True, kw_only=True)
class Memory:
    """This machine's memory, as the doctor has found it."""

    free_bytes: int
    total_bytes: int
    is_container: bool = False
    cap_bytes: int | None = None
    """The value of `p2pdiloco limit --memory`."""
    free_device_bytes: int | None = None
    """The free memory of the learner's GPU, or None unless the GPU has memory of its own."""
    is_held: bool = False
    """Whether a running node already holds the memory that it needs."""


def memory_finding(memory: Memory, needs: MemoryEstimate | None) -> Finding:
    """Compares the free memory with `needs`, or without them with the smallest run's needs."""
    whose = "the container's " if memory.is_container else ""
    text = f"{decimal(memory.free_bytes)} free of {whose}{decimal(memory.total_bytes)}"
    if memory.free_device_bytes is not None:
        text += f", and {decimal(memory.free_device_bytes)} on the GPU"
    more = "give the container more memory" if memory.is_container else "close other programs"
    if memory.is_held:
        text += ", beside the running node"
        if memory.free_bytes < LEARNER_FIXED_BYTES:
            return Finding("memory", Level.WARNING, text, f"{more}, or the learner may be killed")
        return Finding("memory", Level.OK, text)
    if needs:
        needs = _fitted(needs, memory)
    on_host = needs.host_bytes if needs else LEAST_MEMORY_BYTES
    on_gpu = needs.gpu_bytes if needs else 0
    text += f"; {'this' if needs else 'the smallest'} run needs about {decimal(on_host)}"
    text += f", and {decimal(on_gpu)} on the GPU" if on_gpu else ""
    text += f", with {needs.savings}" if needs and needs.savings else ""
    if memory.free_device_bytes is not None and on_gpu > memory.free_device_bytes:
        advice = "close other programs that use the GPU, or join with --device cpu"
        if needs and needs.unquantized:  # a CPU would take many minutes for each step
            advice = "close other programs that use the GPU, or join from a larger machine"
        return Finding("memory", Level.PROBLEM, text, advice)
    if on_host > memory.free_bytes:
        is_in_reach = memory.is_container or on_host <= memory.total_bytes
        advice = more if is_in_reach else "join from a larger machine"
        if wsl.is_wsl() and not memory.is_container:
            advice = f"{wsl.MORE_MEMORY}; or {advice}"
        level = Level.WARNING if system_makes_room(on_host) else Level.PROBLEM
        return Finding("memory", level, text, advice)
    if memory.cap_bytes is not None and on_host > memory.cap_bytes:
        text += f", but its limit is {decimal(memory.cap_bytes)}"
        return Finding("memory", Level.PROBLEM, text, "raise it with `p2pdiloco limit --memory`")
    return Finding("memory", Level.OK, text)


@dataclass(frozen=True, slots=True, kw_only=True)
class Disk:
    """What was found out about a node's directory."""

    directory: Path
    free_bytes: int = 0
    obstacle: str | None = None
    """Why no node can use the directory."""
    lacks: tuple[str, ...] = ()
    """The features that the file system does not support, such as `LOCKS`."""
    holds_model: bool = False
    """Whether a node already stores its model there, and so needs no further space."""


def examine_disk(directory: Path) -> Disk:
    """Examines the directory without creating it or leaving anything behind. This blocks."""
    directory = directory.absolute()
    free_bytes = 0
    try:
        existing = next(path for path in (directory, *directory.parents) if os.path.lexists(path))
        free_bytes = free_disk_bytes(existing)
        with tempfile.TemporaryDirectory(prefix=".p2pdiloco-doctor-", dir=existing) as folder:
            lacks = _lacks(Path(folder))
        if not is_ours(directory):
            require_absent(directory, RESERVED_NAMES)
        holds_model = any(directory.glob("fragments/*/*.snapshot"))
    except OSError as error:
        obstacle = f"{directory} cannot be written: {error.strerror}"
        return Disk(directory=directory, free_bytes=free_bytes, obstacle=obstacle)
    except UserError as error:
        return Disk(directory=directory, obstacle=str(error).partition("; ")[0])
    return Disk(directory=directory, free_bytes=free_bytes, lacks=lacks, holds_model=holds_model)


def disk_finding(disk: Disk, needed_bytes: int | None) -> Finding:
    elsewhere = "choose another --dir"
    if disk.obstacle:
        return Finding("disk", Level.PROBLEM, disk.obstacle, f"fix that, or {elsewhere}")
    text = f"{decimal(disk.free_bytes)} free in {disk.directory}"
    needed_bytes = None if disk.holds_model else needed_bytes
    if needed_bytes:
        text += f"; this run needs about {decimal(needed_bytes)}"
    if disk.lacks:
        text += f"; the file system has no {', '.join(disk.lacks)}"
    if LOCKS in disk.lacks:
        return Finding("disk", Level.PROBLEM, text, f"{elsewhere}, on a local disk")
    if disk.free_bytes < (needed_bytes or LOW_DISK_BYTES):
        level = Level.PROBLEM if needed_bytes else Level.WARNING
        return Finding("disk", level, text, f"{advice_for_space()}, or {elsewhere}")
    if MODES in disk.lacks:
        advice = (
            f"a node works there, but other users can read its key; if there are any, {elsewhere}"
        )
        return Finding("disk", Level.WARNING, text, advice)
    return Finding("disk", Level.OK, text + (", which a node does without" if disk.lacks else ""))


def _fitted(needs: MemoryEstimate, memory: Memory) -> MemoryEstimate:
    """Returns the needs with only those savings that the free memory makes necessary."""
    if memory.free_device_bytes is None:
        return needs.given(host_bytes=memory.free_bytes)
    return needs.given(memory.free_device_bytes)


def _lacks(folder: Path) -> tuple[str, ...]:
    """Tests each file system feature in an empty folder, and returns those that fail."""
    path = folder / "file"
    with path.open("wb", buffering=0) as file:
        file.write(b"x")
        os.fsync(file.fileno())
        tests: dict[str, Callable[[], object]] = {
            LOCKS: lambda: fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB),
            MODES: lambda: _is_made_private(path),
            SOCKETS: lambda: _takes_socket(folder),
            SYMBOLIC_LINKS: lambda: (folder / "symbolic").symlink_to(path),
            HARD_LINKS: lambda: (folder / "hard").hardlink_to(path),
            NAMES: lambda: (folder / "a:b?").touch(),
        }
        return tuple(name for name, test in tests.items() if not _succeeds(test))


def _succeeds(test: Callable[[], object]) -> bool:
    """Whether the test neither raises OSError nor returns False."""
    with suppress(OSError):
        return test() is not False
    return False


def _is_made_private(path: Path) -> bool:
    path.chmod(0o600)
    return stat.S_IMODE(path.stat().st_mode) & 0o077 == 0


def _takes_socket(folder: Path) -> bool:
    """Binds a socket by a relative path, since a long path is not the file system's fault."""
    with chdir(folder):
        return holds_sockets(Path())

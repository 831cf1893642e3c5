"""Sends p2pdiloco down its paths for macOS, in each Python process with this folder on its path.

Other libraries still see Linux, since they would not load otherwise. There is no `mps`.
"""

import builtins
import errno
import os
import resource
import socket
import sys
from types import ModuleType
from typing import Any

import psutil

ABSENT = object()
ON_MACOS: dict[str, dict[str, object]] = {
    "sys": {"platform": "darwin"},
    "psutil": {"LINUX": False, "MACOS": True},
    "platform": {"system": lambda: "Darwin", "libc_ver": lambda: ("", "")},
    "os": dict.fromkeys(
        ["O_PATH", "memfd_create", "pidfd_open", "posix_fallocate", "sched_getaffinity"], ABSENT
    ),
    "mmap": {"MADV_REMOVE": ABSENT},
    "socket": {"AF_NETLINK": ABSENT, "SOCK_SEQPACKET": ABSENT},
    "time": {"CLOCK_BOOTTIME": ABSENT},
}
OPEN_FILES = 256
UNIX_PATH_BYTES = 103
UNIX_BUFFER_BYTES = 8192


class MacModule:
    """A module as our code would find it on macOS."""

    def __init__(self, module: ModuleType) -> None:
        vars(self)["_module"] = module

    def __getattr__(self, name: str) -> Any:
        on_linux = getattr(self._module, name, ABSENT)
        value = ON_MACOS[self._module.__name__].get(name, on_linux)
        if value is ABSENT:
            raise AttributeError(name)
        return value

    def __setattr__(self, name: str, value: object) -> None:
        setattr(self._module, name, value)


def is_called_by_p2pdiloco() -> bool:
    """Returns whether the nearest caller outside of this file and pathlib is our code."""
    frame = sys._getframe()
    while frame.f_back and str(frame.f_globals.get("__name__")).startswith((__name__, "pathlib")):
        frame = frame.f_back
    return str(frame.f_globals.get("__package__")).startswith("p2pdiloco")


def import_module(name: str, *arguments: Any, _import: Any = __import__, **options: Any) -> Any:
    module = _import(name, *arguments, **options)
    return MacModule(module) if name in ON_MACOS and is_called_by_p2pdiloco() else module


def audit(event: str, arguments: tuple[Any, ...]) -> None:
    match event:
        case "open" | "os.listdir":
            path = str(arguments[0])
            if path.startswith(("/proc/", "/sys/")) and is_called_by_p2pdiloco():
                raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)
        case "socket.bind" | "socket.connect" if arguments[0].family == socket.AF_UNIX:
            address = os.fsencode(arguments[1])
            if b"\0" in address or len(address) > UNIX_PATH_BYTES:
                raise OSError(f"macOS takes no such address: {address!r}")
        case "ctypes.dlsym" if arguments[1] in {"malloc_trim", "mallopt", "memfd_create", "prctl"}:
            raise AttributeError(arguments[1])


def open_socket(
    self: Any, *arguments: Any, _open: Any = socket.socket.__init__, **how: Any
) -> None:
    _open(self, *arguments, **how)
    if self.family == socket.AF_UNIX:
        # Linux gives twice as much as it is asked for.
        self.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, UNIX_BUFFER_BYTES // 2)


builtins.__import__ = import_module
socket.socket.__init__ = open_socket
del psutil.Process.io_counters
sys.addaudithook(audit)
if os.environ.pop("MACOS_SHELL", None):  # A command's children keep the limit that it has set.
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (OPEN_FILES, hard_limit))

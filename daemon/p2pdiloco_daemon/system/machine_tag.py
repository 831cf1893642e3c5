"""Tells which nodes share a machine, and so sleep and lose their network together."""

import hashlib
import os
from contextlib import suppress
from pathlib import Path

TAG_BYTES = 4
"""Every heartbeat carries them. Two machines with one tag merely do not confirm each other."""


def machine_tag(run_id: str) -> int:
    """Returns a nonzero tag for this kernel, network namespace and home folder. This blocks.

    It differs between runs, so nobody can follow a machine by it. A host's name would not do: many
    have the same, and that of a Mac changes with its network.
    """
    home = os.path.realpath(os.path.expanduser("~"))
    facts: list[object] = [run_id, home]
    try:
        facts.append(Path("/proc/sys/kernel/random/boot_id").read_bytes())
        facts.append(os.readlink("/proc/self/ns/net"))
    except OSError:  # not Linux
        with suppress(OSError):
            folder = os.stat(home)
            facts += [folder.st_ino, getattr(folder, "st_birthtime", None)]
    return int.from_bytes(hashlib.sha256(ascii(facts).encode()).digest()[:TAG_BYTES]) or 1

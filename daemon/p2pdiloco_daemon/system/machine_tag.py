"""Computes a tag by which nodes recognize that they share a machine.

Such nodes sleep and lose their network together, so they cannot confirm each other's final model.
"""

import hashlib
import os
from contextlib import suppress
from pathlib import Path

TAG_BYTES = 4
"""The length of a tag, which is short because every heartbeat carries it. If two machines get the
same tag, they merely do not confirm each other."""


def machine_tag(run_id: str) -> int:
    """Returns a nonzero tag for this kernel, network namespace and home folder. This blocks.

    The tag differs between runs, so nobody can track a machine by it. The host name would not do,
    because many machines have the same one, and a Mac's changes with its network.
    """
    home = os.path.realpath(os.path.expanduser("~"))
    facts: list[object] = [run_id, home]
    try:
        facts.append(Path("/proc/sys/kernel/random/boot_id").read_bytes())
        facts.append(os.readlink("/proc/self/ns/net"))
    except OSError:  # This is not Linux.
        with suppress(OSError):
            folder = os.stat(home)
            facts += [folder.st_ino, getattr(folder, "st_birthtime", None)]
    return int.from_bytes(hashlib.sha256(ascii(facts).encode()).digest()[:TAG_BYTES]) or 1

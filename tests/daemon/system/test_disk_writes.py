"""The count of writes includes children that have ended, and what they wrote through a mapping."""

import subprocess
import sys
import tempfile

import pytest

from p2pdiloco_daemon.system.disk import tree_written_bytes

WRITER = """
import mmap, sys
with open(sys.argv[1], "r+b") as file:
    file.truncate(1 << 22)
    with mmap.mmap(file.fileno(), 0) as memory:
        memory.write(b"x" * (1 << 22))
        memory.flush()
"""


@pytest.mark.skipif(tree_written_bytes() is None, reason="the system has no such count")
def test_the_mapped_writes_of_an_ended_child_count() -> None:
    with tempfile.NamedTemporaryFile(dir="/var/tmp") as file:  # /tmp is often a tmpfs
        before = tree_written_bytes()
        subprocess.run([sys.executable, "-c", WRITER, file.name], check=True)
        assert tree_written_bytes() - before >= 1 << 22

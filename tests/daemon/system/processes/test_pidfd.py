"""Waiting for a process works on a Python without `os.pidfd_open`."""

import os
import select
import subprocess

import pytest

from p2pdiloco_daemon.system.kernel import has_pidfds, pidfd_open


@pytest.mark.skipif(not has_pidfds(), reason="needs Linux 5.3")
def test_the_descriptor_is_readable_once_the_process_has_ended(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.delattr(os, "pidfd_open", raising=False)
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as process:
        fd = pidfd_open(process.pid)
        assert not os.get_inheritable(fd) and not select.select([fd], [], [], 0)[0]
    assert select.select([fd], [], [], 60)[0]
    os.close(fd)
    with pytest.raises(ProcessLookupError):
        pidfd_open(process.pid)

import os
import socket
import stat
import tempfile
from pathlib import Path

import pytest

from p2pdiloco.errors import UserError
from p2pdiloco_bootstrap.libp2p.p2pd import control_sockets
from p2pdiloco_bootstrap.libp2p.p2pd.control_sockets import (
    remove_leftovers,
    socket_directory,
    socket_prefix,
)


def test_what_a_killed_host_left_is_taken_away(tmp_path: Path) -> None:
    directory = tmp_path / ("long" * 25)
    directory.mkdir()
    identity = directory / "identity.key"
    with socket_prefix(identity) as prefix:
        short = Path(prefix).parent
    assert not short.exists()
    short.mkdir(mode=0o700)  # a host that is killed leaves its directory and a socket in it
    os.mknod(f"{prefix}p2pclient-x.sock", stat.S_IFSOCK)
    remove_leftovers(identity)
    assert not short.exists()


def test_a_folder_that_takes_no_socket_is_passed_over() -> None:
    with socket_prefix(Path("/dev/null/identity.key")) as prefix:
        assert prefix.startswith("/tmp/p2pdiloco-")


def test_without_tmp_the_variables_name_the_place_and_a_script_finds_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    identity = tmp_path / ("long" * 25) / "attach"
    monkeypatch.setattr(control_sockets, "SHARED_FOLDERS", ("/dev/null",))
    monkeypatch.delenv("XDG_RUNTIME_DIR", raising=False)
    monkeypatch.setenv("TMPDIR", str(tmp_path / "missing"))
    with pytest.raises(UserError, match=r"no unix socket can be made.*set TMPDIR"):
        socket_directory(identity)
    with tempfile.TemporaryDirectory(dir="/tmp") as short:
        monkeypatch.setenv("TMPDIR", short)
        with socket_prefix(identity) as prefix, socket.socket(socket.AF_UNIX) as listening:
            listening.bind(f"{prefix}p2pdiloco.sock")
            monkeypatch.setattr(control_sockets, "SHARED_FOLDERS", ("/tmp",))
            assert socket_directory(identity).parent == Path(short)
        assert not os.listdir(short)

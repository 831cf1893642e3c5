"""A bootstrap peer keeps its directory, port and options, and no other run gets in its way."""

import asyncio
import re
import socket
from pathlib import Path
from unittest.mock import patch

import pytest
import torch
from command_lines import run_command, set_default_port

from p2pdiloco.errors import DirectoryInUseError, UserError
from p2pdiloco.spec.toml import read_spec_file
from p2pdiloco_bootstrap.libp2p.ports import probe_port
from p2pdiloco_daemon.owner import start as peer
from p2pdiloco_daemon.owner.bootstrap_peer.before_signing import Prepare
from p2pdiloco_daemon.owner.bootstrap_peer.context import BootstrapPeerOptions
from p2pdiloco_daemon.owner.bootstrap_peer.files.members_file import (
    MemberEntry,
    MembersFile,
    write_members,
)
from p2pdiloco_daemon.owner.bootstrap_peer.options import BootstrapOptions
from p2pdiloco_daemon.owner.run_file import directory_for, owner_of, read_owner
from p2pdiloco_daemon.storage.files import lock_directory
from p2pdiloco_daemon.workflows.attach.owner import new_run

LOCAL = "127.0.0.1"
FILES = (Path("a/run.toml"), Path("b/run.toml"))


@pytest.fixture(autouse=True)
def two_runs_of_one_name(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.delenv("XDG_DATA_HOME", raising=False)
    set_default_port(monkeypatch, BootstrapOptions, probe_port(LOCAL, 0))
    for path in FILES:
        new_run(torch.nn.Linear(4, 4), path)
        path.write_text(re.sub('name = ".*"', 'name = "run"', path.read_text()))


def start(folder: str, line: str = f"--listen {LOCAL}") -> BootstrapPeerOptions:
    """Does all that `bootstrap` does before it serves."""
    words = ["bootstrap", f"{folder}/run.toml", *line.split()]
    prepared = []

    def sign(options: BootstrapPeerOptions, prepare: Prepare) -> None:
        prepared.append(asyncio.run(prepare(options, None)))

    with patch.object(peer, "serve", sign):
        run_command(words)
    return prepared[0]


def test_runs_of_one_name_have_a_directory_each_and_find_it_again() -> None:
    before = [directory_for(read_spec_file(each), read_owner(each), None)[0] for each in FILES]
    a, b, a_again, b_again = map(start, "abab")
    assert before == [a.directory, b.directory]  # They differ before either run is signed.
    assert a.signed.run_id == a_again.signed.run_id != b.signed.run_id == b_again.signed.run_id


def test_a_restart_has_the_options_of_the_last_start_unless_it_takes_them_back(
    capsys: pytest.CaptureFixture[str],
) -> None:
    port = probe_port(LOCAL, 0)
    first = start("a", f"--listen {LOCAL} --port {port} --announce a.example:1 --no-evaluate")
    again = start("a", "")
    assert (again.flags.listen, again.flags.port) == (LOCAL, port)
    assert again.announced == first.announced
    assert again.flags.no_evaluate
    assert "as at the last start: --listen=127.0.0.1" in capsys.readouterr().err
    changed = start(
        "a", f"--forget no-evaluate --announce b.example:2 --port {BootstrapOptions.port}"
    )
    assert not changed.flags.no_evaluate and changed.announced == ("/dns/b.example/tcp/2",)
    assert (changed.flags.listen, changed.flags.port) == (LOCAL, BootstrapOptions.port)
    assert start("a", f"--forget all --listen {LOCAL}").announced == ()


def test_a_new_run_takes_another_port_if_the_usual_one_is_taken_and_keeps_it(
    capsys: pytest.CaptureFixture[str],
) -> None:
    with socket.create_server((LOCAL, BootstrapOptions.port)):
        port = start("a").flags.port
        for insisting in (f"--port {BootstrapOptions.port}", "--announce a.example:1"):
            with pytest.raises(UserError, match="cannot be used"):
                start("b", f"--listen {LOCAL} {insisting}")
    assert (
        f"port {BootstrapOptions.port} is taken, so this run takes {port}"
        in capsys.readouterr().err
    )
    again = start("a").flags
    assert (again.listen, again.port) == (LOCAL, port)


def test_a_port_that_members_know_is_not_given_up() -> None:
    anna = MemberEntry(peer="anna", invite="key", invite_name="anna")
    write_members(start("a").directory, MembersFile(members=(anna,)))
    with (
        socket.create_server((LOCAL, BootstrapOptions.port)),
        pytest.raises(UserError, match="new invite"),
    ):
        start("a")


def test_a_second_start_of_a_running_bootstrap_peer_is_told_so() -> None:
    running, listening = lock_directory(start("a").directory), (LOCAL, BootstrapOptions.port)
    with running, socket.create_server(listening), pytest.raises(DirectoryInUseError):
        start("a")


def test_the_wait_is_signed_and_a_restart_keeps_it(capsys: pytest.CaptureFixture[str]) -> None:
    flags = ("--wait-for 3", "", "--wait-for 2")
    specs = [start("a", f"--listen {LOCAL} {each}").signed.spec for each in flags]
    assert [spec.sync.wait_for for spec in specs] == [3, 3, 3]
    assert capsys.readouterr().err.count("is ignored, because the run was signed to wait") == 1


def tried(file: Path, named: Path | None = None) -> BootstrapPeerOptions:
    """Signs or finds the run that `train FILE` means."""
    draft = read_spec_file(file)
    directory, _ = directory_for(draft, owner_of(file, draft, named), named)
    return start(str(file.parent), f"--listen {LOCAL} --dir {directory} --wait-for 2")


@pytest.mark.parametrize("named", [None, Path("peer")])
def test_each_edit_of_a_started_file_is_a_run_that_is_found_again(named: Path | None) -> None:
    plain = (file := Path("a/run.toml")).read_text()
    versions = [f"{plain}[security]\nrobust = false\n", plain, f"seed = 1\n{plain}"]
    runs = [file.write_text(text) and tried(file, named).signed.run_id for text in versions * 2]
    assert len(set(runs)) == 3 and runs[:3] == runs[3:]
    options = f"--listen {LOCAL}" + f" --dir {named}" * bool(named)
    assert start("a", options).signed.run_id == runs[-1]
    file.write_text(f"seed = 2\n{plain}")
    with pytest.raises(UserError, match="new run with `p2pdiloco train`"):
        start("a", options)


def test_a_copy_gets_a_key_but_a_lost_key_is_not_replaced() -> None:
    first = tried(Path("a/run.toml"))
    for key in ("a/run.key", "b/run.key"):
        Path(key).unlink()
    assert tried(Path("b/run.toml")).directory != first.directory
    with pytest.raises(UserError, match="key is missing"):
        tried(Path("a/run.toml"))

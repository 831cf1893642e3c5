"""`p2pdiloco service`. Tests must not touch the machine's service manager, so scripts that record
their arguments stand in for `systemctl` and `launchctl`."""

import platform
import sys
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from p2pdiloco_daemon.cli import service
from p2pdiloco_daemon.cli.commands import COMMANDS
from p2pdiloco_daemon.cli.main import main
from p2pdiloco_daemon.limits.record import NEW_RECORD, save_record
from p2pdiloco_daemon.service import systemd
from p2pdiloco_daemon.service.job import (
    BOOTSTRAP_PEER,
    NODE,
    RELAY,
    ROLES,
    Job,
    Role,
    installed_job,
)
from p2pdiloco_daemon.service.launchd import Launchd
from p2pdiloco_daemon.service.supervisor import leave_note
from p2pdiloco_daemon.service.systemd import Systemd
from p2pdiloco_daemon.storage.directories import (
    data_directory,
    remember_bootstrap_peer,
    remember_last_node,
)
from p2pdiloco_daemon.storage.files import lock_directory
from p2pdiloco_daemon.storage.join_options import remember_options

Command = Callable[..., tuple[int, str]]

SYSTEMCTL = """*ActiveState*) echo active;; *UnitFileState*) echo enabled;;"""


@pytest.fixture
def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The directory of the node joined last, of a person with a new home."""
    for name, folder in (("HOME", "home"), ("XDG_CONFIG_HOME", "my config"), ("PATH", "bin")):
        (tmp_path / folder).mkdir()
        monkeypatch.setenv(name, str(tmp_path / folder))
    monkeypatch.delenv("XDG_DATA_HOME", raising=False)
    monkeypatch.setattr(service, "manager_of", Systemd)
    stand_in(tmp_path, "systemctl", SYSTEMCTL)
    directory = tmp_path / "my node"
    lock_directory(directory).close()
    (directory / "join.json").write_text("{}")
    remember_options(directory, ["--port=8701", "--serve"])
    remember_last_node(directory)
    return directory


@pytest.fixture
def command(node: Path, capsys: pytest.CaptureFixture[str]) -> Command:
    def run(*words: str) -> tuple[int, str]:
        return main(["service", *words]), "".join(capsys.readouterr())

    return run


def stand_in(root: Path, name: str, cases: str) -> None:
    script = root / "bin" / name
    script.write_text(f'#!/bin/sh\necho "$*" >> "{root}/calls"\ncase "$*" in {cases} esac\n')
    script.chmod(0o755)


def changes(root: Path) -> list[str]:
    calls = (root / "calls").read_text().splitlines()
    (root / "calls").unlink()
    return [call for call in calls if not call.startswith(("--user show", "print"))]


def job(role: Role = NODE) -> Job:
    found = installed_job(Systemd(role))
    assert found
    return found


def test_install_status_and_remove(command: Command, node: Path, tmp_path: Path) -> None:
    unit = tmp_path / "my config/systemd/user/p2pdiloco.service"
    assert command("status")[0] == 1
    code, said = command("install")
    assert code == 0 and "loginctl enable-linger" in said and "terminal" not in said
    assert (job().python, job().directory) == (Path(sys.executable), node)
    assert job().options == ("--port=8701", "--serve")
    assert changes(tmp_path) == [f"--user enable {unit}", "--user restart p2pdiloco.service"]
    code, said = command("status")
    assert code == 0 and "is running" in said and str(unit) in said
    files = sorted(node.iterdir())
    assert command("remove")[0] == 0
    assert changes(tmp_path)[:2] == [f"--user {verb} {unit.name}" for verb in ("stop", "disable")]
    assert not list(unit.parent.iterdir()) and sorted(node.iterdir()) == files
    assert command("remove") == (0, "No service is installed.\n")


def test_on_a_mac_an_agent_is_loaded_and_unloaded(
    command: Command, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(service, "manager_of", Launchd)
    loaded = f'"{tmp_path}/loaded"'
    cases = f"bootstrap*) echo > {loaded};; bootout*) : > {loaded};;"
    stand_in(tmp_path, "launchctl", f'{cases} print*.node) [ -s {loaded} ] && echo " pid = 7";;')
    agent = tmp_path / "home/Library/LaunchAgents/p2pdiloco.node.plist"
    assert command("install")[0] == command("status")[0] == 0 and agent.exists()
    assert command("remove")[0] == 0 and not agent.exists()
    assert [call.split()[0] for call in changes(tmp_path)] == ["enable", "bootstrap", "bootout"]


def test_a_node_a_bootstrap_peer_and_a_relay_each_have_a_service(
    command: Command, node: Path, tmp_path: Path
) -> None:
    first, relay = tmp_path / "first", data_directory() / "relay"
    (first / "first-peer").mkdir(parents=True)
    (first / "run.spec").touch()
    remember_bootstrap_peer(first)
    relay.mkdir()
    (relay / "relay.json").write_text("{}")
    assert "p2pdiloco bootstrap FILE --dir" in command("install", "--first-peer")[1]
    remember_options(first, ["/runs/run.toml", "--port=8601"])
    assert "its last start" in command("install", "--first-peer", "--", "--port", "1")[1]
    assert "no relay has run" in command("install", "--relay", "--dir", str(node))[1]

    for words in ([], ["--first-peer"], ["--dir", str(first)], ["--relay"], ["--dir", str(relay)]):
        assert command("install", *words)[0] == 0
    units = {path.name: path.read_text() for path in Systemd().path.parent.iterdir()}
    assert {name: "Nice=" in text for name, text in units.items()} == {
        "p2pdiloco.service": True,
        "p2pdiloco-first-peer.service": False,
        "p2pdiloco-relay.service": False,
    }
    assert job().directory == node and len({job(role).log_folder for role in ROLES}) == 3
    bootstrap_peer = ["bootstrap", f"--dir={first}", "/runs/run.toml", "--port=8601"]
    assert job(BOOTSTRAP_PEER).peer_arguments == bootstrap_peer
    assert job(RELAY).peer_arguments == ["relay", f"--dir={relay}"]

    stand_in(tmp_path, "systemctl", f"*relay*ActiveState*) echo failed;; {SYSTEMCTL}")
    code, said = command("status")
    assert code == 1 and said.count("is running") == 2 and "install --relay` starts it" in said
    assert command("status", "--first-peer")[0] == 0
    changes(tmp_path)
    assert "service remove --relay" in command("remove", "--first-peer")[1]
    assert changes(tmp_path)[0] == "--user stop p2pdiloco-first-peer.service"
    assert [role for role in ROLES if installed_job(Systemd(role))] == [NODE, RELAY]


@pytest.mark.parametrize("role", [role for role in ROLES if role.command in COMMANDS], ids=str)
def test_the_command_of_each_role_can_be_supervised(role: Role) -> None:
    file = ["run.toml"] if role == BOOTSTRAP_PEER else []
    words = [role.command, "--dir=/peer", *file, "--supervisor-fd=0", "--events"]
    assert COMMANDS[words[0]].parse(words[1:])["supervisor_fd"] == 0


def test_under_wsl_no_start_at_login_is_promised(
    command: Command, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(platform, "release", lambda: "5.15.167.4-microsoft-standard-WSL2")
    code, said = command("install")
    assert code == 0 and "instanceIdleTimeout=-1" in said and "at login" not in said


def test_given_options_replace_the_remembered_ones(command: Command) -> None:
    assert command("install", "--", "--device", "cpu")[0] == 0
    assert job().options == ("--port=8700", "--device=cpu")


@pytest.mark.parametrize(
    ("words", "cause"),
    [
        (["p2pdiloco:secret"], "takes no invite"),
        (["--", "--threads", "2"], "--threads is not for the service"),
        (["--", "--dir", "x"], "before the `--`"),
        (["--", "--base", "a\nExecStart=b"], "control character"),
        (["--dir", "nowhere"], "no node has joined"),
        (["--first-peer"], "p2pdiloco bootstrap FILE"),
        (["--relay"], "no relay has run"),
    ],
)
def test_what_cannot_be_installed_is_refused(
    command: Command, words: list[str], cause: str
) -> None:
    code, said = command("install", *words)
    assert code == 2 and cause in said and not Systemd().path.exists()


def test_a_running_node_and_unknown_options_are_mentioned(command: Command, node: Path) -> None:
    (node / "join-options.json").unlink()
    with lock_directory(node):
        code, said = command("install")
    assert code == 0 and "takes over" in said and "are not known" in said


def test_the_service_of_a_finished_node_starts_only_with_follow(
    command: Command, node: Path
) -> None:
    save_record(node, replace(NEW_RECORD, ended="finished"))
    assert command("install")[0] == 2
    assert command("install", "--", "--follow")[0] == 0 and "--follow" in job().options

    save_record(node, replace(NEW_RECORD, ended="left"))
    assert command("install", "--", "--follow")[0] == 2


@pytest.mark.parametrize(("ended", "cause"), [("left", "has left"), ("finished", "is finished")])
def test_status_and_install_say_that_a_node_has_ended(
    command: Command, node: Path, tmp_path: Path, ended: str, cause: str
) -> None:
    command("install")
    stand_in(tmp_path, "systemctl", "*ActiveState*) echo inactive;;")
    save_record(node, replace(NEW_RECORD, ended=ended))
    job().log_folder.mkdir()
    leave_note(job().log_folder, "last \x1b[2Jwords")
    code, said = command("status")
    assert code == 1 and cause in said and "last  [2Jwords" in said
    code, said = command("install")
    assert code == 2 and cause in said and f"p2pdiloco join --dir '{node}'" in said


@pytest.mark.parametrize("action", ["install", "remove", "status"])
def test_a_file_of_somebody_else_stays(command: Command, tmp_path: Path, action: str) -> None:
    unit = Systemd().path
    unit.parent.mkdir(parents=True)
    unit.write_text("[Service]\nExecStart=p2pdiloco join\n")
    code, said = command(action)
    assert code == 2 and "was not written by" in said
    assert unit.read_text().endswith("join\n") and not (tmp_path / "calls").exists()


def test_a_unit_of_that_name_in_another_folder_is_not_shadowed(
    command: Command, tmp_path: Path
) -> None:
    (other := tmp_path / "other.service").touch()
    stand_in(tmp_path, "systemctl", f'*FragmentPath*) echo "{other}";;')
    code, said = command("install")
    assert code == 2 and str(other) in said and not changes(tmp_path)


def test_a_failed_installation_leaves_no_file(command: Command, tmp_path: Path) -> None:
    stand_in(tmp_path, "systemctl", "*restart*) echo refused >&2; exit 1;;")
    code, said = command("install")
    assert code == 1 and "failed: refused" in said and not Systemd().path.exists()


@pytest.mark.parametrize(
    ("is_booted", "kernel", "advice"),
    [
        (False, "6.1.0", "as in most containers"),
        (False, "5.15.167.4-microsoft-standard-WSL2", "systemd=true"),
        (True, "6.1.0", "loginctl enable-linger"),
    ],
)
def test_a_missing_manager_is_named_as_the_cause(
    command: Command,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    is_booted: bool,
    kernel: str,
    advice: str,
) -> None:
    stand_in(tmp_path, "systemctl", "*) echo Failed to connect to bus >&2; exit 1;;")
    monkeypatch.setattr(systemd, "_BOOTED", tmp_path if is_booted else tmp_path / "none")
    monkeypatch.setattr(platform, "release", lambda: kernel)
    code, said = command("install")
    assert code == 2 and advice in said and not Systemd().path.exists()

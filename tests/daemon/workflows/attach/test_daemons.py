from pathlib import Path

from p2pdiloco_daemon.system.processes.command import Event
from p2pdiloco_daemon.workflows.attach.daemons import WARNINGS_MAX, OwnDaemon


def ended(daemon: OwnDaemon) -> str | None:
    daemon._command._reader.join()
    return daemon.why_ended()


def test_a_daemon_names_its_error_and_each_kind_of_warning_once() -> None:
    daemon = OwnDaemon(["join", "--prot", "1"])
    reason = ended(daemon)
    assert "unrecognized arguments: --prot" in reason and "join_options" in reason
    for number in range(3):
        daemon._on_event(Event("warning", f"Cannot use /d/{number}.merge: No space left"))
    assert daemon.take_warnings() == ["Cannot use /d/0.merge: No space left"]
    for length in range(2 * WARNINGS_MAX):
        daemon._on_event(Event("warning", "x" * length))
    assert len(daemon.take_warnings()) == WARNINGS_MAX - 1


def test_a_refusal_is_passed_on_as_the_daemon_worded_it(tmp_path: Path) -> None:
    reason = ended(OwnDaemon(["join", "--dir", str(tmp_path / "none")]))
    assert reason.startswith(f"there is no node in {tmp_path / 'none'}; give its invite")

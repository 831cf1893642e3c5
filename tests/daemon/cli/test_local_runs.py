"""Each command finds its run among those of this machine, and says which it took."""

import io
import json
import os
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

import pytest
from saved_runs import SavedRun

from p2pdiloco.errors import UserError
from p2pdiloco_daemon.cli import status
from p2pdiloco_daemon.cli.main import main
from p2pdiloco_daemon.limits.record import load_record
from p2pdiloco_daemon.owner.bootstrap_peer.files.owner_files import OwnerFiles
from p2pdiloco_daemon.status.whole_run import Overview
from p2pdiloco_daemon.storage import directories
from p2pdiloco_daemon.storage.files import lock_directory
from p2pdiloco_daemon.storage.join_options import remember_options
from p2pdiloco_daemon.storage.layout import LEARNER_OPTIONS_FILE, OPTIONS_FILE, UNDELIVERED_FILE
from p2pdiloco_daemon.storage.local_runs import Need, Purpose, local_peers, take_directory
from p2pdiloco_daemon.storage.page_file import note_page
from tests.daemon.status.test_view import status as page_status

pytestmark = pytest.mark.usefixtures("data")

Output = pytest.CaptureFixture[str]
MONDAY, TUESDAY = SavedRun.named("monday"), SavedRun.named("tuesday")


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


@pytest.fixture
def both_running(data: Path) -> Iterator[list[Path]]:
    """The nodes of two runs, of which all four peers run."""
    peers = [MONDAY.bootstrap_peer(), MONDAY.node(), TUESDAY.bootstrap_peer(), TUESDAY.node()]
    with ExitStack() as stack:
        for directory in peers:
            stack.enter_context(lock_directory(directory))
        yield peers[1::2]


def test_a_node_and_a_bootstrap_peer_are_one_run(capsys: Output) -> None:
    with lock_directory(MONDAY.bootstrap_peer()), lock_directory(node := MONDAY.node()):
        assert take_directory(None, Need.ANY) == node
    assert capsys.readouterr() == ("", f"run {MONDAY}\n")


def test_the_only_running_one_goes_before_the_one_started_last(capsys: Output) -> None:
    monday, tuesday = MONDAY.node(), TUESDAY.node()
    assert take_directory(None, Need.NODE) == tuesday
    told = f"run {TUESDAY}, the one started last; --run chooses another: {MONDAY}\n"
    assert capsys.readouterr().err == told
    with lock_directory(monday):
        assert take_directory(None, Need.NODE) == monday
        assert take_directory(None, Need.NODE, Purpose.START) == tuesday
    assert "the only one that is running" in capsys.readouterr().err


def test_the_owner_finds_a_run_on_own_data_by_the_name_of_its_file() -> None:
    run = SavedRun.named("own-data")
    node = run.node()
    files = OwnerFiles(run.bootstrap_peer(), run.signed)
    assert take_directory("own-data", Need.NODE) == node
    files.remember_key(Path("tickets-2.key"))
    assert take_directory("tickets-2", Need.NODE) == take_directory("own-data", Need.NODE) == node


@pytest.mark.parametrize("words", [["pause"], ["pause", "--run=tuesday"]])
def test_the_owners_node_is_paused_like_a_members_once_it_trains(words: list[str]) -> None:
    members, owners = MONDAY.node(), TUESDAY.bootstrap_peer()
    (owners / LEARNER_OPTIONS_FILE).parent.mkdir(exist_ok=True)
    remember_options(owners, [], LEARNER_OPTIONS_FILE)
    assert main(words) == 0
    assert load_record(owners).standing.is_paused and not load_record(members).standing.is_paused


def test_doctor_leaves_the_device_to_an_owners_node_that_runs(capsys: Output) -> None:
    owners = MONDAY.bootstrap_peer()
    (owners / LEARNER_OPTIONS_FILE).parent.mkdir(exist_ok=True)
    remember_options(owners, [], LEARNER_OPTIONS_FILE)
    with lock_directory(owners):
        assert main(["doctor", "--device"]) == 2
    assert "run `p2pdiloco pause` first" in capsys.readouterr().err


def test_leaving_does_not_promise_the_owner_that_join_brings_her_back(capsys: Output) -> None:
    owners = MONDAY.bootstrap_peer()
    assert main(["leave"]) == 0 and load_record(owners).ended == "left"
    assert "until the next `p2pdiloco train`" in capsys.readouterr().out


def test_only_the_needed_peer_counts() -> None:
    node = MONDAY.node()
    with lock_directory(bootstrap_peer := TUESDAY.bootstrap_peer()):
        assert main(["pause"]) == 0 and load_record(node).standing.is_paused
        assert take_directory(None, Need.BOOTSTRAP_PEER) == bootstrap_peer


@pytest.mark.parametrize(
    "words",
    [
        *("pause", "resume", "limit", "leave", "service install", "service install --first-peer"),
        *("invite", "revoke x", "amend --no-end", "rollback --best", "finish", "export x --push a"),
    ],
)
@pytest.mark.usefixtures("both_running")
def test_a_change_to_one_of_several_running_is_refused(words: str, capsys: Output) -> None:
    assert main(words.split()) == 2
    told = capsys.readouterr().err
    assert "choose with --run" in told and f"{MONDAY} in " in told and f"{TUESDAY} in " in told
    assert main([*words.split(), "--run", "friday"]) == 2
    assert "no run 'friday' has a" in capsys.readouterr().err


@pytest.mark.usefixtures("both_running")
def test_a_program_that_reads_is_not_refused(capsys: Output) -> None:
    assert main(["members", "--json"]) == 0
    out, err = capsys.readouterr()
    assert json.loads(out)["run"]["name"] == "tuesday" and str(MONDAY) in err


def test_a_terminal_is_asked(both_running: list[Path], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "stdin", Terminal("2\ntuesday\n3\n"))
    monkeypatch.setattr(sys, "stderr", shown := Terminal())
    assert [take_directory(None, Need.NODE) for _ in range(2)] == both_running
    assert f"2. {MONDAY}" in shown.getvalue()
    assert take_directory(None, Need.NODE, Purpose.READ) == both_running[1], "into a pipe"
    for answer in ("'3'", "''"):
        with pytest.raises(UserError, match=f"from 1 to 2, got {answer}"):
            take_directory(None, Need.NODE)


def test_a_run_is_chosen_by_name_or_by_the_beginning_of_its_id(both_running: list[Path]) -> None:
    namesake = SavedRun.named("monday")
    stopped = namesake.node()
    assert take_directory("monday", Need.NODE) == both_running[0]
    assert take_directory(namesake.signed.run_id[:7].upper(), Need.NODE) == stopped
    with pytest.raises(UserError, match="no run ''"):
        take_directory("", Need.NODE)


def test_bootstrap_peers_in_other_places_are_found(tmp_path: Path, data: Path) -> None:
    released, later = (
        MONDAY.bootstrap_peer(at=tmp_path / "a"),
        TUESDAY.bootstrap_peer(at=tmp_path / "b"),
    )
    unnoted = SavedRun.named("sunday").node()
    (unnoted / OPTIONS_FILE).unlink()
    os.utime(unnoted / "lock", (0, 0.5))
    (data / "last-first-peer").write_bytes(bytes(released))
    for directory in (later, later, later):
        directories.remember_bootstrap_peer(directory)
    assert [peer.directory for peer in local_peers()] == [later, released, unnoted]


def test_status_shows_a_finished_run(capsys: Output) -> None:
    node = MONDAY.node(10, "finished")
    assert main(["status"]) == 0
    out = capsys.readouterr().out
    assert out.startswith("The run is finished.\n") and f"export model --from {node}" in out
    (node / UNDELIVERED_FILE).touch()
    assert main(["status", "--json", "--dir", str(node)]) == 0
    shown = json.loads(capsys.readouterr().out)
    assert (shown["state"], shown["run"]["name"]) == ("finished", "monday")
    assert shown["completion"]["percent"] == 100 and "owner may lack" in shown["sentence"]


def test_status_shows_how_far_a_stopped_run_is_and_exits_as_before(capsys: Output) -> None:
    bootstrap_peer = MONDAY.bootstrap_peer(4)
    for words in ([], ["--dir", str(bootstrap_peer)]):
        assert main(["status", *words]) == 2
        out, err = capsys.readouterr()
        assert "40 %, 400 of 1,000 tokens" in out and f"{bootstrap_peer} is not running" in err
    with lock_directory(bootstrap_peer):
        assert main(["status"]) == 0
    assert "is starting" in capsys.readouterr().out


def test_status_shows_a_bootstrap_peer_alone_and_beside_its_node(
    capsys: Output, monkeypatch: pytest.MonkeyPatch
) -> None:
    of_run = {
        "run": page_status().to_json()["run"] | {"id": MONDAY.signed.run_id, "name": "monday"}
    }
    pages = {
        1: replace(page_status(), overview=Overview()).to_json()
        | of_run
        | {"sentence": "Following."},
        2: page_status().to_json() | of_run | {"sentence": "Training."},
    }
    monkeypatch.setattr(status, "read_status", lambda page: pages[page.port])
    monkeypatch.setattr("p2pdiloco_daemon.storage.page_file.is_listening", lambda port: True)
    bootstrap_peer, node = MONDAY.bootstrap_peer(), MONDAY.node()

    def shown(*words: str) -> str:
        assert main(["status", *words]) == 0
        return capsys.readouterr().out

    with lock_directory(bootstrap_peer):
        token = note_page(bootstrap_peer, 1).token
        assert shown().startswith("Following.") and f"/?token={token}\n" in shown()
        assert json.loads(shown("--json"))["first_peer"]["sentence"] == "Following."
        with lock_directory(node):
            own_token = note_page(node, 2).token
            assert token in shown() and own_token in shown()
            assert shown().startswith("Training.") and "whole run     Following." in shown()
            assert "The bootstrap peer:\nFollowing." in shown("--all")
            assert shown("--dir", str(bootstrap_peer)).startswith("Following.")
            both = json.loads(shown("--json", "--dir", str(node)))
            assert (both["sentence"], both["first_peer"]["sentence"]) == ("Training.", "Following.")
            pages[1]["remaining"] = "export"
            assert json.loads(shown("--json"))["remaining"] == "export"
            note_page(bootstrap_peer, 0)  # Its page has closed, and anybody may have the port.
            assert "first_peer" not in json.loads(shown("--json"))

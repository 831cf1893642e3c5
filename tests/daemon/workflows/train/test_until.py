"""`train --until` keeps its deadline across restarts, and refuses one that cannot be met."""

import asyncio
import errno
import os
import re
import time
from datetime import datetime, timedelta
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from saved_runs import END_TOKENS, SavedRun

from p2pdiloco.errors import UserError
from p2pdiloco.limits.times import Deadline, read_hours
from p2pdiloco.protocol.deadline import MoveEnd
from p2pdiloco.protocol.signed.orders import Amendment, Finish, Order, Start
from p2pdiloco_daemon.cli.main import main
from p2pdiloco_daemon.owner.bootstrap_peer.context import BootstrapPeerOptions
from p2pdiloco_daemon.owner.bootstrap_peer.deadline_keeper import DeadlineSigner
from p2pdiloco_daemon.owner.bootstrap_peer.files.deadline_file import move_end
from p2pdiloco_daemon.owner.bootstrap_peer.files.directory import DEADLINE_FILE, SKIP_FILE
from p2pdiloco_daemon.owner.bootstrap_peer.options import BootstrapOptions
from p2pdiloco_daemon.owner.preflight.forecast import WorkForecast, keep_work_forecast
from p2pdiloco_daemon.storage.exports import EXPORTED_FILE
from p2pdiloco_daemon.workflows.train.until import Until

MERGED = 100


def peer_of(run: SavedRun, directory: Path) -> BootstrapPeerOptions:
    (directory / "genesis").mkdir(exist_ok=True)
    keep_work_forecast(directory, WorkForecast.of_loading(100.0))
    flags = BootstrapOptions(dir=directory)
    return BootstrapPeerOptions(flags=flags, run=run.signed, owner=run.owner, say=print)


@pytest.fixture
def peer(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> BootstrapPeerOptions:
    """The bootstrap peer of a run that has merged `MERGED` tokens."""
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path))
    run = SavedRun.named("a", inner={"schedule": "linear"})
    return peer_of(run, run.bootstrap_peer(at=tmp_path / "peer"))


def deadline(text: str, in_s: float) -> Deadline:
    return Deadline(text=text, set_at=time.time(), due_at=time.time() + in_s)


def start(peer: BootstrapPeerOptions, given: Deadline | None, *forget: str) -> Deadline | None:
    limit = Until.wanted(peer.directory, given, forget, num_exports=1).settle(peer)
    return limit.deadline if limit else None


def end_of(peer: BootstrapPeerOptions) -> int | None:
    return peer.owner_files.orders().end_instead_of(END_TOKENS)


def test_a_restart_keeps_the_deadline_until_another_is_given(peer: BootstrapPeerOptions) -> None:
    first = deadline("8h", 8 * 3600)
    other = deadline("9h", 9 * 3600)
    assert start(peer, first) == first
    assert start(peer, deadline("8h", 9 * 3600)) == start(peer, None) == first
    assert start(peer, other) == start(peer, None) == other
    assert start(peer, None, "until") is start(peer, None) is None


@pytest.mark.parametrize(
    ("text", "is_typed", "has_ended", "is_kept"),
    [
        ("07:00", True, False, False),
        ("07:00", True, True, True),
        ("07:00", False, False, True),
        ("1h", True, False, True),
    ],
)
def test_after_its_deadline_only_a_typed_time_of_day_gives_an_unfinished_run_another_night(
    peer: BootstrapPeerOptions,
    monkeypatch: pytest.MonkeyPatch,
    text: str,
    is_typed: bool,
    has_ended: bool,
    is_kept: bool,
) -> None:
    first = start(peer, deadline(text, 3600))
    move_end(peer.owner_files, peer.owner, MERGED if has_ended else 2 * MERGED)
    later = time.time() + 7200
    monkeypatch.setattr(time, "time", lambda: later)
    given = deadline(text, 23 * 3600) if is_typed else None
    assert start(peer, given) == (first if is_kept else given)
    assert (end_of(peer) == END_TOKENS) != is_kept


def test_a_full_disk_delays_only_the_saving_of_the_deadlines_orders(
    peer: BootstrapPeerOptions, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    given: list[Order] = []
    signer = DeadlineSigner(peer, SimpleNamespace(take_orders=given.extend))
    with monkeypatch.context() as full_disk:
        full_disk.setattr(os, "fsync", Mock(side_effect=OSError(errno.ENOSPC, "No space left")))
        for order in (Start(), MoveEnd(300), MoveEnd(200)):
            assert asyncio.run(signer.give(order))
        assert not asyncio.run(signer.give(MoveEnd(200)))
    assert [each.number for each in given] == [1, 2, 3] and end_of(peer) == END_TOKENS
    assert caplog.text.count("cannot be saved yet") == 1
    asyncio.run(signer.save())
    assert peer.owner_files.orders().orders == given
    assert move_end(peer.owner_files, peer.owner, None) and end_of(peer) == END_TOKENS


@pytest.mark.parametrize("is_typed_again", [False, True])
def test_an_extension_on_the_next_day_is_free_of_the_old_deadline(
    peer: BootstrapPeerOptions, monkeypatch: pytest.MonkeyPatch, is_typed_again: bool
) -> None:
    start(peer, deadline("07:00", 3600))
    move_end(peer.owner_files, peer.owner, MERGED)
    later = time.time() + 7200
    monkeypatch.setattr(time, "time", lambda: later)
    peer.issue(Amendment(end_tokens=500))
    given = deadline("07:00", 23 * 3600) if is_typed_again else None
    assert start(peer, given) == given and end_of(peer) == 500


def test_an_extension_takes_back_a_request_to_skip_the_evaluation(
    peer: BootstrapPeerOptions,
) -> None:
    request = peer.directory / SKIP_FILE
    request.touch()
    peer.issue(Finish())
    assert request.exists()
    peer.issue(Amendment(end_tokens=500))
    assert not request.exists()


@pytest.mark.parametrize(("in_hours", "is_warned"), [(2, False), (5, True)])
def test_a_deadline_outside_the_machines_hours_gets_a_warning(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], in_hours: int, is_warned: bool
) -> None:
    start, end = (datetime.now() + timedelta(hours=hours) for hours in (0, 4))
    until = Until(tmp_path, deadline("", 3600 * in_hours), num_exports=1)
    until.warn_of_hours(read_hours(f"{start:%I:%M%p}-{end:%I:%M%p}"))
    assert ("--hours" in capsys.readouterr().err) == is_warned


def test_a_repeated_command_knows_that_the_deadline_was_met(peer: BootstrapPeerOptions) -> None:
    def is_met(given: Deadline | None) -> bool:
        limit = Until.wanted(peer.directory, given, (), num_exports=1).settle(peer)
        return bool(limit and limit.is_met)

    start(peer, deadline("8h", 8 * 3600))
    move_end(peer.owner_files, peer.owner, MERGED)
    assert not is_met(None)
    (peer.directory / EXPORTED_FILE).touch()
    assert is_met(None) and not is_met(deadline("9h", 9 * 3600))


def test_each_change_of_the_deadline_is_told(
    peer: BootstrapPeerOptions, capsys: pytest.CaptureFixture[str]
) -> None:
    start(peer, deadline("8h", 8 * 3600))
    assert "the deadline is now " in capsys.readouterr().err
    start(peer, None, "until")
    assert "no deadline now" in capsys.readouterr().err
    (peer.directory / DEADLINE_FILE).write_text("{")
    start(peer, None)
    assert "the last deadline is lost" in capsys.readouterr().err


def test_a_refusal_names_a_length_that_is_accepted(peer: BootstrapPeerOptions) -> None:
    with pytest.raises(UserError, match=r"the earliest is \d\d:\d\d") as refusal:
        start(peer, deadline("5min", 300))
    assert start(peer, None) is None, "a refused deadline is not remembered"
    minutes = int(re.findall(r"--until (\d+)min", str(refusal.value))[0])
    assert minutes <= 7 and start(peer, deadline("later", 60 * (minutes - 1)))


@pytest.mark.parametrize(
    ("moved_to", "given", "forget", "expected"),
    [
        (MERGED, "8h", (), MERGED),
        (MERGED, "9h", (), END_TOKENS),
        (2 * MERGED, "9h", (), END_TOKENS),
        (2 * MERGED, None, ("until",), END_TOKENS),
    ],
)
def test_a_run_that_its_deadline_has_cut_continues_under_another_or_none(
    peer: BootstrapPeerOptions,
    moved_to: int,
    given: str | None,
    forget: tuple[str, ...],
    expected: int,
) -> None:
    start(peer, deadline("8h", 8 * 3600))
    assert move_end(peer.owner_files, peer.owner, moved_to)
    start(peer, deadline(given, 9 * 3600) if given else None, *forget)
    assert end_of(peer) == expected


def test_a_move_keeps_the_owners_rate_and_earlier_end(peer: BootstrapPeerOptions) -> None:
    files = peer.owner_files
    peer.issue(Amendment(inner_learning_rate=0.5, end_tokens=500))
    assert not move_end(files, peer.owner, 700)
    assert move_end(files, peer.owner, 300) and end_of(peer) == 300
    assert move_end(files, peer.owner, 700)
    assert files.orders().amendment == Amendment(inner_learning_rate=0.5, end_tokens=500)
    peer.issue(Finish())
    assert not move_end(files, peer.owner, 300)


def test_a_constant_rate_gets_a_warning(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path))
    run = SavedRun.named("a")
    start(peer_of(run, run.bootstrap_peer(at=tmp_path / "peer")), deadline("8h", 8 * 3600))
    assert "does not decay" in capsys.readouterr().err


def test_an_unclear_time_is_refused_before_anything_is_written(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    assert main(["train", "--model=base", "--data=chats.jsonl", "--until=7"]) == 2
    assert "07:00 or 7am" in capsys.readouterr().err and not list(tmp_path.iterdir())

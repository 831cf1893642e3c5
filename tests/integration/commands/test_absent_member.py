"""`train --own-data` trains without an absent friend, and only its epochs wait for her."""

import re
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest
from chat_loss import answer_loss
from tiny_checkpoint import unseen_chats, write_chats, write_checkpoint

from benchmarks.harness.daemons import PATIENCE_S, NodeProcess, PagedDaemon, free_port, wait_until
from benchmarks.harness.launchers import FORKED, Executed, Launcher
from p2pdiloco_bootstrap.membership.invite import PREFIX
from p2pdiloco_daemon.cli.main import main
from p2pdiloco_daemon.status.view import JsonObject

pytestmark = [
    pytest.mark.loopback,
    pytest.mark.slow,
]

RARE_POLLS = """
import sys

from p2pdiloco_daemon.cli.main import main
from p2pdiloco_daemon.owner.bootstrap_peer import members_writer

assert members_writer.WRITE_PERIOD_S
members_writer.WRITE_PERIOD_S = 3600.0
sys.exit(main(sys.argv[sys.argv.index("train") :]))
"""
"""An owner whose run is over before the first poll for orders, as on a fast machine."""


@contextmanager
def owner_who_invites_anna(
    folder: Path, *end: str, launcher: Launcher = FORKED
) -> Iterator[PagedDaemon]:
    """Runs `train` on the base model in `base`, which exports into `a-model`."""
    model = write_checkpoint(folder / "base")
    what = ["--model", str(model), "--data", str(write_chats(folder / "chats.jsonl")), *end]
    where = ["--listen", "127.0.0.1", "--port", str(free_port()), "--status-port", "0"]
    where += ["--no-upnp", "--threads", "1"]
    words = ["train", str(folder / "a.toml"), "--own-data", "--invite", "Anna", *what, *where]
    owner = PagedDaemon(folder / "owner", words, launcher=launcher)
    try:
        yield owner
    finally:
        owner.end()


def has_learnt(folder: Path) -> bool:
    base, exported = (answer_loss(folder / name, unseen_chats()) for name in ("base", "a-model"))
    return exported < base


def waits_for_anna(status: JsonObject) -> bool:
    return "min for Anna, whose data" in status["sentence"]


def have_both_merged(status: JsonObject) -> bool:
    return sum(each["tokens_merged"] > 500 for each in status["overview"]["accounts"]) == 2


@pytest.mark.exhaustive
def test_an_end_in_tokens_is_reached_without_the_friend(tmp_path: Path) -> None:
    with owner_who_invites_anna(tmp_path, "--end-tokens", "600") as owner:
        assert owner.process.wait(PATIENCE_S) == 0, owner.words()
    assert "Waiting up to" not in owner.words()
    assert "ended without Anna" in owner.words()
    assert has_learnt(tmp_path)


def test_the_friend_is_waited_for_however_short_the_run_is(tmp_path: Path) -> None:
    launcher = Executed((sys.executable, "-c", RARE_POLLS), is_supervised=False)
    with owner_who_invites_anna(tmp_path, launcher=launcher) as owner:
        completion = owner.until("the wait for a late member", waits_for_anna)["completion"]
    assert completion["tokens_merged"] < completion["end_tokens"] / 2


@pytest.mark.exhaustive
@pytest.mark.parametrize("command", ["finish", "start"])
def test_a_script_that_ends_the_wait_gets_a_trained_model(tmp_path: Path, command: str) -> None:
    with owner_who_invites_anna(tmp_path) as owner:
        alone = owner.until("the wait for a late member", waits_for_anna)
        assert main([command, "--dir", alone["directory"]]) == 0
        assert owner.process.wait(PATIENCE_S) == 0, owner.words()
    assert "ended without Anna" in owner.words()
    assert has_learnt(tmp_path)


@pytest.mark.exhaustive
def test_a_late_friend_trains_her_part_of_the_default_epochs(tmp_path: Path) -> None:
    with owner_who_invites_anna(tmp_path) as owner, ExitStack() as stack:
        invite = owner.line_starting(PREFIX)
        owner.until("the wait for a late member", waits_for_anna)
        data = ["--data", str(tmp_path / "chats.jsonl")]
        anna = NodeProcess(tmp_path / "anna", invite, options=[*data, "--stay"])
        stack.callback(anna.end)
        last = anna.until("the end", lambda status: status["state"] == "finished")
        assert owner.process.wait(PATIENCE_S) == 0, owner.words()
    her_tokens = last["tokens"]["merged"] / len(last["fragments"])
    assert her_tokens > last["completion"]["end_tokens"] / 5
    assert "ended without" not in owner.words()


@pytest.mark.exhaustive
def test_a_friend_is_waited_for_and_the_last_model_with_her_is_exported(tmp_path: Path) -> None:
    model = tmp_path / "base"
    with owner_who_invites_anna(tmp_path, "--epochs", "1000") as owner, ExitStack() as stack:
        invite = owner.line_starting(PREFIX)
        alone = owner.until("the wait for a late member", waits_for_anna)
        directory = alone["directory"]
        head_start = alone["completion"]["end_tokens"] // 1000

        data = ["--data", str(tmp_path / "chats.jsonl")]
        anna = NodeProcess(tmp_path / "anna", invite, options=data)
        stack.callback(anna.end)
        together = owner.until("the work of both", have_both_merged)
        end = head_start + 2 * alone["completion"]["end_tokens"]
        assert together["completion"]["end_tokens"] == end

        anna.kill()
        owner.until("the wait for an absent member", waits_for_anna)
        assert main(["start", "--dir", directory]) == 0
        wait_until("the advice", lambda: "--kept" in owner.words())
        status = owner.until("the warning", lambda status: "without Anna" in status["sentence"])
        end = status["completion"]["tokens_merged"] + 2000
        assert main(["amend", "--end-tokens", str(end), "--dir", directory]) == 0
        wait_until("the wait at the end", lambda: "Anna, who may have finished" in owner.words())
        assert main(["finish", "--dir", directory]) == 0
        assert owner.process.wait(PATIENCE_S) == 0, owner.words()

    assert "Traceback" not in owner.words() and "for Anna, whose data" in owner.words()
    (version,) = re.findall(r"ended without Anna.* --kept (\d+)", owner.words())
    kept = tmp_path / "kept"
    assert main(["export", str(kept), "--from", directory, "--kept", "99999"]) != 0
    assert main(["export", str(kept), "--from", directory, "--kept", version]) == 0
    losses = [answer_loss(each, unseen_chats()) for each in (model, kept, tmp_path / "a-model")]
    assert losses[0] > losses[1] != losses[2]
    both = (each / "model.safetensors" for each in (kept, tmp_path / "a-model-with-all-members"))
    assert len({each.read_bytes() for each in both}) == 1

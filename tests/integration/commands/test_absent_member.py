"""`train --own-data` waits for a friend, counts her data, and keeps the model when she leaves."""

import re
from contextlib import ExitStack
from pathlib import Path

import pytest
from chat_loss import answer_loss
from tiny_checkpoint import unseen_chats, write_chats, write_checkpoint

from benchmarks.harness.daemons import PATIENCE_S, NodeProcess, PagedDaemon, free_port, wait_until
from p2pdiloco_bootstrap.membership.invite import PREFIX
from p2pdiloco_daemon.cli.main import main
from p2pdiloco_daemon.status.view import JsonObject

pytestmark = [pytest.mark.loopback, pytest.mark.slow]


def waits_for_anna(status: JsonObject) -> bool:
    return "min for Anna, whose data" in status["sentence"]


def have_both_merged(status: JsonObject) -> bool:
    return sum(each["tokens_merged"] > 500 for each in status["overview"]["accounts"]) == 2


@pytest.mark.exhaustive
@pytest.mark.train_command
def test_a_friend_is_waited_for_and_the_last_model_with_her_is_exported(tmp_path: Path) -> None:
    model = write_checkpoint(tmp_path / "base")
    data = ["--data", str(write_chats(tmp_path / "chats.jsonl"))]
    where = ["--listen", "127.0.0.1", "--port", str(free_port()), "--status-port", "0"]
    what = ["--model", str(model), *data, "--own-data", "--epochs", "1000", "--invite", "Anna"]
    with ExitStack() as stack:
        owner = PagedDaemon(tmp_path / "owner", ["train", str(tmp_path / "a.toml"), *what, *where])
        stack.callback(owner.end)
        invite = owner.line_starting(PREFIX)
        alone = owner.until("the wait for a late member", waits_for_anna)
        directory = alone["directory"]

        anna = NodeProcess(tmp_path / "anna", invite, options=data)
        stack.callback(anna.end)
        assert not owner.get()["completion"]["tokens_merged"]
        together = owner.until("the work of both", have_both_merged)
        assert together["completion"]["end_tokens"] == 2 * alone["completion"]["end_tokens"]

        anna.kill()
        owner.until("the wait for an absent member", waits_for_anna)
        assert main(["start", "--dir", directory]) == 0
        wait_until("the advice", lambda: "--kept" in owner.words())
        status = owner.until("the warning", lambda status: "without Anna" in status["sentence"])
        end = status["completion"]["tokens_merged"] + 2000
        assert main(["amend", "--end-tokens", str(end), "--dir", directory]) == 0
        assert owner.process.wait(PATIENCE_S) == 0, owner.words()

    assert "Traceback" not in owner.words() and "for Anna, whose data" in owner.words()
    (version,) = re.findall(r"ended without Anna.* --kept (\d+)", owner.words())
    kept = tmp_path / "kept"
    assert main(["export", str(kept), "--from", directory, "--kept", "99999"]) != 0
    assert main(["export", str(kept), "--from", directory, "--kept", version]) == 0
    losses = [answer_loss(each, unseen_chats()) for each in (model, kept, tmp_path / "a-model")]
    assert losses[0] > losses[1] != losses[2]

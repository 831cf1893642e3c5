"""A friend joins before the run is signed, and her invite outlasts the owner's failed tries."""

import math
import signal
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import psutil
import pytest
from tiny_checkpoint import tiny_model, write_chats, write_checkpoint

from benchmarks.harness.daemons import (
    LEAVE_S,
    PATIENCE_S,
    NodeProcess,
    PagedDaemon,
    free_port,
    is_running,
    wait_until,
    words_of,
)
from p2pdiloco_bootstrap.membership.invite import PREFIX
from p2pdiloco_daemon.cli.main import main
from p2pdiloco_daemon.owner.preflight.launch import DRAFT_CHECK

pytestmark = [pytest.mark.loopback, pytest.mark.slow]


class Tries:
    """The owner's starts of `train` in one folder, and the friend who has her first invite."""

    def __init__(self, folder: Path, stack: ExitStack) -> None:
        self.base = write_checkpoint(folder / "base")
        self._folder = folder
        self._stack = stack
        self._count = 0
        data = write_chats(folder / "chats.jsonl")
        self._words = ["train", str(folder / "sums.toml"), "--model", str(self.base)]
        self._words += ["--data", str(data), "--invite", "anna", "--wait-for", "2"]
        self._words += ["--listen", "127.0.0.1", "--no-upnp", "--status-port", "0"]
        self._words += ["--port", str(free_port())]

    def start(self, *more: str) -> PagedDaemon:
        self._count += 1
        owner = PagedDaemon(self._folder / f"try-{self._count}", [*self._words, *more])
        self._stack.callback(owner.end)
        return owner

    def hold_check(self, owner: PagedDaemon) -> psutil.Process:
        """Suspends the check when it has written the rows, so that they could be given away."""
        deadline = time.monotonic() + PATIENCE_S
        while not any(self._folder.glob("home/**/run-files/data/*.shard")):
            assert owner.is_alive and time.monotonic() < deadline, owner.words()
            time.sleep(0.01)
        running = filter(psutil.Process.is_running, owner.children())
        [check] = [each for each in running if DRAFT_CHECK.module in words_of(each)]
        check.suspend()
        return check

    def join(self, owner: PagedDaemon) -> NodeProcess:
        anna = NodeProcess(self._folder / "anna", owner.line_starting(PREFIX))
        self._stack.callback(anna.end)
        return anna

    def until_base_is_at(self, anna: NodeProcess) -> None:
        wanted = (self.base / "model.safetensors").read_bytes()
        hers = anna.directory / "run-files" / "base" / "model.safetensors"
        wait_until("the base", lambda: hers.exists() and hers.read_bytes() == wanted)


@pytest.fixture
def tries(tmp_path: Path) -> Iterator[Tries]:
    with ExitStack() as stack:
        yield Tries(tmp_path, stack)


def until_told(anna: NodeProcess, words: str) -> None:
    anna.until(words, lambda status: words in status["sentence"])


def has_rows(anna: NodeProcess) -> bool:
    return any(anna.directory.glob("run-files/data/*"))


def test_a_friend_gets_the_base_during_a_check_that_fails_and_rows_only_when_it_is_mended(
    tries: Tries,
) -> None:
    broken = tiny_model()
    broken.get_input_embeddings().weight.data.fill_(math.nan)
    broken.save_pretrained(tries.base)
    owner = tries.start()
    check = tries.hold_check(owner)
    anna = tries.join(owner)
    tries.until_base_is_at(anna)
    until_told(anna, "still preparing")
    check.resume()
    assert owner.process.wait(PATIENCE_S) != 0
    assert "invites stay valid" in owner.words() and "Traceback" not in owner.words()
    until_told(anna, "failed the owner's check")
    assert not has_rows(anna)

    tiny_model().save_pretrained(tries.base)
    owner = tries.start("--lr", "0.001")
    wait_until("her rows", lambda: has_rows(anna))
    tries.until_base_is_at(anna)
    assert "still admit anna" in owner.words()


@pytest.mark.exhaustive
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL])
def test_a_friend_waits_out_an_owner_who_is_stopped_before_signing(
    tries: Tries, number: signal.Signals
) -> None:
    owner = tries.start("--epochs", "1")
    tries.hold_check(owner)
    anna = tries.join(owner)
    until_told(anna, "still preparing")
    owner.children()
    owner.process.send_signal(number)
    assert owner.process.wait(LEAVE_S) != 0 and "Traceback" not in owner.words()
    wait_until("the end of its children", owner.left_nothing, LEAVE_S)
    until_told(anna, "gone offline")
    assert not has_rows(anna)

    owner = tries.start("--epochs", "1")
    assert owner.process.wait(PATIENCE_S) == 0, owner.words()
    assert anna.process.wait(PATIENCE_S) == 0, anna.words()


@pytest.mark.exhaustive
def test_the_check_becomes_the_learner_and_a_pause_frees_its_model(tries: Tries) -> None:
    owner = tries.start("--epochs", "1000")
    check = tries.hold_check(owner)
    check.resume()
    directory = owner.until("its learner", lambda status: "1 of 2" in status["sentence"])[
        "directory"
    ]
    wait_until("the check to be the learner", lambda: owner.learner() == check)
    assert main(["pause", "--dir", directory]) == 0
    wait_until("its end", lambda: not is_running(check))
    assert main(["resume", "--dir", directory]) == 0
    wait_until("a new learner", owner.learner)

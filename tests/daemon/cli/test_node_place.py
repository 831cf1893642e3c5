"""`train` and any number of `join`s share one home, and each finds its own node again."""

import shutil
import time
from contextlib import ExitStack, closing
from itertools import permutations
from pathlib import Path
from unittest.mock import patch

import pytest
from saved_runs import SavedRun

from p2pdiloco.errors import DirectoryInUseError
from p2pdiloco_bootstrap.membership.identity import Identity
from p2pdiloco_bootstrap.membership.invite import make_invite
from p2pdiloco_daemon.cli import join
from p2pdiloco_daemon.member import claim as node_claim
from p2pdiloco_daemon.member.options import JoinOptions
from p2pdiloco_daemon.member.place import reserve_for_owner
from p2pdiloco_daemon.storage.directories import node_directory
from p2pdiloco_daemon.storage.local_runs import Need, Purpose, take_directory
from p2pdiloco_daemon.storage.lock_probe import UNDELIVERED_FILE
from p2pdiloco_daemon.system.sensors import this_machine

RUN = SavedRun.named("chats")
RUN_ID = RUN.signed.run_id
KEYS = {name: Identity.generate() for name in ("owner", "anna", "bert")}


@pytest.fixture(autouse=True)
def no_log(data: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(node_claim, "configure_logging", lambda: None)


def reserve() -> Path:
    return reserve_for_owner(RUN_ID, [KEYS[name].public_key for name in ("anna", "bert")])


def start(running: ExitStack, name: str, *options: str, overtaken_by: str = "") -> Path:
    """Takes a `join` as far as its lock. Another may start between its choice and that."""
    address = f"/ip4/127.0.0.1/tcp/1/p2p/{RUN.owner.peer_id}"
    invite = make_invite(RUN.owner, RUN_ID, [address], time.time() + 3600, KEYS[name])
    typed = join.parse_options([invite, "--port=0", "--listen=127.0.0.1:0", *options])
    rivals = overtaken_by.split()

    def overtaken(options: JoinOptions) -> JoinOptions:
        if rivals:
            start(running, rivals.pop())
        return options

    with patch.object(JoinOptions, "recalled", overtaken):
        claim = node_claim.claim_node(typed, this_machine())
    running.enter_context(closing(claim.fds))
    return claim.options.directory


def start_all(running: ExitStack, names: tuple[str, ...]) -> dict[str, Path]:
    own = f"--dir={reserve()}"
    return {name: start(running, name, *[own] * (name == "owner")) for name in names}


def start_and_stop(name: str) -> Path:
    with ExitStack() as running:
        return start(running, name)


@pytest.mark.parametrize("order", list(permutations(KEYS)), ids="-".join)
def test_each_has_its_own_node_in_any_order_and_when_typed_again(order: tuple[str, ...]) -> None:
    with ExitStack() as running:
        places = start_all(running, order)
        with pytest.raises(DirectoryInUseError):
            start(running, "anna")
    with ExitStack() as running:
        assert start_all(running, order[::-1]) == places and len(set(places.values())) == 3


def test_two_that_choose_at_the_same_moment_both_start() -> None:
    with ExitStack() as running:
        assert start(running, "anna", overtaken_by="bert") != node_directory(RUN_ID)


def test_a_new_invite_goes_on_with_a_stopped_node() -> None:
    assert start_and_stop("anna") == start_and_stop("bert") == node_directory(RUN_ID)


def test_a_new_invite_is_for_the_node_that_still_serves_the_final_model() -> None:
    with ExitStack() as running:
        undelivered = start(running, "anna") / UNDELIVERED_FILE
        undelivered.parent.mkdir()
        undelivered.touch()
        with pytest.raises(DirectoryInUseError):
            start(running, "bert")


def test_beside_train_a_stopped_node_stays_its_members() -> None:
    own, annas, berts = reserve(), start_and_stop("anna"), start_and_stop("bert")
    assert len({own, annas, berts}) == 3
    shutil.rmtree(annas)
    assert start_and_stop("bert") == berts


@pytest.mark.parametrize("name", ["owner", "anna"])
def test_the_directory_of_an_earlier_release_stays_with_whoever_had_it(name: str) -> None:
    assert start_and_stop(name) == node_directory(RUN_ID)
    with ExitStack() as running:
        assert start_all(running, tuple(KEYS))[name] == node_directory(RUN_ID)


def test_a_command_means_the_member_and_names_the_other(capsys: pytest.CaptureFixture[str]) -> None:
    own = reserve()
    with ExitStack() as training:
        with ExitStack() as joined:
            annas = start(joined, "anna")
            start(training, "owner", f"--dir={own}")
            assert take_directory(None, Need.NODE) == annas
            assert f"--dir chooses another: {own}" in capsys.readouterr().err
        assert take_directory(None, Need.NODE) == own
        assert take_directory(None, Need.NODE, Purpose.START) == annas

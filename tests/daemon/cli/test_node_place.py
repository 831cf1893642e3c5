"""`train` and any number of `join`s share one home, and each finds its own node again."""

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
from p2pdiloco_daemon.storage.directories import node_directory
from p2pdiloco_daemon.storage.layout import UNDELIVERED_FILE
from p2pdiloco_daemon.system.sensors import this_machine

RUN = SavedRun.named("chats")
RUN_ID = RUN.signed.run_id
KEYS = {name: Identity.generate() for name in ("anna", "bert", "cleo")}


@pytest.fixture(autouse=True)
def no_log(data: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(node_claim, "configure_logging", lambda: None)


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
    return {name: start(running, name) for name in names}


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

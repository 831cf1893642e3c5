"""An export takes the fresher of a stopped node and its first peer, and says what may be newer."""

from pathlib import Path

import pytest

from p2pdiloco_daemon.cli.directories import remember_first_peer
from p2pdiloco_daemon.cli.freshness import fresher, why_not_final
from p2pdiloco_daemon.first_peer.members_file import MemberEntry, MembersFile, write_members
from p2pdiloco_daemon.storage.files import lock_directory
from p2pdiloco_daemon.storage.node_directory import JOIN_FILE, SPEC_FILE
from p2pdiloco_daemon.storage.store import Store


def with_merges(directory: Path, version: int) -> Path:
    with Store(directory, 1) as store:
        store.save_merge(0, version, b"payload", b"record")
    (directory / SPEC_FILE).write_text("a run")
    return directory


@pytest.fixture
def node(tmp_path: Path) -> Path:
    (with_merges(tmp_path / "node", 9) / JOIN_FILE).touch()
    return tmp_path / "node"


@pytest.fixture
def first_peer(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.delenv("XDG_DATA_HOME", raising=False)
    remember_first_peer(directory := with_merges(tmp_path / "first", 12))
    return directory.resolve()


def test_the_first_peer_wins_only_over_a_stopped_node_of_its_run(
    node: Path, first_peer: Path
) -> None:
    assert fresher(node) == first_peer and "3 more merges" in why_not_final(node)
    with lock_directory(node):
        assert fresher(node) == node and why_not_final(node) is None
    (first_peer / SPEC_FILE).write_text("another run")
    assert fresher(node) == node and why_not_final(node) is None


def test_members_that_go_on_are_named(first_peer: Path) -> None:
    assert why_not_final(first_peer) is None
    members = (MemberEntry(peer="a", is_alive=True), MemberEntry(peer="b"))
    write_members(first_peer, MembersFile(members=members))
    assert "went on with 1 member when its first peer stopped" in why_not_final(first_peer)
    with lock_directory(first_peer):
        assert "goes on with 1 member" in why_not_final(first_peer)
    write_members(first_peer, MembersFile(members=members, is_finished=True))
    assert why_not_final(first_peer) is None

"""Real members of a new adapter's run start without fetching a snapshot."""

import re
from contextlib import ExitStack
from pathlib import Path

import pytest
from tiny_checkpoint import tiny_model, write_chats, write_checkpoint

from benchmarks.harness.daemons import BootstrapProcess, NodeProcess, wait_until

pytestmark = [pytest.mark.loopback, pytest.mark.slow, pytest.mark.timeout(600)]

SPEC = """
name = "seeded"
[model]
checkpoint = "model"
[adapter]
[data]
source = "files"
paths = ["chats.jsonl"]
[end]
tokens = 100_000_000
"""


def has_trained_snapshot(first: BootstrapProcess) -> bool:
    return any(int(path.stem) for path in first.directory.glob("fragments/*/*.snapshot"))


def require_no_snapshot_fetched(node: NodeProcess) -> None:
    node.until("merges", lambda _: min(node.versions(), default=0) > 0)
    traffic = node.get()["traffic"]["by_kind"]
    assert traffic["file"]["received_bytes"] > 0
    assert "state" not in traffic
    wait_until("a catch-up in the log", lambda: "a snapshot of" in node.words())
    assert set(re.findall(r"a snapshot of (v\d+)", node.words())) == {"v0"}


@pytest.mark.exhaustive
def test_neither_the_first_member_nor_a_late_one_fetches_a_snapshot(tmp_path: Path) -> None:
    write_checkpoint(tmp_path / "model", tiny_model())
    write_chats(tmp_path / "chats.jsonl")
    with ExitStack() as stack:
        first = BootstrapProcess(tmp_path, spec=SPEC)
        stack.callback(first.end)
        early = NodeProcess(tmp_path / "early", first.invite_for("early"))
        stack.callback(early.end)
        wait_until("a snapshot of the trained adapter", lambda: has_trained_snapshot(first), 300)
        early.settle()
        require_no_snapshot_fetched(early)

        late = NodeProcess(tmp_path / "late", first.invite_for("late"))
        stack.callback(late.end)
        require_no_snapshot_fetched(late)

"""What follows a `join` that has finished without its owner."""

import asyncio
import math
import shutil
import time
from pathlib import Path
from unittest.mock import Mock

import pytest

from p2pdiloco_daemon.cli import join
from p2pdiloco_daemon.member import process
from p2pdiloco_daemon.member.delivery_lease import grant_lease, has_lease, lease_ended, revoke_lease
from p2pdiloco_daemon.storage.layout import UNDELIVERED_FILE, is_undelivered


@pytest.fixture
def node(tmp_path: Path) -> Path:
    (path := tmp_path / "node" / UNDELIVERED_FILE).parent.mkdir(parents=True)
    path.touch()
    return tmp_path / "node"


@pytest.mark.parametrize("cause", ["deadline", "new join", "deletion"])
def test_a_lease_ends_and_the_model_stays_owed(node: Path, cause: str) -> None:
    grant_lease(node)
    {"deadline": has_lease, "new join": revoke_lease, "deletion": shutil.rmtree}[cause](node)
    asyncio.run(lease_ended(node, time.time() if cause == "deadline" else math.inf))
    assert is_undelivered(node) == (cause != "deletion")


@pytest.mark.parametrize(
    ("words", "successor"),
    [
        ("", "detach"),
        ("--serve-hours 0", None),
        ("--supervisor-fd 0", None),
        ("--supervisor-fd 0 --unless-ended", "hand_over"),
    ],
)
def test_only_a_join_without_a_supervisor_leaves_a_process(
    node: Path, words: str, successor: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("detach", "hand_over"):
        monkeypatch.setattr(process, name, Mock(side_effect=SystemExit(name)))
    arguments = join.parse_options([f"--dir={node}", *words.split()])
    with pytest.raises(SystemExit) as ended:
        raise SystemExit(process.start_background_delivery(arguments, Mock(), Mock()))
    assert ended.value.code == successor and has_lease(node) == bool(successor)


@pytest.mark.parametrize("hours", ["-1", "nan", "inf", "1e9", "soon"])
def test_the_hours_are_checked(hours: str) -> None:
    with pytest.raises(SystemExit):
        join.parse_options([f"--serve-hours={hours}"])

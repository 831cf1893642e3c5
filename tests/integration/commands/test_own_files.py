"""No command changes a person's own files, however much their names look like ours."""

from contextlib import ExitStack
from pathlib import Path

import pytest

from benchmarks.harness.daemons import BootstrapProcess, NodeProcess, free_port, wait_until
from p2pdiloco_daemon.cli.main import main
from p2pdiloco_daemon.storage.ownership import MARKER, RESERVED_NAMES

pytestmark = [pytest.mark.loopback, pytest.mark.slow]

OWN_NAMES = (
    *("thesis.tmp", "ledger.json.tmp", "run.toml.tmp", "lock.txt", "0000000001.merge"),
    *("identity-p2pd-mine.sock", "peer-mine.sock", "node-1.log", "fragments.tmp/records"),
    *("model.tmp/config.json", "checkpoint/model.safetensors", "checkpoint.tmp/notes"),
)


def run(*arguments: object) -> int:
    return main(list(map(str, arguments)))


def test_own_files_are_unchanged_after_every_command(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    mine, boot = tmp_path / "mine", tmp_path / "boot"
    own = [folder / name for folder in (mine, boot) for name in OWN_NAMES]
    for path in own:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text("mine")

    with ExitStack() as stack:
        first = BootstrapProcess(tmp_path)
        stack.callback(first.end)
        node = NodeProcess(mine, first.invite)
        stack.callback(node.end)
        wait_until("a merge of each fragment", lambda: min(node.versions() or [0]) > 0)
        node.leave()
        first.leave()
        written = {path.name for folder in (mine, boot) for path in folder.iterdir()}
        written -= {Path(name).parts[0] for name in OWN_NAMES}
        assert written <= {MARKER, "identity.key", "peer.key", *RESERVED_NAMES}

        assert run("export", mine / "model", "--from", mine) == 0
        assert run("export", mine / "checkpoint", "--from", mine) != 0
        assert run("new", mine / "thesis.tmp") != 0
        assert run("new", mine / "run.toml") == 0
        assert run("demo", "--dir", mine, "--nodes", 1, "--port", free_port()) != 0

    assert "already contains checkpoint, node-1.log" in capsys.readouterr().err
    assert [path for path in own if path.read_text() != "mine"] == []

"""A `bootstrap` that is stopped while it tokenizes goes on, and signs the same shards."""

import random
import signal
from pathlib import Path

import pytest

from benchmarks.harness.daemons import BootstrapProcess, Daemon, wait_until
from benchmarks.harness.small_run import SPEC
from p2pdiloco.data.tokenizing.preparation import SEGMENT_CHARACTERS
from p2pdiloco.spec import RunFile
from p2pdiloco.spec.files import listed

pytestmark = [pytest.mark.loopback, pytest.mark.exhaustive, pytest.mark.timeout(600)]


def shards_of(root: Path, spec: str | None = None) -> list[RunFile]:
    first = BootstrapProcess(root, spec=spec)
    first.end()
    return listed(first.spec, "data/")


def test_the_shards_are_those_of_an_uninterrupted_start(tmp_path: Path) -> None:
    text = tmp_path / "text.txt"
    text.write_text(random.Random(0).randbytes(3 * SEGMENT_CHARACTERS).hex(" ", 4))
    spec = SPEC.replace("[data]", f'[data]\nsource = "files"\npaths = ["{text}"]')
    whole = shards_of(tmp_path, spec)
    (root := tmp_path / "stopped").mkdir()
    for name in ("run.toml", "run.key"):
        (tmp_path / name).rename(root / name)
    folder, saved = root / "boot" / "genesis" / "tokenized", dict[Path, int]()
    command = ["bootstrap", str(root / "run.toml"), "--dir", str(root / "boot")]
    for number in (signal.SIGKILL, signal.SIGINT):
        first = Daemon(root / "boot", [*command, "--listen", "127.0.0.1", "--port", "0"])
        try:
            wait_until("a segment", lambda: len(list(folder.glob("*.npz"))) > len(saved))
            first.children()
            first.process.send_signal(number)
            first.process.wait(60)
            wait_until("the end of its child", first.left_nothing)
        finally:
            first.end()
        assert all(path.stat().st_ino == inode for path, inode in saved.items())
        saved.update({path: path.stat().st_ino for path in folder.glob("*.npz")})
    assert not (root / "boot" / "run.spec").exists()
    assert shards_of(root) == whole and not folder.exists()

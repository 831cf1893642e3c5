import argparse
import asyncio
import os
import pty
import subprocess
import sys
from pathlib import Path

import pytest

from p2pdiloco.errors import UserError
from p2pdiloco_daemon.member.options import digest_prefix
from p2pdiloco_daemon.training.rl.user_code import consent
from p2pdiloco_daemon.training.rl.user_code.consent import AGREED_FILE, require_consent

DIGEST, OTHER = "ab" * 32, "cd" * 32

ASKING = f"""
import asyncio, fcntl, pathlib, termios
from p2pdiloco_daemon.training.rl.user_code.consent import require_consent
fcntl.ioctl(0, termios.TIOCSCTTY, 0)
asyncio.run(require_consent(pathlib.Path(), pathlib.Path("code.py"), "{DIGEST}", None))
"""


@pytest.fixture(autouse=True)
def no_terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(consent, "_has_terminal", lambda: False)


def ask(directory: Path, digest: str, allowed: str | None = None) -> None:
    asyncio.run(require_consent(directory, directory / "code.py", digest, allowed))


def test_an_agreement_is_remembered_for_its_digest_only(tmp_path: Path) -> None:
    with pytest.raises(UserError, match=f"(?s)code.py.*--allow-code {DIGEST}"):
        ask(tmp_path, DIGEST)
    ask(tmp_path, DIGEST, DIGEST[:12])
    ask(tmp_path, DIGEST)
    with pytest.raises(UserError, match=f"--allow-code {OTHER}"):
        ask(tmp_path, OTHER)


def test_only_a_full_disk_is_told_to_make_room(tmp_path: Path) -> None:
    with pytest.raises(UserError, match=r"cannot be written: No such file or directory$"):
        ask(tmp_path / "gone", DIGEST, DIGEST)


def test_another_digest_is_no_agreement(tmp_path: Path) -> None:
    with pytest.raises(UserError, match="is not the digest"):
        ask(tmp_path, DIGEST, OTHER)
    assert not (tmp_path / AGREED_FILE).exists()


@pytest.mark.parametrize("text", ["", "yes", DIGEST[:11], f"{DIGEST}0", "g" * 12])
def test_the_flag_needs_twelve_hex_digits(text: str) -> None:
    assert digest_prefix(f" {DIGEST[:12].upper()}\n") == DIGEST[:12]
    with pytest.raises(argparse.ArgumentTypeError):
        digest_prefix(text)


@pytest.mark.loopback
@pytest.mark.parametrize(("typed", "agrees"), [(b"Yes\n", True), (b"\n", False), (b"\x04", False)])
def test_a_terminal_is_asked(tmp_path: Path, typed: bytes, agrees: bool) -> None:
    ours, theirs = pty.openpty()
    streams = dict.fromkeys(("stdin", "stdout", "stderr"), theirs)
    command = [sys.executable, "-c", ASKING]
    with subprocess.Popen(command, cwd=tmp_path, start_new_session=True, **streams) as process:
        os.close(theirs)
        shown = b""
        while b"[y/N]" not in shown:
            shown += os.read(ours, 1000)
        os.write(ours, typed)
    os.close(ours)
    assert DIGEST.encode() in shown
    assert (process.returncode == 0) == (tmp_path / AGREED_FILE).exists() == agrees

"""Asks a member for consent to run a task's code, and remembers it in the node's directory."""

import asyncio
import errno
import os
import sys
import termios
from contextlib import suppress
from pathlib import Path

from p2pdiloco.errors import NoConsentError, UserError

AGREED_FILE = "allowed-code"
_ANSWER_BYTES = 1024


async def require_consent(directory: Path, code: Path, digest: str, allowed: str | None) -> None:
    """Returns once the member has agreed to the code with this digest, or raises NoConsentError.

    Consent comes from an earlier record, from `allowed` (a prefix of the digest), or from a
    question on the terminal.
    """
    notice = (
        "this run rewards answers with Python code from its owner, which can do whatever you can "
        f"on this machine. It has not been started.\n  read it: {code}\n  SHA-256: {digest}"
    )
    if allowed and not digest.startswith(allowed):
        raise NoConsentError(f"--allow-code {allowed} is not the digest of the code; {notice}")
    record = directory / AGREED_FILE
    if await asyncio.to_thread(_read, record) == digest:
        return
    how = f"to agree, join again with --allow-code {digest}"
    if not allowed and not _has_terminal():
        raise NoConsentError(f"{notice}\n{how}")
    if not allowed and not await _says_yes(f"\n{notice.replace('this', 'This', 1)}\nRun it?"):
        raise NoConsentError(f"the code was not run, and a node cannot take part without it; {how}")
    await asyncio.to_thread(_write, record, digest)


def _read(record: Path) -> str | None:
    with suppress(OSError, ValueError):
        return record.read_text("ascii").strip()
    return None


def _write(record: Path, digest: str) -> None:
    try:
        record.write_text(f"{digest}\n", "ascii")
    except OSError as error:
        advice = "; make room" if error.errno in (errno.ENOSPC, errno.EDQUOT) else ""
        raise UserError(f"{record} cannot be written: {error.strerror}{advice}") from error


def _has_terminal() -> bool:
    """Returns whether there is a terminal that can be read.

    A background job would be stopped if it read.
    """
    with suppress(OSError):
        return os.isatty(2) and os.tcgetpgrp(0) == os.getpgrp()
    return False


async def _says_yes(question: str) -> bool:
    """Asks on the terminal without a thread, so that Ctrl-C ends the wait. What was typed before
    does not count."""
    termios.tcflush(0, termios.TCIFLUSH)
    sys.stderr.write(f"{question} [y/N] ")
    sys.stderr.flush()
    loop = asyncio.get_running_loop()
    has_line = asyncio.Event()
    loop.add_reader(0, has_line.set)
    try:
        await has_line.wait()
    finally:
        loop.remove_reader(0)
    with suppress(OSError):
        return os.read(0, _ANSWER_BYTES).strip().lower() in (b"y", b"yes")
    return False

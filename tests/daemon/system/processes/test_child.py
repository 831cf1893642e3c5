"""What is said of how a child process ended."""

import asyncio
import os
import signal
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace
from typing import cast

import pytest

from p2pdiloco_daemon.system.log_file import LOG_FILE, close_log_file, open_log_file
from p2pdiloco_daemon.system.private_text import LEFT_OUT
from p2pdiloco_daemon.system.processes.child import Child
from p2pdiloco_daemon.system.processes.diagnostics import OUT_OF_MEMORY_CODE
from p2pdiloco_daemon.training.learner.messages import Stop


@pytest.mark.parametrize(
    ("code", "was_killed_here", "words"),
    [
        (1, False, "exit code 1; no such text"),
        (-signal.SIGSEGV, False, "killed by SIGSEGV; no such text"),
        (-40, False, "killed by signal 40; no such text"),
        (-signal.SIGKILL, False, "killed by SIGKILL (out of memory?); no such text"),
        (-signal.SIGKILL, True, "killed by SIGKILL by its node, which it had left 10 s before; no"),
    ],
)
def test_a_death_is_told_with_its_last_words(code: int, was_killed_here: bool, words: str) -> None:
    child = Child[Stop](
        "the learner process",
        cast(asyncio.subprocess.Process, SimpleNamespace(returncode=code)),
        reader=cast(asyncio.StreamReader, None),
        writer=cast(asyncio.StreamWriter, None),
        was_killed_here=was_killed_here,
    )
    child.stderr_tail.add(b"no such text\n")
    assert child.death().reason.startswith(f"the learner process ended: {words}")


@pytest.mark.parametrize(
    ("code", "stderr", "may_lack_memory"),
    [
        (OUT_OF_MEMORY_CODE, b"", True),
        (-signal.SIGKILL, b"", True),
        (-signal.SIGABRT, b"  what():  CUDA error: out of memory", True),
        (-signal.SIGABRT, b"  what():  std::bad_alloc", True),
        (-signal.SIGABRT, b"free(): invalid pointer", False),
        (1, b"libgomp: Out of memory allocating 8 bytes", True),
        (1, b"'out of memory.txt' is missing", False),
    ],
)
def test_a_lack_of_memory_is_read_from_text_only_if_native_code_has_ended_the_child(
    code: int, stderr: bytes, may_lack_memory: bool
) -> None:
    child = Child[Stop](
        "the learner process",
        cast(asyncio.subprocess.Process, SimpleNamespace(returncode=code)),
        reader=cast(asyncio.StreamReader, None),
        writer=cast(asyncio.StreamWriter, None),
    )
    child.stderr_tail.add(stderr)
    assert child.death().may_lack_memory is may_lack_memory


@pytest.mark.parametrize("refusal", [ProcessLookupError, PermissionError])
def test_killing_a_child_that_has_just_ended_is_no_error(
    refusal: type[OSError], monkeypatch: pytest.MonkeyPatch
) -> None:
    """macOS raises PermissionError for a group whose only process is not collected yet."""
    asked = []

    def killpg(group: int, number: int) -> None:
        asked.append((group, number))
        raise refusal

    monkeypatch.setattr(os, "killpg", killpg)
    Child.kill(cast(Child[Stop], SimpleNamespace(process=SimpleNamespace(pid=77))))
    assert asked == [(77, signal.SIGKILL)]


DIES_DEEP_DOWN = """
import sys
def outermost():
    try:
        {}[sys.argv[1]]
    except KeyError:
        raise ValueError("cannot read\\n" + sys.argv[1])
print(sys.argv[1], file=sys.stderr)
outermost()
"""


def test_the_log_file_gets_whole_tracebacks_without_what_may_quote_the_data(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (script := tmp_path / "dies.py").write_text(DIES_DEEP_DOWN)
    died = subprocess.run([sys.executable, script, "a secret row"], capture_output=True)
    child = Child[Stop](
        "the learner process",
        cast(asyncio.subprocess.Process, died),
        reader=cast(asyncio.StreamReader, None),
        writer=cast(asyncio.StreamWriter, None),
    )
    child.stderr_tail.add(died.stderr)
    open_log_file(tmp_path)
    child.log_tracebacks()
    close_log_file()
    logged = (tmp_path / LOG_FILE).read_text()
    assert logged.count("  File ") == died.stderr.count(b"  File ") == 3
    assert "{}[sys.argv[1]]" in logged and "secret" not in logged
    assert f"KeyError: {LEFT_OUT}" in logged and f"ValueError: {LEFT_OUT}" in logged
    assert capsys.readouterr() == ("", "")

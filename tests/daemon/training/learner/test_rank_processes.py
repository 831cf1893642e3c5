"""However a rank fails, the learner ends with a line that names it, and no process is left."""

import signal
import subprocess
import sys

import pytest

from p2pdiloco_daemon.system.processes.diagnostics import OUT_OF_MEMORY_CODE
from p2pdiloco_daemon.training.learner.rank_processes import OVERFLOW_CODE

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="ranks need Linux")

LEARNER = """
import os, signal, sys, threading
from p2pdiloco_daemon.training.learner import rank_processes

rank_processes.POLL_S = 0.01
rank_processes.CAUSE_S = 0.5
started = os.pipe()

def fail(error):
    raise error

def hang():
    os.write(started[1], b".")
    threading.Event().wait()

def run(rank):
    if rank == 2:
        os.write(2, b"earlier\\nlast words\\n")
        {other}
    hang()

with rank_processes.running_ranks(["cpu"] * 3, run):
    {first}
"""
BOTH_HANG = "os.read(started[0], 1); os.read(started[0], 1); "


@pytest.mark.parametrize(
    ("first", "other", "code", "words"),
    [
        (BOTH_HANG, "pass", 0, ""),
        (f"{BOTH_HANG}os.kill(os.getpid(), 9)", "pass", -signal.SIGKILL, ""),
        ("hang()", "os.kill(os.getpid(), 9)", -9, "rank 2 (cpu) was killed (Killed): last words"),
        ("hang()", "fail(KeyError(7))", 1, "rank 2 (cpu) failed: KeyError: 7"),
        ("hang()", "fail(MemoryError('full'))", OUT_OF_MEMORY_CODE, "rank 2 (cpu) failed: full"),
        ("hang()", "fail(rank_processes.NotFiniteError('fp16'))", OVERFLOW_CODE, "failed: fp16"),
        ("hang()", "signal.raise_signal(signal.SIGSTOP)", 1, "rank 2 (cpu) has been stopped"),
        (f"{BOTH_HANG}fail(OSError('Timed out'))", "pass", 1, "; rank 2 (cpu) "),
    ],
)
def test_the_end_of_a_rank_ends_all(first: str, other: str, code: int, words: str) -> None:
    """Every rank holds the pipe of the output, so it closes only when the last one is gone."""
    command = [sys.executable, "-c", LEARNER.format(first=first, other=other)]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=120)
    assert ended.returncode == code, ended.stderr
    assert words in ended.stderr and len(ended.stderr.splitlines()) == bool(words)

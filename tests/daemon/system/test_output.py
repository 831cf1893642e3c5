"""Whatever happens to its output, a daemon goes on, and loses no line without saying so."""

import errno
import os
import re
import socket
import subprocess
import sys
import termios
import tty
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import pytest

from p2pdiloco_daemon.system.output import QUEUE_BYTES_MAX, OutputQueue
from p2pdiloco_daemon.system.processes.command import cli_command

PATIENCE_S = 60
PRELUDE = """
import logging, os, subprocess, sys, threading
from p2pdiloco_daemon.system import output
output.DRAIN_S = float(sys.argv[1])
output.queue_output()
logging.basicConfig(format="%(message)s")
"""
CHATTER = """
print("printed"); logging.warning("logged"); output.write_output(1, b"event\\n")
with output.queuing_children():
    subprocess.run("echo child && echo complaint >&2", shell=True, check=True)
print("last", end="")
"""
SAID = "printed\nlogged\nevent\nchild\ncomplaint\nlast"


@dataclass
class Held:
    """A destination that takes nothing until it is released."""

    reading: int
    writing: int

    def run(self, program: str) -> int:
        return run(program, self.writing, self.writing).returncode

    def release(self) -> str:
        if os.isatty(self.writing):
            termios.tcflow(self.writing, termios.TCOON)
        close(self.writing)
        data = b""
        with suppress(OSError):
            while more := os.read(self.reading, 1 << 16):
                data += more
        return data.lstrip(b"\0").decode()


def close(fd: int) -> None:
    """Closes what the descriptor leads to, and leaves its number to the fixture."""
    with open(os.devnull) as nothing:
        os.dup2(nothing.fileno(), fd, inheritable=False)


def run(program: str, stdout: int, stderr: int) -> subprocess.CompletedProcess[bytes]:
    command = [sys.executable, "-c", PRELUDE + program, "10" if stderr < 0 else "0.3"]
    return subprocess.run(command, stdout=stdout, stderr=stderr, timeout=PATIENCE_S, check=False)


@pytest.fixture(params=["terminal", "pipe", "socket"])
def held(request: pytest.FixtureRequest) -> Iterator[Held]:
    if request.param == "terminal":
        reading, writing = os.openpty()
        tty.setraw(writing)
        termios.tcflow(writing, termios.TCOOFF)
    else:
        is_pipe = request.param == "pipe"
        reading, writing = os.pipe() if is_pipe else (end.detach() for end in socket.socketpair())
        os.set_blocking(writing, False)
        with suppress(BlockingIOError):
            while True:
                os.write(writing, bytes(4096))
        os.set_blocking(writing, True)
    yield Held(reading, writing)
    os.close(reading)
    os.close(writing)


on_terminal = pytest.mark.parametrize("held", ["terminal"], indirect=True)


def test_a_process_ends_while_its_output_is_held_and_all_comes_later_in_order(held: Held) -> None:
    assert held.run(CHATTER) == 0
    assert held.release() == SAID


def test_a_process_and_its_children_go_on_when_the_reader_is_gone(held: Held) -> None:
    close(held.reading)
    assert held.run(CHATTER) == 0


@on_terminal
@pytest.mark.parametrize("is_thread_late", [False, True])
def test_the_oldest_lines_are_dropped_and_counted(held: Held, is_thread_late: bool) -> None:
    """The queue's thread takes its first lines before the queue overflows, or only afterwards."""
    stopping = "output._stop()\n" if is_thread_late else ""
    assert held.run(stopping + "for i in range(3000): print(f'{i:01000}')") == 0
    text = held.release()
    num_lines = 0
    for line in filter(None, text.splitlines()):
        if dropped := re.match(r"p2pdiloco: (\d+) lines? w\w+ dropped here: ", line):
            num_lines += int(dropped[1])
        else:
            assert int(line) == num_lines
            num_lines += 1
    assert num_lines == 3000 and text.endswith("2999\n")
    assert 0.99 * QUEUE_BYTES_MAX < len(text) < 1.01 * QUEUE_BYTES_MAX


@on_terminal
def test_neither_an_exec_nor_a_crash_waits_or_loses_a_line(
    held: Held, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PYTHON_COLORS", "0")
    second = [sys.executable, "-c", PRELUDE + "print('after'); 1 / 0", "0.1"]
    program = f"print('before')\nwith output.passing_output_on(): os.execv({second[0]!r}, {second})"
    assert held.run(program) == 1
    assert re.fullmatch(r"before\nafter\nTraceback.*by zero\n", held.release(), re.DOTALL)


@on_terminal
def test_a_fork_meets_one_thread_and_repeats_nothing(held: Held) -> None:
    counting = (
        "import os, threading; counts = []\n"
        "os.register_at_fork(before=lambda: counts.append(threading.active_count()))"
    )
    program = "print('once')\nif os.fork() == 0: sys.exit()\nos.wait(); print(counts)"
    command = [sys.executable, "-c", counting + PRELUDE + program, "0.1"]
    subprocess.run(command, stdout=held.writing, timeout=PATIENCE_S, check=True)
    assert held.release() == "once\n[1]\n"


@on_terminal
def test_a_held_terminal_is_one_for_children_too_and_is_not_redrawn(
    held: Held, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TERM", "xterm")
    program = """
from p2pdiloco_daemon.system import progress
with output.queuing_children():
    subprocess.run(["test", "-t", "2"], check=True)
with progress.live_line() as show:
    assert show("a frame")
    output.BEHIND_S = 0
    for _ in range(100): progress._display().refresh()
    print("a line")
"""
    assert held.run(program) == 0
    text = held.release()
    assert "a line" in text and text.count("a frame") < 20


@on_terminal
def test_a_background_job_is_not_stopped_by_tostop(held: Held) -> None:
    termios.tcflow(held.writing, termios.TCOON)
    shell = f"""
import fcntl, subprocess, sys, termios
fcntl.ioctl(1, termios.TIOCSCTTY, 0)
subprocess.run(["stty", "tostop"], stdin=1, check=True)
job = [sys.executable, "-c", {PRELUDE + CHATTER!r}, "10"]
subprocess.run(job, stderr=1, process_group=0, timeout={PATIENCE_S}, check=True)
"""
    command = [sys.executable, "-c", shell]
    subprocess.run(command, stdout=held.writing, start_new_session=True, check=True)
    assert held.release() == SAID


@pytest.mark.skipif(not Path("/dev/full").exists(), reason="needs a disk that is always full")
def test_a_full_disk_is_told_once_and_fails_only_a_result() -> None:
    ending = "try: output.require_output()\nexcept OSError as error: sys.exit(error.errno)"
    with Path("/dev/full").open("w") as full:
        done = run(CHATTER + ending, full.fileno(), subprocess.PIPE)
    assert done.returncode == errno.ENOSPC and b"complaint" in done.stderr
    assert done.stderr.count(b"stdout cannot be written: No space left") == 1


def test_a_file_that_can_be_written_again_says_what_it_lacks(tmp_path: Path) -> None:
    with open(os.devnull) as refusing, (tmp_path / "log").open("w") as log:
        (queue := OutputQueue(refusing.fileno(), lambda _: None)).start()
        for lines in (b"a\nb\n", b"c\n"):
            queue.put(lines)
            queue.drain(PATIENCE_S)
        os.dup2(log.fileno(), queue.fd)
        queue.put(b"d\n")
        queue.drain(PATIENCE_S)
        queue.stop()
    note = "p2pdiloco: 3 lines were dropped here: Bad file descriptor"
    assert (tmp_path / "log").read_text() == f"\n{note}\nd\n"


@on_terminal
@pytest.mark.parametrize(
    "command",
    [
        "join",
        *(
            pytest.param(name, marks=pytest.mark.exhaustive)
            for name in ("train", "bootstrap", "relay", "demo")
        ),
    ],
)
def test_each_daemon_queues_from_its_first_word(held: Held, command: str) -> None:
    words = cli_command(command, "--help")
    subprocess.run(words, stdout=held.writing, timeout=PATIENCE_S, check=True)
    assert f"p2pdiloco {command}" in held.release()

"""Puts queues behind stdout and stderr, so that a stalled or lost terminal cannot hurt a run.

A write only adds to a queue, and a thread passes the queue on, so the writer never blocks, even
after Ctrl-S.

Streams that lead to the same place share a queue, which keeps their order. What a stopped queue has
not written is its *backlog*. The queues follow the life of the process:

    start     `queue_output` makes the queues. Until then, all output is written directly.
    fork      The threads stop, and start again in the parent. The child writes directly.
    children  `queuing_children` queues the output of children that inherit descriptors 1 and 2.
    exec      `passing_output_on` hands the backlogs to the new program's `queue_output`.
    exit      `finish_output` leaves each backlog to a `cat` process.

Outside `queuing_children`, what native code writes to descriptors 1 and 2 is not queued.
"""

import atexit
import io
import os
import select
import signal
import sys
import tempfile
import termios
import threading
import time
import tty
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from typing import IO

from p2pdiloco_daemon.system.kernel import memfd_create

QUEUE_BYTES_MAX = 1 << 20
"""The capacity of a queue: about ten thousand lines, or more than a night's output to a
terminal."""
BEHIND_S = 0.5
"""A queue counts as behind once it has not been empty for this long. A terminal that is being read
takes its output well within this time."""
POLL_S = 0.1
"""How soon the thread notices that it should stop, while its destination takes no output."""

DRAIN_S = 1.0
"""How long an exit or an exec waits for a queue, before it passes on what is left."""

_NAMES = {1: "stdout", 2: "stderr"}
_BACKLOG = "P2PDILOCO_BACKLOG_{}"
"""The environment variable that names the descriptor of a stream's backlog, across an exec."""
_READ_BYTES = 1 << 16

_queues: dict[int, OutputQueue] = {}
"""The queue of each standard descriptor. A queue writes to a duplicate of its descriptor."""


class OutputQueue:
    """Writes lines to `fd` in order, from a thread.

    The oldest lines are dropped when the queue is full, as are lines that `fd` refuses. A note in
    the output says how many were dropped. `on_error` is called once for each outage.
    """

    def __init__(self, fd: int, on_error: Callable[[OSError], None]) -> None:
        self.fd = fd
        self.error: OSError | None = None
        """Why the last write failed, if it did."""
        self._on_error = on_error
        self._changed = threading.Condition()
        self._lines: deque[bytes] = deque()
        self._num_bytes = 0
        self._num_dropped = 0
        self._batch = b""
        """What the thread has taken from the queue and not yet written."""
        self._batch_lines = 0
        """The number of lines in the batch, plus those that its note reports as dropped."""
        self._empty_at = 0.0
        """When the queue was last empty."""
        self._is_stopped = True
        self._thread: threading.Thread | None = None

    @property
    def is_behind(self) -> bool:
        return not self._is_empty() and time.monotonic() > self._empty_at + BEHIND_S

    def put(self, data: bytes) -> None:
        with self._changed:
            if self._is_empty():
                self._empty_at = time.monotonic()
            self._lines.extend(data.splitlines(keepends=True))
            self._num_bytes += len(data)
            while self._num_bytes > QUEUE_BYTES_MAX and len(self._lines) > 1:
                self._num_dropped += self._pop().count(b"\n")
            self._changed.notify_all()

    def start(self) -> bool:
        """Starts or resumes writing. Returns False if the process cannot have another thread."""
        # The thread inherits this mask, so it never gets a signal that the main thread holds.
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        try:
            with self._changed, suppress(RuntimeError):
                self._is_stopped = False
                if self._thread is None:
                    thread = threading.Thread(target=self._run, name="output", daemon=True)
                    thread.start()
                    self._thread = thread
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        return self._thread is not None

    def stop(self) -> None:
        """Ends the thread.

        If it is stuck in a write, it holds no lock and ends after that write.
        """
        with self._changed:
            self._is_stopped = True
            thread = self._thread
            self._changed.notify_all()
        if thread:
            thread.join(POLL_S + BEHIND_S)

    def drain(self, timeout_s: float) -> None:
        """Waits until everything is written, for at most `timeout_s`."""
        with self._changed:
            self._changed.wait_for(self._is_empty, timeout_s)

    def unwritten(self) -> bytes:
        """Returns what a stopped queue still holds."""
        with self._changed:
            queued = b"".join([self._note_on_drops(), *self._lines]) if self._lines else b""
            return self._batch + queued

    def write_some(self, data: bytes) -> int:
        """Writes to the destination, in the queue's thread. Returns the number of bytes written."""
        return os.write(self.fd, data)

    def _is_empty(self) -> bool:
        return not (self._batch or self._lines)

    def _pop(self) -> bytes:
        line = self._lines.popleft()
        self._num_bytes -= len(line)
        return line

    def _note_on_drops(self) -> bytes:
        """Returns the line that reports dropped lines, or nothing if none were dropped."""
        if not self._num_dropped:
            return b""
        lines = "1 line was" if self._num_dropped == 1 else f"{self._num_dropped} lines were"
        why = self.error.strerror if self.error else "the output was not read in time"
        return f"\np2pdiloco: {lines} dropped here: {why}\n".encode()

    def _run(self) -> None:
        while self._take_batch():
            try:
                # Waiting here, not in `write`, lets `stop` know exactly what has been written.
                if select.select([], [self.fd], [], POLL_S)[1]:
                    num_written = self.write_some(self._batch[: select.PIPE_BUF])
                    self.error = None
                    self._batch = self._batch[num_written:]
            except BlockingIOError:  # Another program has made the terminal non-blocking.
                time.sleep(POLL_S)
            except OSError as error:
                if self.error is None:
                    self._on_error(error)
                with self._changed:
                    self.error = error
                    self._batch = b""
                    self._num_dropped += self._batch_lines

    def _take_batch(self) -> bool:
        """Waits until there is something to write. Returns False if the thread is to end."""
        with self._changed:
            self._changed.notify_all()
            self._changed.wait_for(lambda: self._is_stopped or not self._is_empty())
            if self._is_stopped:
                self._thread = None
                return False
            if not self._batch:
                lines = self._pop()
                while self._lines and len(lines) + len(self._lines[0]) <= select.PIPE_BUF:
                    lines += self._pop()
                self._batch = self._note_on_drops() + lines
                self._batch_lines = self._num_dropped + lines.count(b"\n")
                self._num_dropped = 0
            return True


def queue_output() -> None:
    """Replaces `sys.stdout` and `sys.stderr` by queued streams, for the rest of the process.

    Nothing is queued if a caller captures the streams, or if no thread can be started. The command
    reports the latter problem later.
    """
    if _queues or not _has_standard_streams():
        return
    signal.signal(signal.SIGTTOU, signal.SIG_IGN)  # `stty tostop` would stop a background job
    _flush()
    # A failure of stdout is reported on stderr. A failure of stderr cannot be reported.
    _queues[2] = OutputQueue(os.dup(2), lambda _: None)
    _queues[1] = _queues[2] if os.path.sameopenfile(1, 2) else OutputQueue(os.dup(1), _warn)
    for fd, name in _NAMES.items():
        backlog = os.environ.pop(_BACKLOG.format(fd), None)
        if backlog:
            with open(int(backlog), "rb") as file:
                _queues[fd].put(file.read())
        setattr(sys, name, _Stream(fd, getattr(sys, name)))
    atexit.register(finish_output)  # It runs after the traceback of a crash is written.
    _start()


def write_output(fd: int, data: bytes) -> None:
    """Writes to descriptor 1 or 2, through its queue if it has one. Errors are ignored."""
    queue = _queues.get(fd)
    if queue:
        queue.put(data)
        return
    with suppress(OSError):
        while data:
            data = data[os.write(fd, data) :]


def is_output_behind() -> bool:
    """Returns whether stderr is stalled or slow, so that redraws would overflow its queue."""
    queue = _queues.get(2)
    return bool(queue and queue.is_behind)


def require_output() -> None:
    """Waits briefly for stdout to be written, and raises the OSError if that has failed."""
    queue = _queues.get(1)
    if queue:
        queue.drain(DRAIN_S)
        if queue.error:
            raise queue.error


def finish_output() -> None:
    """Ends the queues. It runs at exit, and must also be called before `os._exit`.

    If a stalled destination has not taken everything, a `cat` process stays behind with the rest,
    until the destination reads it or is closed.
    """
    for fd, backlog in _stop_and_take_backlogs():
        with suppress(OSError), _file_of(backlog) as file, open(os.devnull, "wb") as nothing:
            for each in _fds_by_queue()[_queues[fd]]:
                # Otherwise the interpreter's last output would block.
                os.dup2(nothing.fileno(), each)
            # These become the stdin, stdout and stderr of `cat`.
            sources = (file.fileno(), _queues[fd].fd, nothing.fileno())
            actions = [(os.POSIX_SPAWN_DUP2, source, i) for i, source in enumerate(sources)]
            os.posix_spawnp("cat", ["cat"], {}, file_actions=actions, setpgroup=0, setsigmask=())
    _queues.clear()


@contextmanager
def passing_output_on() -> Iterator[None]:
    """Lets an exec within the block pass the backlog on to the new image's `queue_output`."""
    with ExitStack() as stack:
        # The queues start again if the block ends, as when the exec fails.
        stack.callback(_start)
        for fd, backlog in _stop_and_take_backlogs():
            with suppress(OSError):
                file = stack.enter_context(_file_of(backlog))
                os.set_inheritable(file.fileno(), True)
                os.environ[_BACKLOG.format(fd)] = str(file.fileno())
                stack.callback(os.environ.pop, _BACKLOG.format(fd))
        yield


@contextmanager
def queuing_children() -> Iterator[None]:
    """Redirects descriptors 1 and 2 into the queues during the block.

    This is for children that inherit the descriptors, and end within the block. They see a terminal
    if this process does.
    """
    with ExitStack() as stack:
        for queue, fds in _fds_by_queue().items():
            reading, writing = _channel_like(queue.fd)
            copier = threading.Thread(target=_copy, args=(reading, queue), daemon=True)
            copier.start()
            stack.callback(copier.join, DRAIN_S)
            stack.callback(os.close, writing)
            for fd in fds:
                stack.callback(os.dup2, queue.fd, fd)
                os.dup2(writing, fd)
        yield


class _Descriptor(io.RawIOBase):
    """A raw stream that writes to descriptor 1 or 2 through its queue."""

    def __init__(self, fd: int) -> None:
        self._fd = fd
        self.name = f"<{_NAMES[fd]}>"

    def writable(self) -> bool:
        return True

    def write(self, data: bytes) -> int:  # type: ignore[override]
        write_output(self._fd, bytes(data))
        return len(data)

    def fileno(self) -> int:
        queue = _queues.get(self._fd)
        return queue.fd if queue else self._fd

    def isatty(self) -> bool:
        return os.isatty(self.fileno())


class _Stream(io.TextIOWrapper):
    """The queued replacement of `sys.stdout` or `sys.stderr`."""

    def __init__(self, fd: int, replaced: io.TextIOWrapper) -> None:
        super().__init__(_Descriptor(fd), replaced.encoding, replaced.errors, line_buffering=True)
        self._replaced = replaced  # If it were collected, it would close the descriptor.


def _has_standard_streams() -> bool:
    """Returns whether `sys.stdout` and `sys.stderr` still write to descriptors 1 and 2."""
    with suppress(OSError, ValueError):
        return (sys.stdout.fileno(), sys.stderr.fileno()) == (1, 2)
    return False


def _warn(error: OSError) -> None:
    write_output(2, f"warning: stdout cannot be written: {error.strerror}\n".encode())


def _fds_by_queue() -> dict[OutputQueue, list[int]]:
    """Returns each queue once, stdout's first, with the descriptors that lead to it."""
    fds = sorted(_queues)
    return {_queues[fd]: [each for each in fds if _queues[each] is _queues[fd]] for fd in fds}


def _flush() -> None:
    with suppress(OSError, ValueError):
        sys.stdout.flush()
        sys.stderr.flush()


def _stop_and_take_backlogs() -> Iterator[tuple[int, bytes]]:
    """Drains and stops one queue after the other, and yields the descriptor and backlog of each
    that has one. The caller must exhaust the iterator, or a queue keeps running."""
    _flush()
    for queue, fds in _fds_by_queue().items():
        with suppress(KeyboardInterrupt):
            queue.drain(DRAIN_S)
        queue.stop()
        backlog = queue.unwritten()
        if backlog:
            yield fds[0], backlog


@contextmanager
def _file_of(data: bytes) -> Iterator[IO[bytes]]:
    """Yields an unnamed file with `data`. It is in memory if possible, as the disk may be full."""
    in_memory = sys.platform == "linux"
    with open(memfd_create("output"), "w+b") if in_memory else tempfile.TemporaryFile() as file:
        file.write(data)
        file.flush()
        file.seek(0)
        yield file


def _channel_like(fd: int) -> tuple[int, int]:
    """Returns the read and write ends of a pseudo-terminal like `fd`, or of a pipe if `fd` is no
    terminal."""
    try:
        size = termios.tcgetwinsize(fd)
        reading, writing = os.openpty()
    except OSError, termios.error:
        return os.pipe()
    # The real terminal translates line ends later, so this one must pass bytes unchanged.
    tty.setraw(writing)
    termios.tcsetwinsize(writing, size)
    return reading, writing


def _copy(reading: int, queue: OutputQueue) -> None:
    with suppress(OSError):  # a terminal ends with EIO
        for data in iter(partial(os.read, reading, _READ_BYTES), b""):
            queue.put(data)
    os.close(reading)


def _start() -> None:
    """Starts the queues' threads. If one cannot be started, output is no longer queued."""
    if not all(queue.start() for queue in _fds_by_queue()):
        backlogs = list(_stop_and_take_backlogs())
        _forget()
        for fd, backlog in backlogs:
            write_output(fd, backlog)


def _stop() -> None:
    for queue in _fds_by_queue():
        queue.stop()


def _forget() -> None:
    """Drops the queues without writing them, so that later output is written directly."""
    for queue in _fds_by_queue():
        os.close(queue.fd)
    _queues.clear()


# The forkserver must be forked from a single thread, and must not keep a pipe from ending.
os.register_at_fork(before=_stop, after_in_parent=_start, after_in_child=_forget)

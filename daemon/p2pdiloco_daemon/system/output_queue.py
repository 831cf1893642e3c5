"""A bounded queue in front of a terminal, pipe or file, so that writing never blocks or fails."""

import os
import select
import signal
import threading
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress

QUEUE_BYTES_MAX = 1 << 20
"""The capacity of a queue: about ten thousand lines, or more than a night's output to a
terminal."""
BEHIND_S = 0.5
"""A queue counts as behind once it has not been empty for this long. A terminal that is being read
takes its output well within this time."""
POLL_S = 0.1
"""How soon the thread notices that it should stop, while its destination takes no output."""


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
            return self._batch + (b"".join([self._note(), *self._lines]) if self._lines else b"")

    def write_some(self, data: bytes) -> int:
        """Writes to the destination, in the queue's thread. Returns the number of bytes written."""
        return os.write(self.fd, data)

    def _is_empty(self) -> bool:
        return not (self._batch or self._lines)

    def _pop(self) -> bytes:
        line = self._lines.popleft()
        self._num_bytes -= len(line)
        return line

    def _note(self) -> bytes:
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
                self._batch = self._note() + lines
                self._batch_lines = self._num_dropped + lines.count(b"\n")
                self._num_dropped = 0
            return True

"""Chooses the start method of `multiprocessing` for the libraries in our own processes."""

import multiprocessing
import sys


def prefer_fork() -> None:
    """Makes `fork` the start method on Linux. Call it before hivemind or tqdm makes a lock.

    Under Python's default, each lock is a file in /dev/shm, and the first starts a process that
    tracks them. That process warns of leaks, and stays as a zombie of a paused node.
    """
    if sys.platform == "linux":
        multiprocessing.set_start_method("fork", force=True)

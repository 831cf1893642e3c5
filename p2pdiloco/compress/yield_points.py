"""Lets the owner of a thread pause its arithmetic between two pieces of a vector."""

from collections.abc import Callable
from contextvars import ContextVar

on_yield: ContextVar[Callable[[], None] | None] = ContextVar("on_yield", default=None)
"""The function that this thread calls at each yield point. It may block."""


def yield_point() -> None:
    """Marks a place where a long computation may be paused."""
    pause = on_yield.get()
    if pause:
        pause()

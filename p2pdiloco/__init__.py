"""Trains one model together over ordinary links: the part that decides and computes."""

from p2pdiloco import _compat  # noqa: F401

"""Tells the other members that this node is there, and waits for those that are not.

Start with `heartbeats.py`. `common_start.py` waits before the first step, and `attendance.py` for
the absent members of the owner's roster.
"""

"""Looks after the runs on this machine.

`overview.py` describes them for `runs`, and `removal_plan.py` decides what `remove` deletes.
"""

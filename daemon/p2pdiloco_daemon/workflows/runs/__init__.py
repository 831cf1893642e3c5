"""Looks after the runs on this machine.

`overview.py` describes them for `runs`, and `settings.py` finds how they differ. `removal_plan.py`
decides what `remove` deletes.
"""

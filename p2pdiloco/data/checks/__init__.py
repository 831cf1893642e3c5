"""Warns the owner of data that would not teach what it is meant to.

`judgement.py` collects the warnings of `dropped_data.py` and `target_checks.py`. `refusals.py`
stops a run whose rows are ambiguous, or too often unreadable.
"""

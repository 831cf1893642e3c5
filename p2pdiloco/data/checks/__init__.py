"""Warns the owner of data that would not teach what it is meant to.

`judgement.py` looks at the examples, and adds the warnings of `dropped_data.py`. `refusals.py`
stops a run whose rows are ambiguous, or too often unreadable.
"""

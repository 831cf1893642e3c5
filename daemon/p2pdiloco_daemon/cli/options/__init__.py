"""The flags that several commands share.

`draft_flags.py` has the flags that describe a run, and `setting_flags.py` those that each set one
key of the spec.
"""

"""The flags that several commands share. `draft_flags.py` has those that describe a run."""

"""The I/O of quorum merges.

Begin with `handlers.py`, which prepares contributions, and at a synchronizer pulls them.
`rounds.py` merges them. `audits.py` recomputes other nodes' merges, and `checks.py` does the I/O of
trials.
"""

"""The I/O of quorum merges.

Begin with `handlers.py`, which prepares contributions, and pulls and merges them at a synchronizer.
"""

"""Quorum merges by a rotating synchronizer: Decoupled DiLoCo (arXiv 2604.21428).

Begin with `round.py`: open, gather, pull, merge, commit. `strategy.py` routes events to the roles
`synchronizer.py`, `contributor.py` and `follower.py`. `trust.py` decides what is signed and
bounded.
"""

"""Quorum merges by a rotating synchronizer: Decoupled DiLoCo (arXiv 2604.21428). Read first:

round     One round: open, gather, pull, merge, commit.
strategy  Routes events to the roles `synchronizer`, `contributor` and `follower`.
trust     What is signed and bounded; `auditor` and `model_check` check the merges of others.
"""

"""Quorum merges by a rotating synchronizer, after Decoupled DiLoCo (arXiv 2604.21428).

Begin with `round.py`, which shows the stages of a round. `strategy.py` routes events to the three
roles that every node has:

- `synchronizer.py` leads the rounds for which `election.py` has elected this node.
- `contributor.py` answers rounds with our learner's outer gradient.
- `follower.py` fetches and applies the merges that others have made.

`spreading.py` passes merges on, and `stragglers.py` decides how a slow learner takes part.
`shares_due.py` says when the round of an RL step opens.
`timing.py` has the waits of adaptive rounds, and those of the paper's fixed rounds.

The other modules are mostly defences. `trust.py` decides what is signed and bounded, `auditor.py`
recomputes merges, `offers.py` decides which lineage to follow, and `model_check.py` checks
unwitnessed work.
"""

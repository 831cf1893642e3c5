"""Quorum merges by a rotating synchronizer, after Decoupled DiLoCo (arXiv 2604.21428).

Begin with `round.py`, which shows the stages of a round. `strategy.py` routes events to the three
roles that every node has:

- `synchronizer.py` leads the rounds for which `election.py` has elected this node.
- `contributor.py` answers rounds with our learner's outer gradient.
- `follower.py` fetches and applies the merges that others have made.

The roles share `state.py`. `due.py` says when a round opens, `timing.py` how long it waits, and
`planner.py` how dense its payloads are. `spreading.py` passes merges on, `stragglers.py` decides
how a slow learner takes part, and `last_merge.py` how the rounds end.

The other modules are mostly defences. `trust.py` decides what is signed and bounded, `auditor.py`
recomputes merges, `offers.py` decides which lineage to follow, and `model_check.py` checks
unwitnessed work.
"""

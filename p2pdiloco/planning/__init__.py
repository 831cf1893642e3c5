"""Chooses a run's period, density and batch size from its members' links and speeds.

Begin with `adaptive.py`, which plans quorum rounds with the help of `link_budget.py`, `upload.py`,
`batch.py` and `scaling.py`. `gossip.py` and `rollouts.py` plan the rounds of gossip and RL runs.
`broadcast.py` plans the tree that spreads a merge, `gain.py` forecasts the swarm's speed-up, and
`evaluation.py` schedules the evaluations.
"""

"""Chooses a run's period, density and batch size from its members' links and speeds.

Begin with `adaptive.py`, which plans quorum rounds with the help of `link_budget.py`,
`cpu_budget.py` and `scaling.py`. `gossip.py` and `rollouts.py` plan the rounds of gossip and RL
runs, and `broadcast.py` the tree that spreads a merge. `evaluation.py` schedules the evaluations.
`gain.py` forecasts the swarm's speed-up, and `duration.py` the time of the whole run.
"""

"""Chooses a run's period, density and batch size from its members' links and speeds.

Begin with `adaptive.py`, which plans quorum rounds with the help of `link_budget.py`, `upload.py`,
`cpu_budget.py`, `batch.py` and `scaling.py`. `gossip.py` and `rollouts.py` plan the rounds of
gossip and RL runs. `broadcast.py` plans the tree that spreads a merge, `merge_work.py` models its
processor time, `gain.py` forecasts the swarm's speed-up, and `evaluation.py` schedules the
evaluations. `answers.py` sizes the sample answers, and `duration.py` forecasts the whole run.
"""

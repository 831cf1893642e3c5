"""Chooses a run's period, density and batch from its members' links and speeds.

`adaptive.py` plans the rounds of a quorum, by `link_budget.py`, `batch.py` and `scaling.py`.
`gossip.py` and `rollouts.py` plan those of gossip and RL, and `gain.py` forecasts the speed-up.
`evaluation.py` schedules the evaluations.
"""

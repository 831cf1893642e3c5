"""Directs the node's learner.

`learner.py` tracks it and hands it new versions. `steering.py` sets its batch and rates,
`dealer.py` its data, and `allowance.py` its number of steps. `speed.py` measures it, and
`pace.py` says how its steps relate to the rounds.
"""

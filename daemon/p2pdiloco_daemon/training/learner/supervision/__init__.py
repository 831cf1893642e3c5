"""The daemon's side of its learner.

Start with `learner.py`, which `attached.py` adapts to a user's script. `delivery.py` moves the
weights, and `report.py` collects the figures for the status.
"""

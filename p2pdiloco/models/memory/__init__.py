"""Estimates a learner's memory, and chooses settings that fit its machine.

`fit.py` describes the settings, and `ladder.py` chooses among them. `capacity.py` decides whether a
machine can train a run at all.
"""

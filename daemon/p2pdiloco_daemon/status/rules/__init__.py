"""The rules of the diagnosis, by subject. Each returns a finding if it applies to the facts.

`stopped.py` is for a node that has stopped working, and `activity.py` for one that works.
`machine.py`, `network.py` and `run.py` find the problems of this machine, of its connections and of
the training. `RULES` in `status/diagnosis.py` gives their precedence.
"""

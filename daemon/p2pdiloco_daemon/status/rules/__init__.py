"""The rules of the diagnosis, by subject. Each returns a finding if it applies to the facts.

`stopped.py` is for a node that has stopped working, and `activity.py` for a node that works.
`machine.py` finds the problems of this machine, `network.py` those of its connections, and `run.py`
those of the training. `RULES` in `status/diagnosis.py` gives their precedence.
"""

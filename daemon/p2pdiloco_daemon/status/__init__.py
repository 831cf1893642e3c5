"""The node's status as page, JSON and metrics.

`view.py` is the schema. `diagnosis.py` derives the node's state and sentence from `facts.py`, by
the rules in `rules/`. `app.py` serves them on loopback, formatted by `figures.py` and `metrics.py`.
"""

"""The node's status as page, JSON and metrics.

`view.py` is the schema, and `diagnosis.py` derives the node's state and sentence from facts.
`app.py` serves them on loopback, formatted by `figures.py` and `metrics.py`.
"""

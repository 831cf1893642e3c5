"""The node's status, served as a page, as JSON and as Prometheus metrics.

Begin with `view.py`, the schema. `diagnosis.py` derives the node's state and sentence from the
observations in `facts.py`. `app.py` serves the status on loopback, formatted by `figures.py` and
`metrics.py`.
"""

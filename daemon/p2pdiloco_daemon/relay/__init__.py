"""A relay and meeting point for one run, without a model.

`app.py` waits until a ticket's holder names the run by the exchange in `claims.py`, and then serves
that run.
"""
